"""Serves a run's heads, log, checkpoints and averaged chunks to other peers. docs/spec/sync.md specifies the format.

A client (:mod:`.client`) opens a stream for :data:`PROTOCOL` and sends requests, possibly several at a time. The server
answers each with one frame, in order. It limits the number of streams and the bytes per second, and serves at a quarter
of that rate while its own round is in flight, so that joining peers never starve a round. While a response is delayed
it sends :class:`Wait`, so that throttling does not look like a failure.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, ClassVar, NamedTuple, Protocol

from atoll.protocol.base.errors import (
    PeerMisbehaved,
    ResourceError,
    StateError,
    StreamClosed,
)
from atoll.protocol.storage.anchor_proofs import Lineage
from atoll.protocol.storage.commit_log import LogEntry
from atoll.protocol.wire.messages import NO_DIGEST, Head, decode, encode
from atoll.protocol.wire.requests import answer_over
from atoll.protocol.wire.transport import PeerId, Stream, Transport

from .initial_state import InitialOffer
from .messages import (
    MANIFEST_PROTOCOL,
    MAX_HELD,
    PAGE_BYTES,
    PAGE_COMMITS,
    PROTOCOL,
    REQUEST_LIMIT,
    Bodies,
    Chain,
    Data,
    GetBlob,
    GetChain,
    GetChunk,
    GetHashes,
    GetHeads,
    GetLineage,
    GetManifest,
    Heads,
    Missing,
    Refused,
    Request,
    Response,
    Wait,
)


class Source(Protocol):
    """The data that a :class:`StateServer` serves, usually a ``Store``. Its methods are called in a worker thread."""

    def offered(self) -> Head: ...
    def checkpoint_heads(self) -> list[Head]: ...
    def chain(self, head_id: bytes, first: int) -> Sequence[LogEntry]: ...
    def bodies(self, commit_id: bytes, above: int) -> Iterable[bytes]: ...
    @property
    def lineage(self) -> Lineage: ...
    def commit_bytes(self, commit_id: bytes) -> bytes | None: ...
    def checkpoint_hashes(self, commit_id: bytes) -> bytes | None: ...
    def checkpoint_blob(self, commit_id: bytes, index: int) -> bytes | None: ...
    def find_chunk(self, chunk_hash: bytes) -> tuple[Head, bytes] | None: ...


@dataclass(frozen=True)
class Limits:
    """Rate, stream and time limits of a :class:`StateServer`."""

    rate: float = 32e6
    """Bytes per second over all clients. 0 means unlimited.

    It is fixed, because a limit that followed the measured bandwidth delayed newcomers more than it sped up rounds.
    """
    burst: float = 8e6
    """Bytes that may be sent at once after an idle period."""
    asking_share: float = 0.25
    """Fraction of ``rate`` that is guaranteed for metadata (heads, logs and hashes), however much else is queued."""
    busy_share: float = 0.25
    """Fraction of ``rate`` that is used while a round is in flight."""
    streams: int = 16
    """Number of download slots for clients that fetch state. Members of our current round do not need one."""
    asking: int = 256
    """Number of additional streams for metadata requests, so that a client without a download slot can still see that
    the run is alive."""
    streams_per_peer: int = 2
    streams_of_a_member: int = 4
    kept: float = 1.0
    """Seconds for which a slot stays reserved after its stream closes, as the client reopens one for each commit."""
    spare: float = 15.0
    """Seconds without a request after which a stream loses its slot to a client that finds none free."""
    idle: float = 60.0
    """Seconds without a request after which a stream is closed."""
    sign_of_life: float = 1.0
    """Seconds between :class:`Wait` messages while a response is delayed."""
    slowest: float = 16e3
    """Minimum client rate in bytes per second. A slower client is dropped, or it could hold a slot forever."""
    request_cost: float = 2048.0
    """Bytes charged per request in addition to the response, which also limits floods of small requests."""
    hold: float = 600.0
    """Seconds for which a checkpoint, or a commit and the log above it, counts as in use after the last stream that
    requested it has ended."""


class InUse(NamedTuple):
    """The data that clients are downloading, which :meth:`Store.tidy` should keep for now."""

    checkpoints: frozenset[bytes]
    """Ids of the commits whose checkpoints are being fetched."""
    since: int | None
    """Height of the lowest commit whose averages are being fetched, or None. Clients need the later commits next."""


class _Use(NamedTuple):
    """A checkpoint or commit that a client is downloading."""

    head: Head
    checkpoint: bool
    """True for the checkpoint at ``head``, False for that commit's averages."""


class StateServer:
    """Serves one run's state to the peers that the access rule admits.

    Args:
        transport: The network.
        source: The data on disk.
        limits: The rate and stream limits.
        admits: Returns whether a peer may be served.
        busy: Returns whether a round is in flight.
        recent: Returns an averaged chunk that is not on disk yet by its hash, or None. It is tried before ``source``
            and must not block.
        member: Returns whether a peer is in the current round. Members need no download slot and get the round's chunks
            without throttling, so that joining peers cannot delay the round.
        refused: Called with a peer that was refused, and the reason.
        warn: Called with a message about a local error.
    """

    _REQUESTS: ClassVar[Any] = Request
    """The types of the requests that are accepted."""

    def __init__(
        self,
        transport: Transport,
        source: Source,
        *,
        limits: Limits | None = None,
        admits: Callable[[PeerId], bool] = lambda peer: True,
        busy: Callable[[], bool] = lambda: False,
        recent: Callable[[bytes], bytes | None] = lambda chunk_hash: None,
        member: Callable[[PeerId], bool] = lambda peer: False,
        refused: Callable[[PeerId, str], None] = lambda peer, reason: None,
        warn: Callable[[str], None] = lambda message: None,
    ) -> None:
        self._transport = transport
        self._source = source
        self._limits = limits or Limits()
        self._admits = admits
        self._busy = busy
        self._recent = recent
        self._member = member
        self._refused = refused
        self._warn = warn
        self._clients: dict[_Client, None] = {}
        self._left: dict[PeerId, float] = {}
        """When each client that had a download slot closed its stream."""
        self._given: dict[tuple[PeerId, bytes], None] = {}
        """The current round's chunks that each member got without throttling. Repeated requests are throttled."""
        self._reading = asyncio.Semaphore(1)
        """Limits serving to one worker thread, because the round needs the others."""
        self._all_free_at = transport.now()
        """When everything sent so far will have gone out at the allowed rate."""
        self._line: dict[object, float] = {}
        """The queue of throttled responses, each with the seconds that it takes at the allowed rate."""
        self._asking_free_at = transport.now()
        """When all metadata sent so far will have gone out at its share of the rate."""
        self._used: dict[_Use, float] = {}
        """When each item was last in use. It is keyed by item, so clients that come and go cannot make it grow."""
        self.bytes_given = 0
        self.initial: InitialOffer | None = None
        """Serves the initial state, if it is set."""

    def admits(self, peer: PeerId) -> bool:
        """Return whether a peer may be served."""
        return self._admits(peer)

    async def start(self) -> None:
        """Start serving."""
        await self._transport.serve(PROTOCOL, self.handler)

    def in_use(self, oldest: int = 0) -> InUse:
        """Return what clients are downloading, ignoring anything before outer step ``oldest``."""
        now = self._transport.now()
        for client in self._clients:
            self._used |= client.used(now)
        self._used = {use: at for use, at in self._used.items() if at > now - self._limits.hold}
        uses = [use for use in self._used if use.head.outer_step >= oldest]
        return InUse(
            frozenset(use.head.id for use in uses if use.checkpoint),
            min((use.head.height for use in uses if not use.checkpoint), default=None),
        )

    async def handler(self, stream: Stream) -> None:
        """Serve one stream until the client closes it, violates the protocol or goes silent."""
        peer = stream.peer
        reason = self._objection(peer)
        if reason is not None:
            await _say_and_wait(stream, encode(reason))
            return
        client = _Client(peer, stream, self._transport.now())
        self._clients[client] = None
        since = self._transport.now()
        try:
            while True:
                client.waits_since = since
                async with asyncio.timeout(self._limits.idle):
                    frame = await stream.receive(REQUEST_LIMIT)
                client.waits_since = None
                request: Request = decode(frame, self._REQUESTS, peer)
                if isinstance(request, GetBlob | GetChunk) and not self._takes_place(client):
                    self._clients.pop(client, None)  # it may already have been evicted
                    await _say_and_wait(stream, encode(Refused("all places are taken", retry=True)))
                    return
                response = await self._respond(client, request)
                await self._answer(client, encode(response), request)
                if not isinstance(response, Missing):  # requests for missing data must not keep a slot alive
                    since = self._transport.now()
        except StreamClosed, TimeoutError:
            # The client is done or gone.
            return
        except PeerMisbehaved as error:
            self._refused(peer, str(error))
        except (StateError, ResourceError, OSError, MemoryError) as error:
            # This is a local failure, so do not blame the client, and tell it why it gets no data.
            self._warn(f"cannot serve state to other peers: {str(error) or type(error).__name__}")
            await _say_and_wait(stream, encode(Refused("its own disk or memory fails", retry=False)))
        finally:
            self._used |= client.used(self._transport.now())
            self._clients.pop(client, None)
            if client.fetches and client.ending is None and not self._member(client.peer):
                self._left[client.peer] = self._transport.now()

    def _objection(self, peer: PeerId) -> Refused | None:
        limits = self._limits
        if not self._admits(peer):
            self._refused(peer, "the manifest does not admit this peer")
            return Refused("the manifest does not admit you", retry=False)
        member = self._member(peer)
        each = limits.streams_of_a_member if member else limits.streams_per_peer
        if sum(client.peer == peer for client in self._clients) >= each:
            return Refused(f"you have {each} streams already", retry=True)
        if member or self._room([client for client in self._clients if not client.fetches], limits.asking):
            return None
        return Refused("too many others ask", retry=True)

    def _takes_place(self, client: _Client) -> bool:
        """Give a client that requests state a download slot if one is available, and return whether it has one."""
        if client.fetches or self._member(client.peer):
            client.fetches = True  # it keeps the slot even if its round ends before the transfer does
            return True
        now = self._transport.now()
        self._left = {peer: at for peer, at in self._left.items() if at > now - self._limits.kept}
        kept = self._left.pop(client.peer, None) is not None
        fetching = [other for other in self._clients if other.fetches]
        client.fetches = kept or self._room(fetching, self._limits.streams - len(self._left))
        return client.fetches

    def _room(self, clients: Sequence[_Client], most: int) -> bool:
        """Return whether one more client fits within ``most``, evicting the longest idle one if necessary."""
        others = [client for client in clients if not self._member(client.peer)]
        if len(others) < most:
            return True
        if not others:
            return False
        idle = max(others, key=lambda client: client.idle(self._transport.now()))
        if idle.idle(self._transport.now()) < self._limits.spare:
            return False
        del self._clients[idle]
        idle.ending = asyncio.get_running_loop().create_task(idle.stream.close())
        return True

    async def _respond(self, client: _Client, request: Request) -> Response:
        if isinstance(request, GetChunk) and (data := self._recent(request.hash)) is not None:
            return Data(data)
        if isinstance(request, GetHashes | GetBlob) and request.checkpoint == NO_DIGEST and self.initial is not None:
            return await self.initial.answer(request)
        async with self._reading:
            response, uses = await self._transport.offload(self._read, request)
        if uses is not None and uses != client.uses:
            self._used |= client.used(self._transport.now())
            client.uses = uses
        return response

    def _read(self, request: Request) -> tuple[Response, _Use | None]:
        """Return the response to a request, and the item that the client is now using, if any.

        The item and the log above it are protected from pruning. Clients can request anything, so only items that we
        hold are tracked, which bounds their number.
        """
        source = self._source
        match request:
            case GetHeads():
                best, held = source.offered(), source.checkpoint_heads()[-MAX_HELD:]
                return Heads(best, held, source.lineage.signed, source.lineage.holds(best.id)), None
            case GetChain(head, first):
                chain = source.chain(head, first)
                commits = self._page(chain)
                if not commits:
                    return Missing(), None
                # A client that asks for the whole log has no state yet. Its next request shows where it starts.
                begins = first > 1 and chain[0].head.height == first
                return Chain(commits), _Use(chain[0].head, False) if begins else None
            case GetLineage(commit, above):
                bodies = self._lineage(commit, above)
                return (Bodies(bodies) if bodies else Missing()), None
            case GetHashes(checkpoint):
                return _data(source.checkpoint_hashes(checkpoint)), self._use_of(checkpoint)
            case GetBlob(checkpoint, index):
                return _data(source.checkpoint_blob(checkpoint, index)), self._use_of(checkpoint)
            case GetChunk(chunk_hash):
                found = source.find_chunk(chunk_hash)
                return (Missing(), None) if found is None else (Data(found[1]), _Use(found[0], False))

    def _use_of(self, checkpoint: bytes) -> _Use | None:
        held = (head for head in self._source.checkpoint_heads() if head.id == checkpoint)
        return next((_Use(head, True) for head in held), None)

    def _page(self, chain: Sequence[LogEntry]) -> list[bytes]:
        commits: list[bytes] = []
        size = 0
        for entry in chain:
            data = self._source.commit_bytes(entry.id)
            if data is None or len(commits) == PAGE_COMMITS or size > PAGE_BYTES:
                break
            commits.append(data)
            size += len(data)
        return commits

    def _lineage(self, commit: bytes, above: int) -> list[bytes]:
        bodies: list[bytes] = []
        size = 0
        for data in self._source.bodies(commit, above):
            bodies.append(data)
            size += len(data)
            if len(bodies) == PAGE_COMMITS or size > PAGE_BYTES:
                break
        return bodies

    def _at_once(self, peer: PeerId, request: Request) -> bool:
        """Return whether to skip throttling, because the current round may be waiting for this response."""
        if not self._busy():
            self._given.clear()
            return False
        if not isinstance(request, GetChunk) or not self._member(peer) or self._recent(request.hash) is None:
            return False
        again = (peer, request.hash) in self._given
        self._given[(peer, request.hash)] = None
        return not again

    async def _answer(self, client: _Client, frame: bytes, request: Request) -> None:
        """Send a response when the rate limit allows it, and send :class:`Wait` messages until then."""
        limits, now, stream = self._limits, self._transport.now, client.stream
        if limits.rate and not self._at_once(client.peer, request):
            rate = limits.rate * (limits.busy_share if self._busy() else 1.0)
            size, idle = len(frame) + limits.request_cost, now() - limits.burst / limits.rate
            turn, at_most, takes = object(), float("inf"), size / rate
            self._line[turn] = takes
            if not isinstance(request, GetBlob | GetChunk):
                # Metadata is small, so it need not queue behind other clients' state downloads.
                at_most = min(self._turn_at(turn), max(self._asking_free_at, idle))
                self._asking_free_at = at_most + size / (rate * limits.asking_share)
            try:
                # Recompute the turn each time, so that a client that leaves the queue delays nobody.
                while (left := min(self._turn_at(turn), at_most) - now()) > 0:
                    if left > limits.sign_of_life:
                        await asyncio.sleep(limits.sign_of_life)
                        self._line[turn] = 0.0  # a client that does not read must not block the queue
                        await self._send(stream, encode(Wait()))
                        self._line[turn] = takes
                    else:
                        await asyncio.sleep(left)
                self._all_free_at = max(self._all_free_at, now() - limits.burst / limits.rate) + takes
            finally:
                del self._line[turn]
        await self._send(stream, frame)
        self.bytes_given += len(frame)

    def _turn_at(self, turn: object) -> float:
        """Return when a response may be sent, given the current queue."""
        at = max(self._all_free_at, self._transport.now() - self._limits.burst / self._limits.rate)
        for other, seconds in self._line.items():
            if other is turn:
                break
            at += seconds
        return at

    async def _send(self, stream: Stream, frame: bytes) -> None:
        async with asyncio.timeout(10.0 + len(frame) / self._limits.slowest):
            await stream.send(frame)


@dataclass(eq=False)
class _Client:
    """The server's state for one stream."""

    peer: PeerId
    stream: Stream
    waits_since: float | None
    """When the stream became idle, or None while a request is being answered."""
    fetches: bool = False
    """Whether the stream has a download slot."""
    ending: asyncio.Task[None] | None = None
    uses: _Use | None = None
    """The item that the client last requested. It counts as in use while the stream is open, because on a slow link the
    last responses can be in transit for longer than ``Limits.hold``."""

    def idle(self, now: float) -> float:
        return now - self.waits_since if self.waits_since is not None else 0.0

    def used(self, now: float) -> dict[_Use, float]:
        """Return ``{item: now}`` for the item that this client last requested, or ``{}`` if there is none."""
        return {self.uses: now} if self.uses is not None else {}


async def _say_and_wait(stream: Stream, frame: bytes) -> None:
    """Send a final frame, and wait for the other side to close the stream so that the frame is not lost."""
    with contextlib.suppress(StreamClosed, TimeoutError):
        async with asyncio.timeout(20.0):
            await stream.send(frame)
            while True:  # discard the requests that the client sent before it read the frame
                await stream.receive(REQUEST_LIMIT)


def _data(data: bytes | None) -> Response:
    return Missing() if data is None else Data(data)


def manifest_handler(
    toml: bytes, is_hidden_from: Callable[[PeerId], bool] = lambda peer: False
) -> Callable[[Stream], Awaitable[None]]:
    """Return a :data:`MANIFEST_PROTOCOL` handler that serves a signed manifest."""
    frame = encode(Data(toml))

    async def reply(peer: PeerId, request: GetManifest) -> bytes:
        return encode(Missing()) if is_hidden_from(peer) else frame

    return partial(answer_over, kind=GetManifest, reply=reply, limit=REQUEST_LIMIT, timeout=20.0)


async def serve_manifest(transport: Transport, toml: bytes) -> None:
    """Start serving the run's signed manifest."""
    await transport.serve(
        MANIFEST_PROTOCOL, manifest_handler(toml, lambda peer: transport.admission.hides_run_from(peer))
    )
