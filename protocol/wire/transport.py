"""The interface through which the protocol uses a network.

:mod:`atoll.protocol.libp2p.transport` implements it with libp2p and a DHT, and ``tests/sim`` in
memory under a virtual clock. The same protocol code runs on both, because it uses plain asyncio and takes time and
randomness only from its transport.
"""

import asyncio
import itertools
import math
import random
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from enum import Enum
from functools import cached_property
from typing import NamedTuple, NewType
from weakref import WeakValueDictionary

from atoll.protocol.base.errors import AtollError, PeerUnreachable
from atoll.protocol.base.rates import UNCAPPED, Caps

from .passes import Passes

PeerId = NewType("PeerId", str)
"""A libp2p peer id in base58 text (``12D3KooW…``). Ed25519 ids carry the public key."""


class Standing(Enum):
    """How well this peer knows another. Each standing has its own quota of incoming streams."""

    STRANGER = "stranger"
    """The manifest does not admit the peer. It is told so, and may fetch the manifest."""
    APPLICANT = "applicant"
    """The run admits peers by ticket, and the peer has not shown one. It may do so, and may fetch the manifest."""
    UNKNOWN = "unknown"
    """The peer is admitted, but no record or message from it has been seen yet."""
    KNOWN = "known"
    """A record or message from the peer has been seen."""
    MEMBER = "member"
    """The peer is in a round with this one. Traffic from others must not crowd it out."""


DEFAULT_FRAME_LIMIT = 4 * 1024 * 1024
"""The default size limit of a received frame in bytes."""


class Stream(ABC):
    """A duplex, ordered, reliable stream of frames to one peer.

    On the wire, a frame is a big-endian uint32 length followed by that many bytes. One task may send while another
    receives. libp2p does not report why a stream ended, so the protocols on top send explicit end markers.
    """

    peer: PeerId
    """The remote peer, as authenticated by the transport."""
    bytes_sent: int
    """The payload bytes sent so far, excluding length prefixes."""
    bytes_received: int
    last_heard: float
    """The ``Transport.now()`` at which the last byte arrived, even if its frame is incomplete."""

    @abstractmethod
    async def send(self, *parts: bytes | bytearray | memoryview) -> None:
        """Send the concatenated parts as one frame, waiting until the transport has accepted it (back-pressure).

        The caller may reuse the buffers afterwards.

        Raises:
            StreamClosed: The remote peer is gone.
        """

    def offer(self, frame: bytes) -> bool:
        """Try to send a small frame without waiting. Do not call this while :meth:`send` is in progress.

        Return False, having sent nothing, if sending would block, the stream has ended or the transport cannot tell.
        """
        return False

    @abstractmethod
    async def receive(self, limit: int = DEFAULT_FRAME_LIMIT) -> bytes:
        """Return the next frame. Raises :class:`StreamClosed` at the end, :class:`FrameTooLarge` above ``limit``."""

    async def each(
        self, handle: Callable[[bytes], None], limit: int = DEFAULT_FRAME_LIMIT, *, within: float | None = None
    ) -> None:
        """Pass each incoming frame to ``handle`` until receiving or ``handle`` raises, and propagate that error.

        Args:
            handle: Called with each frame, in order.
            limit: The size limit of a frame in bytes.
            within: The seconds in which a started frame must be complete, or :class:`PeerSlow` is raised. This applies
                only to transports that receive frames in pieces.
        """
        while True:
            handle(await self.receive(limit))

    async def receive_view(self, limit: int = DEFAULT_FRAME_LIMIT) -> memoryview:
        """Like :meth:`receive`, but avoid a copy if the transport can. The caller owns the returned memory."""
        return memoryview(await self.receive(limit))

    @abstractmethod
    async def close(self) -> None:
        """Close both directions, still delivering what was sent. This is idempotent, and never raises or hangs."""

    @abstractmethod
    def abort(self) -> None:
        """Close both directions at once, possibly losing sent data. This is idempotent and never raises."""


class Dht(ABC):
    """The run's distributed store of signed, expiring records. Each of a few fixed keys has one subkey per peer.

    The implementation's record validator rejects any value that the peer named by the subkey did not sign.
    """

    @abstractmethod
    async def publish(self, key: str, value: bytes, expires_in: float) -> bool:
        """Store ``value`` under ``(key, own peer id)`` for ``expires_in`` seconds. Return whether a node stored it."""

    @abstractmethod
    async def read(self, key: str) -> Mapping[PeerId, bytes]:
        """Return the unexpired values under ``key`` by peer. The result is also empty if no node answers."""


DHT_READ, DHT_WRITE = "dht/read", "dht/write"
"""The names under which the DHT asks :meth:`Admission.allows`. To write is also to be a DHT node."""

PUBLIC = frozenset({"admission/1", "manifest/1", "phases/1", "audits/2", "/atoll/run/1"})
"""The services that need no ticket, and that a dismissed peer may still use."""


class Servers(NamedTuple):
    """What the owner's transitions say about the run's bootstrap peers."""

    granters: frozenset[str] = frozenset()
    """Those whose badges are valid for every ticket. The badges of one that was removed stay valid."""
    removed: frozenset[str] = frozenset()
    """Those that no longer count, even if a run address or a ticket names them."""


class Admission:
    """Decides which peers take part in the run at this moment. Ask it each time, because the answer can change.

    This class serves runs that are open or list their peers. Each protocol of such a run checks the manifest, so it
    stops only the streams of dismissed peers.
    :class:`atoll.protocol.membership.admission.TicketAdmission` enforces tickets.

    Args:
        admits: Returns whether the manifest admits a peer.
        bootstrap_peers: The bootstrap peers of the run address.
    """

    badge = b""
    """The proof of admission that this peer puts into rosters, which is empty in a run without tickets."""
    servers = Servers()

    def __init__(
        self, admits: Callable[[str], bool] = lambda peer: True, bootstrap_peers: Iterable[PeerId] = ()
    ) -> None:
        self._admits = admits
        self._bootstrap_peers = list(bootstrap_peers)
        self._added_peers: list[PeerId] = []
        self.dismissed: frozenset[str] = frozenset()
        """The members that were removed for failing their audits (:mod:`atoll.protocol.audit`)."""
        self._streams: WeakValueDictionary[int, Stream] = WeakValueDictionary()
        """The streams that are not public, so that they can be aborted when their peer is no longer admitted."""
        self._numbers = itertools.count()
        self._refusal: AtollError | None = None
        self._is_refused = asyncio.Event()

    def is_bootstrap(self, peer: str) -> bool:
        """Return whether the run address or the owner's newest transition names ``peer``, unless it was removed."""
        is_named = peer in self._bootstrap_peers or peer in self._added_peers or peer in self.servers.granters
        return is_named and peer not in self.servers.removed

    @property
    def is_shut_out(self) -> bool:
        """Whether this is a bootstrap peer that the others refuse, because the owner has not signed it."""
        return False

    def admits(self, peer: str) -> bool:
        """Return whether ``peer`` may take part now."""
        return peer not in self.dismissed and self._admits(peer)

    def dismiss(self, peers: Iterable[str]) -> None:
        """Refuse exactly these peers from now on, besides those that the run does not admit, and end their streams."""
        self.dismissed = frozenset(peers)
        self._abort_streams(lambda peer: peer in self.dismissed)

    def _track(self, stream: Stream, protocol: str) -> Stream:
        if protocol not in PUBLIC:
            self._streams[next(self._numbers)] = stream
        return stream

    def _abort_streams(self, is_refused: Callable[[PeerId], bool]) -> None:
        for number, stream in list(self._streams.items()):
            if is_refused(stream.peer):
                del self._streams[number]
                stream.abort()

    def allows(self, peer: PeerId, service: str) -> bool:
        """Return whether the transport lets ``peer`` use a stream protocol or the DHT."""
        return service in PUBLIC or peer not in self.dismissed

    def hides_run_from(self, peer: PeerId) -> bool:
        """Return whether ``peer`` must show a ticket even for the run's settings, because the run has a link."""
        return False

    def standing(self, peer: PeerId) -> Standing | None:
        """Return the standing of a peer that has no badge, or None to leave it to :meth:`Transport.guard`."""
        return None

    async def open(
        self, peer: PeerId, protocol: str, timeout: float, connect: Callable[[], Awaitable[Stream]]
    ) -> Stream:
        """Open a stream with ``connect``, once both peers have accepted each other. See :meth:`Transport.open`."""
        if peer in self.dismissed and protocol not in PUBLIC:
            raise PeerUnreachable(f"{peer} was removed from the run")
        return self._track(await connect(), protocol)

    async def handle(
        self, stream: Stream, protocol: str, handler: Callable[[Stream], Awaitable[None]], origin: str = ""
    ) -> None:
        """Pass an incoming stream to ``handler`` if it is allowed. ``origin`` is its IP address, if known."""
        if self.allows(stream.peer, protocol):
            await handler(self._track(stream, protocol))
        else:
            stream.abort()

    def add_bootstrap_peers(self, peers: Iterable[PeerId]) -> None:
        """Set the bootstrap peers that the owner has added in a transition, which need no ticket."""
        self._added_peers = list(peers)

    async def ended(self) -> None:
        """Wait until this peer itself is no longer admitted. :meth:`check` then raises the reason."""
        await self._is_refused.wait()

    def refuse(self, reason: AtollError) -> None:
        """End this peer's own admission. The first reason stays."""
        self._refusal = self._refusal or reason
        self._is_refused.set()

    def check(self) -> None:
        """Raise :class:`TicketRefused` or :class:`Removed` if this peer itself is no longer admitted."""
        if self._refusal is not None:
            raise self._refusal

    async def close(self) -> None:
        """Stop all background work. The transport calls this when it closes."""


class Transport(ABC):
    """A peer's environment: identity, streams, the DHT, clocks, randomness and worker threads."""

    peer_id: PeerId
    dht: Dht
    random: random.Random
    """The only source of randomness for protocol code. If seeded, it repeats its sequence after a restart."""
    caps: Caps = UNCAPPED
    """The upload and download caps that the transport enforces."""

    @cached_property
    def admission(self) -> Admission:
        """Who may take part. :func:`atoll.protocol.membership.admission.open_admission` sets it."""
        return Admission()

    @cached_property
    def passes(self) -> Passes:
        """The passes of boxes that this peer has seen. They outlast a change of :attr:`admission`."""
        return Passes()

    @abstractmethod
    def nonce(self) -> bytes:
        """Return 16 unique bytes. They differ even from those of a previous process with the same peer and seed."""

    @abstractmethod
    def now(self) -> float:
        """Return seconds on a monotonic clock that also runs while the machine is suspended. Use it for durations."""

    @abstractmethod
    def wall(self) -> float:
        """Return the Unix time, for DHT expiry and logs only. It may jump and may differ between peers."""

    @abstractmethod
    def correct(self, seconds: float) -> None:
        """Set the offset in seconds that :meth:`wall` and the DHT add to this machine's clock."""

    @abstractmethod
    def contacts(self) -> list[PeerId]:
        """Return some peers of the run that can be contacted now, even before any DHT read has succeeded."""

    def neighbours(self) -> list[PeerId]:
        """Return the peers in the DHT node's routing table."""
        return self.contacts()

    def unreached(self) -> dict[PeerId, str]:
        """Map each bootstrap peer that has not answered to its addresses and the reason why they failed."""
        return {}

    async def first_answers(self, peers: Collection[PeerId], timeout: float) -> dict[PeerId, str]:
        """Wait until these bootstrap peers have been tried once, and return their part of :meth:`unreached`."""
        return {}

    @abstractmethod
    async def open(self, peer: PeerId, protocol: str, *, timeout: float) -> Stream:
        """Open a stream to ``peer`` for the named protocol.

        Raises:
            PeerUnreachable: The peer did not answer within ``timeout`` seconds.
            NetworkDown: The local network is down, which says nothing about the peer.
        """

    @abstractmethod
    async def serve(self, protocol: str, handler: Callable[[Stream], Awaitable[None]]) -> None:
        """Register ``handler`` to run in its own task for every incoming stream of ``protocol``.

        The stream is closed when the handler returns. A :class:`TransportError` from the handler is logged and ignored.
        Any other exception is reported as a bug.
        """

    @abstractmethod
    def guard(self, standing: Callable[[PeerId], Standing]) -> None:
        """Set the function that gives a peer's standing, which selects its quota in :mod:`.stream_quota`.

        The function is called for each incoming stream. Until it is set, every peer counts as known.
        """

    @abstractmethod
    async def offload[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a CPU-heavy function in a bounded thread pool. The simulation runs it inline."""

    async def offload_writing[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Like :meth:`offload`, for disk writes that may take minutes. Rounds never wait for their threads."""
        return await self.offload(function, *args, **kwargs)

    @abstractmethod
    def addresses(self) -> list[str]:
        """Return the multiaddresses at which others may reach this peer, without the ``/p2p/`` part."""

    def relayed_share(self) -> float | None:
        """Return the share of this peer's recent calls to peers behind NAT that needed a circuit, if it made any."""
        return None

    def restored_at(self) -> float:
        """Return the :meth:`now` at which this peer's own end of the network last came back after a failure."""
        return -math.inf

    @abstractmethod
    def learn(self, peer: PeerId, addresses: list[str]) -> None:
        """Remember a peer's addresses, to be dialled when a stream to it is opened."""

    def set_added_peers(self, peers: Mapping[PeerId, list[str]]) -> None:
        """Use these bootstrap peers, which the owner has signed, beside those with which the transport started."""
        for peer, addresses in peers.items():
            self.learn(peer, addresses)
        self.admission.add_bootstrap_peers(peers)

    def add_runs(self, run_ids: Iterable[bytes]) -> None:  # noqa: B027
        """Let the DHT hold the peer records of these chains too, if it accepts only known run ids."""

    @abstractmethod
    async def close(self) -> None:
        """Leave the network and stop everything the transport started. This is idempotent and takes bounded time."""
