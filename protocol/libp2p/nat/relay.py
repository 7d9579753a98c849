"""A peer's side of relaying: holds reservations at relays, and connects to peers that have one.

The daemon's own circuit relay stays off, because a daemon that can use it also relays for anyone. Instead, the daemon
dials a port on loopback, and this module carries that TCP connection through a relay to the other daemon's listener.
The two daemons run their usual TLS handshake inside, so the relay can neither read the traffic nor speak for a peer.
docs/spec/relay.md specifies the protocol, and ``atoll.bootstrap.peer.duties.relay`` implements the relay.
"""

import asyncio
import logging
import math
import socket
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from atoll.protocol.base.errors import AtollError, PeerUnreachable, TransportError
from atoll.protocol.base.retry import RetryDelay
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.connection import is_circuit
from atoll.protocol.wire.transport import PeerId

from ..daemon.p2pd import Daemon, multiaddr_bytes
from ..daemon.supervisor import Supervisor
from ..peers.address_book import Acquaintances
from ..peers.discovery import BootstrapPeer
from ..streams.pipes import Pipe
from . import hole_punch
from .circuits import (
    PATIENCE,
    Accept,
    Connect,
    Connected,
    Incoming,
    Refused,
    Reserve,
    Reserved,
    read_message,
    read_some,
    splice,
    write_message,
)

log = logging.getLogger(__name__)

MAX_RELAYS = 2
"""The most relays that a peer announces, and the most that are tried for another peer."""
MAX_INCOMING = 512
"""The most connections that other peers may hold to this one through relays or punched holes."""
IDLE = 120.0
"""Seconds without a stream after which the dialling peer closes a circuit."""
_DIRECT_FIRST = 0.3, 0.8
"""Seconds for a direct dial before a relay is asked. The peer with the larger id waits longer, so that two peers that
dial each other at the same time make only one connection."""
_PUNCH_FOR = 2.0
"""Seconds for a direct connection after the relay has introduced the peers."""
_UNHURRIED = 6.0
"""If the caller's timeout is below this many seconds, the waits above shrink in proportion."""
_DIRECT_ADDRESSES = 4
"""The most addresses that are dialled first. libp2p dials eight at a time, and the circuit must not queue."""
_RETRY = 1.0, 60.0
"""Initial and maximum seconds between requests for a reservation."""
_STILL_ANNOUNCED = 60.0
"""Seconds for which a lost reservation stays in the peer's record, so that a relay can restart unnoticed."""
_POLL = 0.05


class RelayClient:
    """Makes this peer reachable through relays, and reaches other peers through theirs.

    Run :meth:`keep` as a task for each bootstrap peer that may relay for this peer.

    Args:
        supervisor: Provides the p2p daemon.
        book: The direct addresses of other peers.
        protocol: The full name of the relay protocol in this run.
        clock: Returns monotonic time in seconds.
        spawn: Starts a named task that is cancelled when the transport closes.
        has_streams: Tells whether any stream with a peer is open.
    """

    def __init__(
        self,
        supervisor: Supervisor,
        book: Acquaintances,
        protocol: str,
        *,
        clock: Callable[[], float],
        spawn: Callable[[Coroutine[Any, Any, Any], str], asyncio.Task[Any]],
        has_streams: Callable[[PeerId], bool],
    ) -> None:
        self.is_needed = True
        """Whether to announce the reservations. It is False once other peers have reached this one directly."""
        self.is_refused = False
        """Whether the last request for a reservation was refused because the relay is full."""
        self._needed_circuit: deque[bool] = deque(maxlen=32)
        """For each recent connection that we made to a peer behind NAT, whether it needed a circuit."""
        self._supervisor = supervisor
        self._book = book
        self._protocol = protocol
        self._clock = clock
        self._spawn = spawn
        self._has_streams = has_streams
        self._routes = Acquaintances()
        """The circuit addresses of other peers."""
        self._reserved: dict[str, float] = {}
        """Maps each of our circuit addresses to the time until which it is announced."""
        self._dialling: dict[PeerId, asyncio.Task[AtollError | None]] = {}
        self._answering: Counter[PeerId] = Counter()
        """The peers that have asked us for a circuit, while it is open or being opened."""
        self._local_ends: dict[bytes, None] = {}
        """The binary multiaddresses from which our daemon sees the connections that we carry."""
        self._heard: dict[PeerId, float] = {}
        self._used: dict[PeerId, float] = {}
        """When a stream was last opened or seen, for each peer to which we have dialled a circuit."""

    def addresses(self) -> list[str]:
        """Return the circuit addresses to announce."""
        now = self._clock()
        held = [address for address, until in self._reserved.items() if self.is_needed and until > now]
        return sorted(held, key=lambda address: -self._reserved[address])[:MAX_RELAYS]

    def learn(self, peer: PeerId, addresses: list[str]) -> list[str]:
        """Remember the circuit addresses among a peer's valid multiaddresses, and return those for the daemon."""
        if self._supervisor.options.is_relay_enabled:
            return addresses
        circuits = [address for address in addresses if is_circuit(address)]
        if circuits or self._routes.addresses(peer):
            self._routes.heard(peer, circuits[:MAX_RELAYS], self._clock())
        return [address for address in addresses if not is_circuit(address)]

    def relayed_share(self) -> float | None:
        """See :meth:`atoll.protocol.wire.transport.Transport.relayed_share`."""
        if not (self._needed_circuit and self.is_needed):
            return None
        return sum(self._needed_circuit) / len(self._needed_circuit)

    def carries(self, where: bytes) -> bool:
        """Return whether a connection from the binary multiaddress ``where`` really comes from another machine."""
        return where in self._local_ends

    def heard(self, relay: PeerId) -> float:
        """Return the time at which an open circuit through ``relay`` last delivered data."""
        return self._heard.get(relay, -math.inf)

    # Dialling

    async def dial(self, daemon: Daemon, peer: PeerId, timeout: float) -> None:
        """Connect to ``peer`` if necessary: directly, or else through a punched hole, or else through a relay.

        Raises:
            TransportError: No way worked.
            AddressError: The daemon cannot read one of the peer's addresses.
        """
        if peer in self._used:
            self._used[peer] = self._clock()
        routes = [Multiaddr.parse(address) for address in self._routes.addresses(peer)]
        routes = [route for route in routes if route.relay != self._supervisor.peer_id]
        if not routes:
            if addresses := self._book.addresses(peer):
                await self._supervisor.dial(daemon, peer, addresses, timeout)
        elif peer not in await daemon.peers():
            # The attempt outlives an impatient caller, so that the next one finds a connection.
            if peer not in self._dialling:
                self._dialling[peer] = self._spawn(self._attempt(daemon, peer, routes, timeout), f"dial {peer}")
            if (error := await asyncio.shield(self._dialling[peer])) is not None:
                raise error

    async def _attempt(
        self, daemon: Daemon, peer: PeerId, routes: list[Multiaddr], timeout: float
    ) -> AtollError | None:
        try:
            await self._reach(daemon, peer, routes, min(timeout / _UNHURRIED, 1.0))
            if peer in self._used or peer not in self._answering:  # Otherwise the peer's own call has connected us.
                self._needed_circuit.append(peer in self._used)
        except AtollError as error:
            return error
        finally:
            del self._dialling[peer]
        return None

    async def _reach(self, daemon: Daemon, peer: PeerId, routes: list[Multiaddr], pace: float) -> None:
        direct = self._book.addresses(peer)
        if direct:
            self._try(partial(self._supervisor.dial, daemon), peer, direct[:_DIRECT_ADDRESSES])
        if await self._connects(daemon, peer, pace * _DIRECT_FIRST[self._supervisor.peer_id > peer]):
            return None
        if peer in self._answering and await self._connects(daemon, peer, pace * (_PUNCH_FOR + 1)):
            return None
        connected, reasons = await daemon.peers(), []
        for route in sorted(routes, key=lambda route: route.relay not in connected):
            try:
                await self._through(daemon, peer, route, pace)
                return None
            except (AtollError, OSError) as error:  # TimeoutError is an OSError.
                reasons.append(f"through the relay {route.relay}: {str(error) or 'no answer in time'}")
        with suppress(PeerUnreachable):
            if direct:
                return await daemon.connect(peer, direct, _PUNCH_FOR)
        raise PeerUnreachable(f"{peer} cannot be reached directly, nor {'; nor '.join(reasons)}")

    async def _through(self, daemon: Daemon, peer: PeerId, route: Multiaddr, pace: float) -> None:
        """Let a relay introduce us to ``peer``, and use its circuit unless that yields a direct connection."""
        relay = PeerId(route.relay or "")
        await daemon.connect(relay, [str(replace(route, relay=None))], PATIENCE / 2)
        circuit = await daemon.open(relay, self._protocol, PATIENCE)
        try:
            async with asyncio.timeout(PATIENCE):
                await write_message(circuit, Connect(peer))
                answer = await read_message(circuit, Connected | Refused, relay)
            if isinstance(answer, Refused):
                raise PeerUnreachable(f"it refuses the circuit ({answer.reason})")
            if answer.seen is not None and hole_punch.is_remote(answer.seen):
                self._try(daemon.connect, peer, [answer.seen.multiaddr])
                if await self._connects(daemon, peer, pace * _PUNCH_FOR):
                    log.info("connected to %s directly, after an introduction by the relay %s", peer, relay)
                    circuit.close()
                    return
            with socket.create_server(("127.0.0.1", 0), backlog=1) as door:
                door.setblocking(False)
                dialled = asyncio.Event()
                carrying = self._spawn(self._carry_outgoing(door, dialled, circuit, peer, relay), f"circuit to {peer}")
                try:
                    await daemon.connect(peer, [_multiaddr_of(door)], PATIENCE)
                finally:
                    if not dialled.is_set():  # The daemon found another way, or none.
                        carrying.cancel()
                        circuit.close()
                        await asyncio.wait([carrying])
        except BaseException:
            circuit.close()
            raise

    async def _carry_outgoing(
        self, door: socket.socket, dialled: asyncio.Event, circuit: Pipe, peer: PeerId, relay: PeerId
    ) -> None:
        """Set ``dialled`` when our daemon dials ``door``, and carry its connection until it ends or is idle."""
        with closing(circuit), self._local_end(door):
            sock, _ = await asyncio.get_running_loop().sock_accept(door)
            dialled.set()
            log.info("connecting to %s through the relay %s", peer, relay)
            self._used[peer] = self._clock()
            watching = self._spawn(self._close_when_idle(circuit, peer), f"watch the circuit to {peer}")
            try:
                await self._splice(sock, circuit, relay)
            finally:
                watching.cancel()
                self._used.pop(peer, None)

    async def _close_when_idle(self, circuit: Pipe, peer: PeerId) -> None:
        while self._clock() - self._used.setdefault(peer, self._clock()) < IDLE:
            await asyncio.sleep(IDLE / 8)
            if self._has_streams(peer):
                self._used[peer] = self._clock()
        circuit.close()

    def _try(self, dial: Callable[..., Awaitable[None]], peer: PeerId, addresses: list[str]) -> None:
        """Call ``dial`` with a peer, its addresses and a timeout in the background, and ignore a failure."""

        async def quietly() -> None:
            with suppress(AtollError):
                await dial(peer, addresses, _PUNCH_FOR)

        self._spawn(quietly(), f"dial {peer} directly")

    async def _connects(self, daemon: Daemon, peer: PeerId, seconds: float) -> bool:
        """Return whether a connection with ``peer`` exists within ``seconds``, whichever side opens it."""
        deadline = self._clock() + seconds
        while peer not in await daemon.peers():
            if self._clock() >= deadline:
                return False
            await asyncio.sleep(_POLL)
        return True

    # Being dialled

    async def keep(self, item: BootstrapPeer) -> None:
        """Hold a reservation at one bootstrap peer whenever it offers one. Runs until cancelled."""
        if not hole_punch.tcp_listeners(self._supervisor.options.listen):
            return
        address = str(replace(Multiaddr.parse(item.addresses[0]), relay=item.peer))
        delay = RetryDelay(*_RETRY)
        while True:
            try:
                if item.reason is not None or item.peer not in await self._supervisor.current().peers():
                    delay.reset()
                    await asyncio.sleep(_RETRY[0] / 4)
                    continue
                await self._hold(item.peer, address)
            except (TransportError, TimeoutError) as error:
                log.debug("no reservation at %s: %s", item.peer, error)
            except asyncio.CancelledError:
                self._reserved.pop(address, None)
                raise
            if self._reserved.get(address) == math.inf:
                self._reserved[address] = self._clock() + _STILL_ANNOUNCED
                delay.reset()
                item.wake.set()
            await asyncio.sleep(delay.next())

    async def _hold(self, relay: PeerId, address: str) -> None:
        """Ask for a reservation, and answer its circuits until it ends."""
        daemon = self._supervisor.current()
        with closing(await daemon.open(relay, self._protocol, PATIENCE)) as pipe:
            async with asyncio.timeout(PATIENCE):
                await write_message(pipe, Reserve())
                message = await read_message(pipe, Reserved | Refused, relay)
            self.is_refused = isinstance(message, Refused) and message.reason == "full"
            if isinstance(message, Reserved):
                log.info("other peers can connect through the relay %s", relay)
                self._reserved[address] = math.inf
                while isinstance(message := await read_message(pipe, Incoming | Refused, relay), Incoming):
                    if self._answering.total() < MAX_INCOMING:
                        self._answering[PeerId(message.peer)] += 1
                        self._spawn(self._answer(daemon, relay, message), f"circuit from {message.peer}")
            log.info("the relay %s refuses a reservation (%s)", relay, message.reason)
            self._reserved.pop(address, None)

    async def _answer(self, daemon: Daemon, relay: PeerId, incoming: Incoming) -> None:
        """Try to meet the caller directly, and accept its circuit in case that fails."""
        peer = PeerId(incoming.peer)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._meet(daemon, peer, incoming))
                with suppress(TransportError, OSError), closing(await self._accept(daemon, relay, incoming)) as circuit:
                    async with asyncio.timeout(PATIENCE):
                        greeting = await read_some(circuit, memoryview(bytearray(256)))
                    await self._carry_incoming(circuit, bytes(greeting), relay)
        finally:
            self._answering -= Counter([peer])

    async def _accept(self, daemon: Daemon, relay: PeerId, incoming: Incoming) -> Pipe:
        circuit = await daemon.open(relay, self._protocol, PATIENCE)
        try:
            await write_message(circuit, Accept(incoming.token))
        except BaseException:
            circuit.close()
            raise
        return circuit

    async def _meet(self, daemon: Daemon, peer: PeerId, incoming: Incoming) -> None:
        """Dial a caller that needs no relay itself, and punch a hole towards any other."""
        if incoming.seen is None or not hole_punch.is_remote(incoming.seen):
            return
        addresses = [] if self._routes.addresses(peer) else self._book.addresses(peer)[:_DIRECT_ADDRESSES]
        sock = None if addresses else hole_punch.start_connecting(incoming.seen, self._supervisor.options.listen)
        with suppress(AtollError, OSError, ValueError):  # The relay may name an invalid peer id.
            if sock is not None:
                with closing(Pipe(sock)) as pipe:
                    if (greeting := await hole_punch.dialler_greeting(pipe)) is not None:
                        await self._carry_incoming(pipe, greeting, None)
                        return
            await daemon.connect(peer, addresses or [incoming.seen.multiaddr], _PUNCH_FOR)

    async def _carry_incoming(self, remote: Pipe, greeting: bytes, relay: PeerId | None) -> None:
        """Connect ``remote``, on which ``greeting`` has already arrived, to our daemon's listener."""
        own = hole_punch.tcp_listeners(self._supervisor.options.listen)[0]
        host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(own.name, own.name)
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_INET6 if own.host == "ip6" else socket.AF_INET) as sock:
            sock.setblocking(False)
            await loop.sock_connect(sock, (host, own.port))
            with self._local_end(sock):
                await loop.sock_sendall(sock, greeting)
                await self._splice(sock, remote, relay)

    # Both sides

    async def _splice(self, sock: socket.socket, remote: Pipe, relay: PeerId | None) -> None:
        """Copy between a TCP connection with our daemon and ``remote``, which leads through ``relay`` if given."""

        def on_data(source: Pipe, count: int) -> None:
            if source is remote and relay is not None:
                self._heard[relay] = self._clock()

        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            await splice(Pipe(sock), remote, on_data=on_data)
        finally:
            if relay is not None:
                self._heard.pop(relay, None)

    @contextmanager
    def _local_end(self, sock: socket.socket) -> Iterator[None]:
        where = multiaddr_bytes(_multiaddr_of(sock))
        self._local_ends[where] = None
        try:
            yield
        finally:
            self._local_ends.pop(where, None)


def _multiaddr_of(sock: socket.socket) -> str:
    host, port = sock.getsockname()[:2]
    return f"/ip{6 if sock.family == socket.AF_INET6 else 4}/{host}/tcp/{port}"
