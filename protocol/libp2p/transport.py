"""The Transport over libp2p: streams go through our own p2p daemon, and records live in hivemind's DHT.

Importing this module imports hivemind, which is slow, so import it where it is used.

The transport guarantees the following:
- If the daemon dies, a new one starts within a second with the same identity and port. Open streams raise
  :class:`StreamClosed`, while handlers and the DHT keep working.
- Bootstrap peers (``seeds`` in the code) are redialled forever. A swarm that loses all of them keeps running, and its
  parts merge when one returns.
- Previously known peers are pinged periodically, so a partitioned swarm also merges without a bootstrap peer.

Opening a stream to a stalled process may succeed, because its daemon answers for it. Only received data proves that a
peer is alive.
"""

import asyncio
import contextlib
import functools
import logging
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from atoll.protocol.base.errors import (
    AddressError,
    NetworkDown,
    NetworkError,
    PeerUnreachable,
    ResourceError,
    StreamClosed,
    TransportError,
)
from atoll.protocol.base.process_limits import allow_descriptors
from atoll.protocol.base.rates import UNCAPPED, Caps
from atoll.protocol.libp2p.dht.node import HivemindDht
from atoll.protocol.libp2p.dht.storage import Gate, Validate
from atoll.protocol.libp2p.workers import Workers
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.identity import load_or_create_identity
from atoll.protocol.wire.peer_records import BUCKETS, RecordGate, dht_key
from atoll.protocol.wire.stream_quota import StreamQuota
from atoll.protocol.wire.transport import PeerId, Standing, Stream, Transport

from .daemon.p2pd import DaemonOptions, PrivateFolder, host_of, multiaddr_bytes, tcp_endpoint
from .daemon.supervisor import Supervisor, is_loopback
from .nat.circuits import PROTOCOL as RELAY
from .nat.circuits import Endpoint, PipeHandler
from .nat.interfaces import default_gateways, is_own
from .nat.reachability import PROTOCOL as DIAL_BACK
from .nat.reachability import DialBack
from .nat.relay import RelayClient
from .peers.address_book import Acquaintances
from .peers.diagnosis import Diagnosis
from .peers.discovery import PROBE_TIMEOUT, BootstrapPeer, Discovery, by_peer, parse_seeds
from .peers.forwarder import Forwarder
from .peers.http_proxy import HttpProxy, unset_proxy_advice
from .peers.liveness import Liveness
from .peers.run_handshake import STREAMS, WHICH, which_handler
from .streams.frames import FrameStream
from .streams.pipes import Pipe
from .streams.segments import Windows
from .streams.shaping import limiter_for

log = logging.getLogger(__name__)

DEFAULT_LISTEN = ("/ip4/127.0.0.1/tcp/0",)
JOIN_TIMEOUT = 30.0
"""Seconds that :meth:`HivemindTransport.create` waits for a bootstrap peer when ``require_seed`` is set."""
KEPT_RETIRED = 64
"""The retired protocols that stay registered, so that this peer does not seem unreachable to one that lags behind."""

_CLOSE_STREAMS = 1.5
_CLOSE_DAEMON = 1.5
_CARRIED = multiaddr_bytes("/p2p-circuit")
"""Replaces the local origin of a connection that this process carries, so that nobody dials it back."""

_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class HivemindTransport(Transport):
    """One peer's connection to the libp2p network. Use :meth:`create`; a process may hold several."""

    bytes_sent: int
    """The total payload bytes sent on all streams."""
    bytes_received: int

    def __init__(
        self,
        *,
        peer_id: PeerId,
        identity_path: Path,
        folder: PrivateFolder,
        run_id: bytes,
        seeds: list[str],
        validator: Validate | Gate,
        keys: Iterable[str] | None,
        listen: list[str] | None,
        announce: list[str] | None,
        client_mode: bool,
        seed: int | None,
        threads: int,
        relays: list[str] | None,
        relay_service: bool,
        caps: Caps = UNCAPPED,
    ) -> None:
        """Set up the components without starting them. Call :meth:`create` instead of this constructor."""
        self.peer_id = peer_id
        self.random = random.Random(seed)
        self.bytes_sent = self.bytes_received = 0
        self.caps = caps
        self.limiters = limiter_for(caps.upload), limiter_for(caps.download)
        self.local_peers: Collection[PeerId] = ()
        """The other nodes of this peer's box. Traffic with them uses no link, so it is neither capped nor counted."""
        self._run = run_id.hex()[:16]
        options = DaemonOptions(
            identity=identity_path,
            listen=tuple(DEFAULT_LISTEN if listen is None else listen),
            announce=tuple(_without_peer(address) for address in announce or ()),
            client=client_mode,
            relays=tuple(str(Multiaddr.parse(address)) for address in relays or ()),
            relay_service=relay_service,
        )
        bootstrap_peers = parse_seeds(seeds, self.peer_id)
        self._pool = Workers(threads)
        self._writing = ThreadPoolExecutor(max_workers=1, thread_name_prefix="atoll-writing")
        self._dial_back = DialBack(self.now, near=self._says_nothing)
        self._handlers: dict[str, Callable[[Stream], Awaitable[None]] | PipeHandler] = {
            WHICH: which_handler(self._run),
            self._protocol(DIAL_BACK): self._answer_dial_back,
        }
        self._retired: dict[str, None] = {}
        """The names in :attr:`_handlers` that are no longer served, oldest first."""
        self._handling: set[asyncio.Task[None]] = set()
        self._quota = StreamQuota(overruled=lambda peer: self.admission.standing(peer))
        self._windows = Windows()
        self._streams: dict[FrameStream, asyncio.Task[None] | None] = {}
        self._book = Acquaintances()
        self._tasks: set[asyncio.Task[None]] = set()
        self._reserves_relays = False
        self._keeping: dict[PeerId, list[asyncio.Task[None]]] = {}
        """The tasks for each bootstrap peer."""
        self._added: set[PeerId] = set()
        """The bootstrap peers that only a transition names."""
        self._closing: asyncio.Task[None] | None = None
        if keys is None:
            keys = [dht_key(run_id, bucket) for bucket in range(BUCKETS)]
        self._corrected = 0.0
        self._validator = validator
        if isinstance(validator, RecordGate):
            self.passes = validator.passes
        self.dht = self._dht = HivemindDht(
            run_id,
            self.peer_id,
            keys=keys,
            validator=validator,
            client=client_mode,
            seeds=[item.peer for item in bootstrap_peers],
            allows=lambda peer, use: self.admission.allows(peer, use),
        )
        self._supervisor = Supervisor(
            self.peer_id,
            options,
            folder,
            self._dht,
            self._handlers.keys(),
            clock=self.now,
            on_stream=self._arrived,
            on_started=lambda: self._discovery.wake(),
            on_restarted=lambda: self._spawn(self._discovery.ping_recent(), "ping recent peers"),
            on_address_lost=lambda: self._liveness.doubt_all(),
        )
        self._forwarder = Forwarder(self._spawn)
        self._discovery: Discovery = Discovery(
            self._supervisor,
            self._dht,
            self._book,
            bootstrap_peers,
            self._run,
            clock=self.now,
            is_active=lambda peer: self._liveness.speaks(peer),
            make_stream=self._stream,
            forwarder=self._forwarder,
        )
        self._relay = RelayClient(
            self._supervisor,
            self._book,
            self._protocol(RELAY),
            clock=self.now,
            spawn=self._spawn,
            has_streams=lambda peer: any(stream.peer == peer for stream in self._streams),
        )
        self._liveness: Liveness = Liveness(
            self._supervisor, self._streams.keys(), clock=self.now, spawn=self._spawn, relayed_at=self._relay.heard
        )

    @classmethod
    async def create(
        cls,
        *,
        identity_path: Path,
        run_id: bytes,
        seeds: list[str],
        validator: Validate | Gate,
        listen: list[str] | None = None,
        announce: list[str] | None = None,
        client_mode: bool = False,
        seed: int | None = None,
        threads: int = 2,
        require_seed: bool = False,
        keys: Iterable[str] | None = None,
        relays: list[str] | None = None,
        relay_service: bool = False,
        known: Iterable[str] = (),
        caps: Caps = UNCAPPED,
        reserves_relays: bool = False,
    ) -> HivemindTransport:
        """Start the daemon, listen for connections, and begin looking for the run's peers.

        Args:
            identity_path: The file that holds the libp2p Ed25519 key. It is created if missing.
            run_id: The 32-byte run id. Peers of other runs are ignored.
            seeds: Multiaddresses of the bootstrap peers, each ending in ``/p2p/ID``. They are redialled forever.
            validator: Decides which DHT entries to keep. Either a :class:`~atoll.protocol.wire.peer_records.RecordGate`
                or a function of (SHA-1 of the key, peer, value, expiry in Unix seconds).
            listen: Multiaddresses to listen on; port 0 picks a free port. The default is ``/ip4/127.0.0.1/tcp/0``.
            announce: Multiaddresses to give to other peers instead of the detected ones.
            client_mode: Query the DHT without storing a part of it. Use this for a peer that others cannot reach.
            seed: The seed of :attr:`random`.
            threads: The size of the thread pool behind :meth:`offload`.
            require_seed: Wait until a bootstrap peer answers; see :meth:`wait_joined`.
            keys: The run's DHT keys. The default is the keys of its peer records.
            relays: libp2p circuit relays to use. The daemon then relays for anyone, so prefer ``reserves_relays``.
            relay_service: Act as a libp2p circuit relay for anyone.
            known: Multiaddresses, ending in ``/p2p/ID``, of peers from a previous start. A few at a time are pinged
                periodically.
            caps: The upload and download caps of all streams together.
            reserves_relays: Accept connections through the bootstrap peers that relay for the run.

        Raises:
            AddressError: An address is malformed.
            NetworkError: ``require_seed`` is set and no bootstrap peer answered.
            StateError: The identity file cannot be used.
            ResourceError: A port is taken, or the daemon cannot be started.
        """
        allow_descriptors()
        identity_path = Path(identity_path)
        signer = await asyncio.to_thread(load_or_create_identity, identity_path)
        folder = await asyncio.to_thread(PrivateFolder)
        try:
            self = cls(
                peer_id=signer.peer_id,
                identity_path=identity_path,
                folder=folder,
                run_id=run_id,
                seeds=seeds,
                validator=validator,
                keys=keys,
                listen=listen,
                announce=announce,
                client_mode=client_mode,
                seed=seed,
                threads=threads,
                relays=relays,
                relay_service=relay_service,
                caps=caps,
            )
        except BaseException:
            folder.remove()
            raise
        try:
            for peer, addresses in by_peer(known).items():
                if peer != self.peer_id:
                    self._book.of_old(peer, addresses)
            await self._supervisor.start()
            if (actual := self._supervisor.current().peer_id) != self.peer_id:
                raise ResourceError(
                    f"the p2p daemon runs as {actual}, but {identity_path} is {self.peer_id}; "
                    "check that no other process is changing the file"
                )
            self._spawn(self._supervisor.restart_on_exit(), "restart the daemon")
            self._spawn(self._supervisor.monitor(), "monitor the daemon")
            self._spawn(self._discovery.explore(), "explore")
            self._spawn(self._discovery.look_for_missed(), "look for missed")
            self._reserves_relays = reserves_relays
            for item in self._discovery.seeds:
                self._keep(item)
            if require_seed:
                await self.wait_joined(JOIN_TIMEOUT)
        except BaseException:
            await self.close()
            raise
        return self

    def _keep(self, item: BootstrapPeer) -> None:
        """Stay in contact with a bootstrap peer, and hold a reservation if it relays."""
        works = [self._discovery.keep(item), *([self._relay.keep(item)] if self._reserves_relays else [])]
        self._keeping[item.peer] = [self._spawn(work, f"bootstrap peer {item.peer}") for work in works]

    def _let_go(self, item: BootstrapPeer) -> None:
        for task in self._keeping.pop(item.peer):
            task.cancel()

    # The Transport interface

    def nonce(self) -> bytes:
        return secrets.token_bytes(16)

    def now(self) -> float:
        return time.clock_gettime(_CLOCK)

    def wall(self) -> float:
        return time.time() + self._corrected

    def correct(self, seconds: float) -> None:
        self._corrected = seconds
        self._dht.correct(seconds)

    def contacts(self) -> list[PeerId]:
        return self.neighbours()

    async def open(self, peer: PeerId, protocol: str, *, timeout: float) -> Stream:
        return await self.admission.open(peer, protocol, timeout, lambda: self._open(peer, protocol, timeout))

    async def _open(self, peer: PeerId, protocol: str, timeout: float) -> Stream:
        name = self._protocol(protocol)
        try:
            async with asyncio.timeout(timeout):
                await self._supervisor.up.wait()
                daemon = self._supervisor.current()
                await self._relay.dial(daemon, peer, timeout)
                if not self._liveness.speaks(peer):
                    self._liveness.doubt(peer)
                return self._stream(await daemon.open(peer, name, timeout), peer)
        except TimeoutError:
            if not self._supervisor.up.is_set():
                raise NetworkDown(f"this peer's p2p daemon did not restart within {timeout:g} s") from None
            self._supervisor.check()
            raise PeerUnreachable(f"{peer}: no answer within {timeout:g} s for {protocol!r}") from None
        except PeerUnreachable:
            self._supervisor.check()
            raise
        except NetworkDown:
            raise
        except StreamClosed as error:
            # The socket to our daemon closed, not a stream to the peer, so the daemon has just died.
            raise NetworkDown(f"this peer's p2p daemon has exited: {error}") from None
        except (TransportError, AddressError, ValueError) as error:
            raise PeerUnreachable(f"{peer}: {error}") from None

    async def serve(self, protocol: str, handler: Callable[[Stream], Awaitable[None]] | PipeHandler) -> None:
        name = self._protocol(protocol)
        self._handlers[name] = handler
        self._retired.pop(name, None)
        if self._supervisor.up.is_set():
            # If the daemon has just died, the supervisor registers the protocol with the next one.
            with contextlib.suppress(TransportError):
                await self._supervisor.current().register(name)
                await self._remove_retired()

    def retire(self, protocol: str, handler: Callable[[Stream], Awaitable[None]]) -> None:
        """Let :meth:`serve` remove a protocol after :data:`KEPT_RETIRED` others, unless its handler was replaced."""
        name = self._protocol(protocol)
        if self._handlers.get(name) is handler:
            self._retired[name] = None

    async def _remove_retired(self) -> None:
        """Remove the oldest retired protocols. libp2p sends the names of all protocols over each new connection."""
        while len(self._retired) > KEPT_RETIRED:
            name = next(iter(self._retired))
            del self._retired[name], self._handlers[name]
            await self._supervisor.current().unregister(name)
            if name in self._handlers:  # It was served again meanwhile, and the daemon may have heard of that first.
                await self._supervisor.current().register(name)

    def guard(self, standing: Callable[[PeerId], Standing]) -> None:
        self._quota.standing = standing

    async def offload[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        return await self._pool.submit(functools.partial(function, *args, **kwargs))

    async def offload_writing[**P, R](self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._writing, functools.partial(function, *args, **kwargs))

    def use_threads(self, count: int) -> None:
        """Resize the thread pool behind :meth:`offload`. Work already submitted still completes."""
        before, self._pool = self._pool, Workers(count)
        before.close(cancel=False)

    def addresses(self) -> list[str]:
        return [*self._relay.addresses(), *self._supervisor.addresses]

    def relayed_share(self) -> float | None:
        return self._relay.relayed_share()

    def restored_at(self) -> float:
        return self._supervisor.restarted_at

    @property
    def is_relay_full(self) -> bool:
        """Whether this peer needs a relay, and has none because the last one that it asked is full."""
        return self._relay.is_refused and self._relay.is_needed and not self._relay.addresses()

    def learn(self, peer: PeerId, addresses: list[str]) -> None:
        good = self._relay.learn(peer, [*_usable(peer, addresses), *self._circuits_behind_proxy(peer)])
        if good and peer != self.peer_id:
            self._book.heard(peer, good, self.now())

    def _circuits_behind_proxy(self, peer: PeerId) -> list[str]:
        """Return circuit addresses of ``peer`` at the servers that we reach only through a proxy.

        A peer with an open port announces no circuit. It holds a reservation all the same, and we cannot dial its port.
        """
        seeds = self._discovery.seeds
        if self._supervisor.options.is_relay_enabled or any(item.peer == peer for item in seeds):
            return []
        return [str(replace(Multiaddr.parse(item.addresses[0]), relay=item.peer)) for item in seeds if item.proxy]

    @property
    def proxy(self) -> HttpProxy | None:
        """The proxy through which a bootstrap peer has been reached, if any needed one."""
        return next((item.proxy for item in self._discovery.seeds if item.proxy), None)

    def set_added_peers(self, peers: Mapping[PeerId, list[str]]) -> None:
        super().set_added_peers(peers)
        seeds = self._discovery.seeds
        for item in [item for item in seeds if item.peer in self._added and peers.get(item.peer) != item.addresses]:
            seeds.remove(item)
            self._added.remove(item.peer)
            self._let_go(item)
        for peer, addresses in peers.items():
            if peer != self.peer_id and self._closing is None and all(item.peer != peer for item in seeds):
                seeds.append(BootstrapPeer(peer, addresses))
                self._added.add(peer)
                self._keep(seeds[-1])
        self._dht.set_seeds(item.peer for item in seeds)

    async def close(self) -> None:
        if self._closing is None:
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    # Methods beyond the Transport interface

    def add_runs(self, run_ids: Iterable[bytes]) -> None:
        """Store and read the peer records of these runs too. They are the run's pipeline stages."""
        for run_id in run_ids:
            if isinstance(self._validator, RecordGate):
                self._validator.add_run(run_id)
            self._dht.add_keys(dht_key(run_id, bucket) for bucket in range(BUCKETS))

    def move_seed(self, peer: PeerId, addresses: list[str]) -> bool:
        """Dial a bootstrap peer at these multiaddresses from now on, and return whether they are new.

        The first one also becomes the address of this peer's relay.
        """
        addresses = list(dict.fromkeys(map(_without_peer, addresses)))
        for item in self._discovery.seeds:
            if item.peer == peer and item.addresses != addresses and self._closing is None:
                self._let_go(item)
                item.addresses = addresses
                self._keep(item)
                return True
        return False

    async def is_in_servers_home(self) -> bool:
        """Return whether this peer shares a private network with a server whose other peers come from outside."""
        return await self._discovery.is_in_servers_home()

    def bound(self) -> list[str]:
        """Return the listen multiaddresses with their actual ports, regardless of what is announced."""
        return list(self._supervisor.options.listen)

    def listening(self) -> list[tuple[int, int]]:
        """Return the IP version and port of each TCP listen address that is not loopback."""
        parsed = [
            Multiaddr.parse(address, listen=True)
            for address in self._supervisor.options.listen
            if not is_loopback(address)
        ]
        return [(4 if found.host == "ip4" else 6, found.port) for found in parsed if found.transport == ("tcp",)]

    async def serve_dht(self, serve: bool) -> None:
        """Switch between DHT server and DHT client, overriding the initial ``client_mode``."""
        self._supervisor.options = replace(self._supervisor.options, client=not serve)
        self._relay.is_needed = not serve
        await self._dht.serve_others(serve)

    def reached_at(self, outside: tuple[str, ...]) -> None:
        """Announce additional multiaddresses at which other peers have reached us, usually a router's forwarded port.

        libp2p adopts such an address by itself only after four peers with different IP addresses have observed it.
        """
        self._supervisor.outside = outside
        if self._supervisor.daemon is not None:
            self._supervisor.note_addresses(self._supervisor.daemon.addresses)

    async def _answer_dial_back(self, stream: Stream) -> None:
        await self._dial_back.answer(stream, host_of(stream.where) if isinstance(stream, FrameStream) else "")

    def _says_nothing(self, host: str) -> bool:
        """Return whether dialling back ``host`` would prove nothing about the peer that connected from it.

        That is the case for this machine's own addresses, and for its default gateway: behind a proxy such as Docker's,
        every connection appears to come from there. The rule does not apply when we listen only on loopback and
        announce no other address, such as a forwarder's, because then all of our peers are local.
        """
        options = self._supervisor.options
        if all(is_loopback(address) for address in (*options.listen, *options.announce)):
            return False
        return is_own(host) or host in default_gateways()

    async def wait_joined(self, timeout: float) -> None:
        """Wait until another peer of the run is known. Return at once if there are no bootstrap peers.

        Raises:
            NetworkError: ``timeout`` seconds passed. The message gives the reason for each bootstrap peer.
        """
        if not self._discovery.seeds:
            return
        try:
            async with asyncio.timeout(timeout):
                await self._dht.joined.wait()
        except TimeoutError:
            reasons = list(self.seed_status().values())
            # For a different peer, run or version, and for a wrong MTU, the reason already includes the remedy.
            known = all(any(sign in reason for sign in (" answers: ", "MTU")) for reason in reasons)
            check = "that the address is current, that the server is running, and that no firewall blocks it"
            advice = "" if known else f". Check {check}{unset_proxy_advice()}"
            if not known and await self._discovery.may_lack_shortcut():
                advice += ". In the server's own home, first give `atoll node` the page's local URL (docs/host.md)"
            if any("x509" in reason for reason in reasons):
                advice = ". Its certificate is not trusted; docs/reference/node.md says how to add a private authority"
            raise NetworkError(
                f"nobody in the run could be reached within {timeout:g} s: {'; '.join(reasons)}{advice}"
            ) from None

    async def first_answers(self, peers: Collection[PeerId], timeout: float) -> dict[PeerId, str]:
        deadline = self.now() + timeout
        for item in list(self._discovery.seeds):
            if item.peer in peers:
                with suppress(TimeoutError):
                    await asyncio.wait_for(item.tried.wait(), deadline - self.now())
        return {peer: reason for peer, reason in self.unreached().items() if peer in peers}

    def switched_off(self) -> AbstractAsyncContextManager[None]:
        """Return a context in which this peer has no connections and causes no traffic. Requests raise NetworkDown."""
        return self._supervisor.switched_off()

    def seed_addresses(self) -> list[str]:
        """Return the configured multiaddresses of the bootstrap peers."""
        return [address for item in self._discovery.seeds for address in item.addresses]

    def seed_status(self) -> dict[PeerId, str]:
        """Map each bootstrap peer to ``"reached"``, or to its addresses and the reason why they failed."""
        return {item.peer: "reached" for item in self._discovery.seeds} | self.unreached()

    def unreached(self) -> dict[PeerId, str]:
        return {
            item.peer: item.reason or f"{', '.join(item.addresses)}: no answer yet"
            for item in self._discovery.seeds
            if item.reason is not None
        }

    async def diagnose(
        self, peer: PeerId, addresses: list[str] | None = None, *, timeout: float = PROBE_TIMEOUT
    ) -> Diagnosis:
        """Find out why ``peer`` cannot be reached, with a cause and a remedy for each of its addresses.

        The probes use their own TCP connections, so they neither disturb streams nor depend on libp2p's dial backoff.

        Args:
            peer: The peer to examine.
            addresses: The multiaddresses to probe, of which at most 16 are used. The default is those from
                :meth:`learn` and, for a bootstrap peer, those that were configured.
            timeout: Seconds allowed for each step at an address: the DNS lookup, the connection and the handshake.
                Eight addresses are probed at a time.
        """
        if addresses is None:
            configured = [address for item in self._discovery.seeds if item.peer == peer for address in item.addresses]
            addresses = [*self._book.addresses(peer), *configured]
        reports = await self._discovery.examine(peer, _usable(peer, list(dict.fromkeys(addresses))), timeout)
        is_connected = False
        with suppress(TransportError):  # our own daemon is restarting
            is_connected = peer in await self._supervisor.current().peers()
        return Diagnosis(peer, is_connected, reports)

    @property
    def joined(self) -> bool:
        """Whether at least one other peer of the run is currently known."""
        return self._dht.joined.is_set()

    def neighbours(self) -> list[PeerId]:
        return self._dht.neighbours()

    @property
    def daemon_pid(self) -> int | None:
        """The process id of the p2p daemon, or None while it restarts."""
        return None if self._supervisor.daemon is None else self._supervisor.daemon.pid

    # Streams

    def _protocol(self, protocol: str) -> str:
        return f"/atoll/{STREAMS}/{self._run}/{protocol}"

    def _stream(self, pipe: Pipe, peer: PeerId) -> FrameStream:
        is_local = peer in self.local_peers
        stream = FrameStream(
            pipe,
            peer,
            clock=self.now,
            on_moved=(lambda sent, received: None) if is_local else self._moved,
            on_closed=self._finishing,
            windows=self._windows,
            limiters=(None, None) if is_local else self.limiters,
        )
        self._streams[stream] = None
        return stream

    def _moved(self, sent: int, received: int) -> None:
        self.bytes_sent += sent
        self.bytes_received += received

    def _finishing(self, stream: FrameStream, task: asyncio.Task[None]) -> None:
        self._streams[stream] = task
        task.add_done_callback(lambda _: self._streams.pop(stream, None))

    async def _arrived(self, name: str, peer: PeerId, pipe: Pipe, where: bytes) -> None:
        if self._relay.carries(where) or self._forwarder.carries(where):
            where = _CARRIED
        handler = self._handlers.get(name) if self._closing is None else None
        if isinstance(handler, PipeHandler):
            seen = tcp_endpoint(where)
            serving = self._spawn(handler.handle(peer, pipe, Endpoint(*seen) if seen else None), name)
            serving.add_done_callback(lambda _: pipe.close())
            return
        if handler is None or not self._quota.take(peer):
            log.debug("rejected a stream from %s for %s", peer, name)
            pipe.close()
            return
        if any(s.peer == peer and s.where and host_of(s.where) != host_of(where) for s in self._streams):
            # The peer has a new address, and streams that we open may still use the old connection.
            self._liveness.doubt(peer, moved=True)
        stream = self._stream(pipe, peer)
        stream.where = where
        task = asyncio.create_task(self._handle(stream, name, handler))
        self._handling.add(task)
        task.add_done_callback(self._handling.discard)

    async def _handle(self, stream: FrameStream, name: str, handler: Callable[[Stream], Awaitable[None]]) -> None:
        try:
            await self.admission.handle(stream, name.removeprefix(self._protocol("")), handler, host_of(stream.where))
        except TransportError as error:
            log.info("a stream from %s for %s ended (%s): %s", stream.peer, name, error.fault.value, error)
        except Exception as error:
            asyncio.get_running_loop().call_exception_handler(
                {"message": f"defect in the handler of {name}, called by {stream.peer}", "exception": error}
            )
        finally:
            await stream.close()
            # Release the quota only once the stream has ended. Otherwise a peer that never ends its streams could
            # accumulate any number of them.
            ending = self._streams.get(stream)
            if ending is None:
                self._quota.give(stream.peer)
            else:
                ending.add_done_callback(lambda _: self._quota.give(stream.peer))

    # Background tasks and shutdown

    def _spawn(self, work: Any, name: str) -> asyncio.Task[Any]:
        task = asyncio.create_task(work, name=f"atoll transport: {name}")
        task.add_done_callback(_report)
        task.add_done_callback(self._tasks.discard)
        self._tasks.add(task)
        return task

    async def _close(self) -> None:
        """Shut down within 5 s: cancel tasks and handlers, flush the streams, then stop the daemon."""
        await self.admission.close()
        tasks = set(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks, timeout=1.0)
        for task in list(self._handling):
            task.cancel()
        if self._handling:
            await asyncio.wait(list(self._handling), timeout=1.0)
        for stream in list(self._streams):
            await stream.close()
        finishing = [task for task in self._streams.values() if task is not None]
        if finishing:
            await asyncio.wait(finishing, timeout=_CLOSE_STREAMS)
        for stream in list(self._streams):
            stream.abort()
        await self._supervisor.stop(_CLOSE_DAEMON)
        if finishing:
            await asyncio.wait(finishing, timeout=0.5)
        self._pool.close(cancel=True)
        self._writing.shutdown(wait=False, cancel_futures=True)
        self._supervisor.folder.remove()


def _report(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        task.get_loop().call_exception_handler({"message": f"defect in {task.get_name()}", "exception": error})


def _without_peer(address: str) -> str:
    return str(Multiaddr.parse(address).at(None))


def _usable(peer: PeerId, addresses: list[str]) -> list[str]:
    """Return the valid multiaddresses among the first 16, without their peer id."""
    good = []
    for address in addresses[:16]:
        try:
            good.append(_without_peer(address))
        except AddressError as error:
            log.debug("ignoring an invalid address of %s: %s", peer, error)
    return good
