"""The transport over libp2p: streams through a p2p daemon of our own, records in hivemind's DHT.

Importing this module imports hivemind and torch (2 to 3 s): import it where it is used.

What is promised: the daemon may die at any moment and comes back within a second with the same identity and port;
streams in flight raise :class:`StreamClosed`, handlers and the DHT go on. Seeds are dialled for ever, so a swarm
that loses all of them goes on, and merges again when one returns; and peers that were known once are greeted now and
then, so that halves of a swarm that lost each other merge without a seed. Opening a stream to a peer whose process
stands still may succeed (its daemon answers for it): only what is received proves life.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import random
import secrets
import socket
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from atoll.protocol.base.errors import (
    AddressError,
    AtollError,
    NetworkDown,
    NetworkError,
    PeerUnreachable,
    ResourceError,
    StreamClosed,
    TransportError,
)
from atoll.protocol.base.process_limits import allow_descriptors
from atoll.protocol.base.shutdown import aside
from atoll.protocol.libp2p.dht.node import HivemindDht
from atoll.protocol.libp2p.dht.storage import Gate, Validate
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.identity import load_or_create_identity
from atoll.protocol.wire.peer_records import BUCKETS, dht_key
from atoll.protocol.wire.stream_quota import StreamQuota
from atoll.protocol.wire.transport import P, PeerId, R, Standing, Stream, Transport

from .address_book import Acquaintances
from .frames import FrameStream
from .hivemind_import import P2P
from .hivemind_import import Multiaddr as HivemindMultiaddr
from .interfaces import best_first, default_gateways, inner_networks, is_own
from .p2pd import NOT_YET, Daemon, DaemonOptions, PrivateFolder, Silence, host_of
from .pipes import Pipe
from .ports import reserve
from .reachability import PROTOCOL as DIAL_BACK
from .reachability import DialBack
from .run_handshake import NO_PART, NOT_SERVED, STREAMS, WHICH, ask_which, which_handler
from .segments import Windows

log = logging.getLogger(__name__)

DEFAULT_LISTEN = ("/ip4/127.0.0.1/tcp/0",)
JOIN_TIMEOUT = 30.0
"""Seconds that :meth:`HivemindTransport.create` waits for a seed when one is required."""

_SEED_EVERY = 10.0
"""Seconds between two greetings of a seed that answers."""
_SEED_RETRY = (0.5, 10.0)
"""Seconds until the next try at one that does not: at first, at most."""
_ASK_EVERY = 5.0
"""Seconds between an answer of the daemon and the next question, for its addresses and whether it answers at all."""
_ASK_TIMEOUT = 5.0
"""Seconds for one answer."""
_EXPLORE_AT = (1.0, 5.0, 15.0)
_EXPLORE_EVERY = 60.0
_MISSED_EVERY = 30.0
"""Seconds between two greetings of peers that were known once and have not been heard of lately …"""
_MISSED_AT_ONCE = 4
"""… and how many of them are greeted each time."""
_FRIENDS = 8
"""Peers that are greeted when nobody is known any more, or all connections are gone."""
_GREET_TIMEOUT = 20.0
"""Seconds for one greeting of such a peer, at all of its addresses."""
_RESTART_DELAYS = (0.0, 0.5, 1.0, 2.0, 5.0, 10.0)
_DIAL_TIMEOUT = 8.0
_TRIED_AT_ONCE = 8
"""Addresses of one peer to which a connection is tried at one time."""
_GIVE_WAY = 0.3
"""Seconds for which one of two peers leaves it to the other to dial; more than a packet takes between any two."""
_CLOSE_STREAMS = 1.5
_CLOSE_DAEMON = 1.5
_WHICH_TIMEOUT = 3.0
_PING = "/ipfs/ping/1.0.0"
"""libp2p's own: 32 bytes come back …"""
_PONG_TIMEOUT = 5.0
"""… within so many seconds, or the connection is dead …"""
_PONG_TIMEOUT_MOVED = 2.0
"""… and where the peer comes from another address already: what it begins there ends with the old connection."""

_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


@dataclass
class _Seed:
    peer: PeerId
    addresses: list[str]
    """Without the ``/p2p/`` part."""
    reason: str | None = ""
    """Why it was not reached; None when it was."""
    wake: asyncio.Event = field(default_factory=asyncio.Event)


class HivemindTransport(Transport):
    """One peer on libp2p. Made by :meth:`create`; several may live in one process."""

    bytes_sent: int
    """Stream payload bytes over all streams so far."""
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
    ) -> None:
        """Use :meth:`create`, which starts what is only described here."""
        self.peer_id = peer_id
        self.random = random.Random(seed)
        self.bytes_sent = self.bytes_received = 0
        self._identity_path = identity_path
        self._folder = folder
        self._run = run_id.hex()[:16]
        self._listen = list(DEFAULT_LISTEN if listen is None else listen)
        self._announce = tuple(_without_peer(address) for address in announce or ())
        self._relays = tuple(str(Multiaddr.parse(address)) for address in relays or ())
        self._relay_service = relay_service
        self._client = client_mode
        self._seeds = _parse_seeds(seeds, self.peer_id)
        self._jitter = random.Random()
        self._pool = ThreadPoolExecutor(max_workers=max(1, threads), thread_name_prefix="atoll-offload")
        self._writing = ThreadPoolExecutor(max_workers=1, thread_name_prefix="atoll-writing")
        self._dial_back = DialBack(self.now, near=self._says_nothing)
        self._handlers: dict[str, Callable[[Stream], Awaitable[None]]] = {
            WHICH: which_handler(self._run),
            self._protocol(DIAL_BACK): self._answer_dial_back,
        }
        self._handling: set[asyncio.Task[None]] = set()
        self._quota = StreamQuota()
        self._windows = Windows()
        self._streams: dict[FrameStream, asyncio.Task[None] | None] = {}
        self._doubted: set[PeerId] = set()
        self._book = Acquaintances()
        self._up = asyncio.Event()
        self._daemon: Daemon | None = None
        self._silence = Silence()
        self._p2p: Any = None
        self._addresses: list[str] = []
        self._outside: tuple[str, ...] = ()
        self._tasks: set[asyncio.Task[None]] = set()
        self._closing: asyncio.Task[None] | None = None
        if keys is None:
            keys = [dht_key(run_id, bucket) for bucket in range(BUCKETS)]
        self._corrected = 0.0
        self.dht = self._dht = HivemindDht(
            run_id, self.peer_id, keys=keys, validator=validator, client=client_mode,
            seeds=[item.peer for item in self._seeds],
        )  # fmt: skip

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
    ) -> HivemindTransport:
        """Start the daemon, listen, and begin to look for the run.

        identity_path: file of the libp2p Ed25519 key; made when there is none.
        run_id: 32 bytes; peers of other runs are neither heard nor found.
        listen: multiaddresses to listen on, port 0 for any; ``/ip4/127.0.0.1/tcp/0`` when None.
        announce: multiaddresses to give to others instead of those found out.
        seeds: multiaddresses with ``/p2p/`` of well-known peers of the run; dialled and greeted for ever.
        validator: decides which DHT entries are kept: a :class:`~atoll.protocol.wire.peer_records.RecordGate`, or a
        function of
            (SHA-1 of the key, peer, value, expiry in unix seconds).
        client_mode: this peer cannot be reached from outside: it asks the DHT but holds no part of it.
        seed: of :attr:`random`.
        threads: size of the pool of :meth:`offload`.
        require_seed: wait until a seed has answered, see :meth:`wait_joined`.
        keys: the DHT keys of the run; those of its peer records when None.
        relays: relays to be reachable through, for a peer behind NAT. relay_service: be one.
        known: multiaddresses with ``/p2p/`` of peers met at an earlier time; greeted now and then, a few at a time.

        Raises:
            AddressError: an address is malformed.
            NetworkError: no seed answered although one is required.
            StateError: the identity file cannot be used.
            ResourceError: a port is taken, or the daemon cannot be started.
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
            )
        except BaseException:
            folder.remove()
            raise
        try:
            for peer, addresses in _by_peer(known).items():
                if peer != self.peer_id:
                    self._book.of_old(peer, addresses)
            await self._start()
            if self._daemon_now().peer_id != self.peer_id:
                raise ResourceError(
                    f"the p2p daemon runs as {self._daemon_now().peer_id}, but {identity_path} is {self.peer_id}; "
                    "is the file being changed by somebody?"
                )
            self._spawn(self._supervise(), "supervise")
            self._spawn(self._look_after(), "look after")
            self._spawn(self._explore(), "explore")
            self._spawn(self._look_for_missed(), "look for missed")
            for item in self._seeds:
                self._spawn(self._keep(item), f"seed {item.peer}")
            if require_seed:
                await self.wait_joined(JOIN_TIMEOUT)
        except BaseException:
            await self.close()
            raise
        return self

    # The interface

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
        name = self._protocol(protocol)
        try:
            async with asyncio.timeout(timeout):
                await self._up.wait()
                daemon = self._daemon_now()
                addresses = self._book.addresses(peer)
                if addresses:
                    await self._dial(daemon, peer, addresses, timeout)
                if not self._speaks(peer):
                    self._doubt(peer)
                return self._stream(await daemon.open(peer, name, timeout), peer)
        except TimeoutError:
            if not self._up.is_set():
                raise NetworkDown(f"the own p2p daemon has not been back within {timeout:g} s") from None
            self._check_daemon()
            raise PeerUnreachable(f"{peer}: no answer within {timeout:g} s for {protocol!r}") from None
        except PeerUnreachable:
            self._check_daemon()
            raise
        except NetworkDown:
            raise
        except StreamClosed as error:
            # The daemon's socket, not the peer's stream: it has just died.
            raise NetworkDown(f"the own p2p daemon is gone: {error}") from None
        except (TransportError, AddressError, ValueError) as error:
            raise PeerUnreachable(f"{peer}: {error}") from None

    def _check_daemon(self) -> None:
        """Raises NetworkDown while the own daemon answers nothing: no peer is to blame then."""
        if self._silence.questions:
            raise NetworkDown("the own p2p daemon does not answer")

    async def _dial(self, daemon: Daemon, peer: PeerId, addresses: list[str], timeout: float) -> None:
        """Have a connection to ``peer``; of two that dial each other, the one with the larger id gives way.

        libp2p dials from the port it listens on, so that two SYNs that cross make one connection of which either side
        takes itself for the client. Both handshakes fail then, and both daemons try no more for 5 s, to fail again in
        the same way: members of a roster, who all begin at once, would never meet. Raises PeerUnreachable.
        """
        if self.peer_id > peer and not self._client and not all(_is_near(address) for address in addresses):
            for _ in range(10):
                if peer in await daemon.peers():
                    break
                await asyncio.sleep(_GIVE_WAY / 10)
        await daemon.connect(peer, addresses, timeout)

    async def _try_ports(self, addresses: list[str]) -> str | None:
        """As :func:`_try_ports`, for another peer than this one."""
        return await _try_ports(addresses, [Multiaddr.parse(address, listen=True) for address in self._listen])

    async def serve(self, protocol: str, handler: Callable[[Stream], Awaitable[None]]) -> None:
        name = self._protocol(protocol)
        self._handlers[name] = handler
        if self._up.is_set():
            try:
                await self._daemon_now().register(name)
            except TransportError:
                pass  # the daemon has just died: the next one is told

    def guard(self, standing: Callable[[PeerId], Standing]) -> None:
        self._quota.standing = standing

    async def offload(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._pool, functools.partial(function, *args, **kwargs))

    async def offload_writing(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._writing, functools.partial(function, *args, **kwargs))

    def use_threads(self, count: int) -> None:
        """Another size of the pool of :meth:`offload`; what is being done there is finished."""
        before, self._pool = self._pool, ThreadPoolExecutor(max(1, count), thread_name_prefix="atoll-offload")
        before.shutdown(wait=False)

    def addresses(self) -> list[str]:
        return list(self._addresses)

    def learn(self, peer: PeerId, addresses: list[str]) -> None:
        good = _usable(peer, addresses)
        if good and peer != self.peer_id:
            self._book.heard(peer, good, self.now())

    async def close(self) -> None:
        if self._closing is None:
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    # More than the interface

    def bound(self) -> list[str]:
        """The multiaddresses that it listens on, each with the port that it has got, whatever it announces."""
        return list(self._listen)

    def listening(self) -> list[tuple[int, int]]:
        """Version of the Internet protocol and TCP port of each address that others can dial, if the way is free."""
        parsed = [Multiaddr.parse(address, listen=True) for address in self._listen if not _is_near(address)]
        return [(4 if found.host == "ip4" else 6, found.port) for found in parsed if found.transport == ("tcp",)]

    async def serve_dht(self, serve: bool) -> None:
        """From now on hold a part of the DHT, or be a client of it: what ``client_mode`` has said at the start."""
        self._client = not serve
        await self._dht.serve_others(serve)

    def reached_at(self, outside: tuple[str, ...]) -> None:
        """Others get through to it at these multiaddresses, too: of a router that forwards the port, as a rule. libp2p
        believes that only from four who see it from different IP addresses."""
        self._outside = outside
        if self._daemon is not None:
            self._note_addresses(self._daemon.addresses)

    async def _answer_dial_back(self, stream: Stream) -> None:
        await self._dial_back.answer(stream, host_of(stream.where) if isinstance(stream, FrameStream) else "")

    def _says_nothing(self, host: str) -> bool:
        """Whether to dial an IP address says nothing of who asked from there: it is this machine's own, or its default
        gateway's, as everybody's is behind a proxy (Docker's, say). A peer on loopback alone has its like there."""
        if all(_is_near(address) for address in self._listen):
            return False
        return is_own(host) or host in default_gateways()

    async def wait_joined(self, timeout: float) -> None:
        """Wait until another peer of the run is known. At once when there are no seeds.

        Raises NetworkError after ``timeout`` seconds, saying for every seed what stood in the way.
        """
        if not self._seeds:
            return
        try:
            async with asyncio.timeout(timeout):
                await self._dht.joined.wait()
        except TimeoutError:
            reasons = list(self.seed_status().values())
            # Where somebody else answers, the reason itself says what to do.
            known = all(" answers: " in reason for reason in reasons)
            check = "that the address is the newest one, that the peer there runs, and that no firewall is in between"
            advice = "" if known else f". Check {check}"
            raise NetworkError(
                f"no peer of the run could be reached within {timeout:g} s: {'; '.join(reasons)}{advice}"
            ) from None

    def seed_status(self) -> dict[PeerId, str]:
        """For every seed: ``"reached"``, or its addresses and why not."""
        return {item.peer: "reached" for item in self._seeds} | self.unreached()

    def unreached(self) -> dict[PeerId, str]:
        """For every seed that has not answered: its addresses, and why not."""
        return {
            item.peer: item.reason or f"{', '.join(item.addresses)}: no answer yet"
            for item in self._seeds
            if item.reason is not None
        }

    @property
    def joined(self) -> bool:
        """Whether another peer of the run is known now."""
        return self._dht.joined.is_set()

    def neighbours(self) -> list[PeerId]:
        """Peers of the run that the DHT node knows now."""
        return self._dht.neighbours()

    @property
    def daemon_pid(self) -> int | None:
        """Process id of the p2p daemon; None while it restarts."""
        return None if self._daemon is None else self._daemon.pid

    # The daemon

    def _daemon_now(self) -> Daemon:
        if self._daemon is None:
            raise NetworkDown("the own p2p daemon is restarting")
        return self._daemon

    async def _start(self) -> None:
        """Start a daemon, and attach all that goes through it. Raises AtollError, leaving nothing behind."""
        if not self._folder.intact():
            self._folder.remove()
            self._folder = PrivateFolder()
        with reserve(self._listen) as reserved:
            options = DaemonOptions(
                identity=self._identity_path,
                listen=tuple(reserved.addresses),
                announce=self._announce,
                client=self._client,
                relays=self._relays,
                relay_service=self._relay_service,
            )
            daemon = await Daemon.start(options, self._folder)
            self._listen = reserved.addresses  # the next daemon gets the same ports
        p2p: Any = None
        told: set[str] = set()
        death = asyncio.get_running_loop().create_task(daemon.wait())
        try:
            async with asyncio.timeout(15) as patience:
                death.add_done_callback(functools.partial(_give_up, patience))
                await daemon.listen(self._arrived)
                await self._register(daemon, told)
                kind: Any = type("FolderP2P", (P2P,), {"_UNIX_SOCKET_PREFIX": f"/unix{self._folder.path}/"})
                p2p = await kind.replicate(HivemindMultiaddr(f"/unix{daemon.control}"))
                await self._dht.attach(p2p)
                await self._register(daemon, told)  # what came meanwhile
        except (TimeoutError, OSError, TransportError, asyncio.IncompleteReadError) as error:
            await self._drop(daemon, p2p)
            raise ResourceError(
                f"the p2p daemon stopped answering while starting ({error!r}); it said: {daemon.last_words()}"
            ) from None
        except BaseException:
            await self._drop(daemon, p2p)
            raise
        finally:
            death.cancel()
        control = p2p._client.control
        for task in (control._read_task, control._write_task):
            task.add_done_callback(functools.partial(self._rpc_ended, daemon))
        self._daemon, self._p2p = daemon, p2p
        self._silence.over()
        self._note_addresses(daemon.addresses)
        self._up.set()
        for item in self._seeds:
            item.wake.set()

    async def _register(self, daemon: Daemon, told: set[str]) -> None:
        """Tell a daemon of all protocols served here that it has not been told of. More may come while it is."""
        while left := self._handlers.keys() - told:
            name = min(left)
            await daemon.register(name)
            told.add(name)

    def _rpc_ended(self, daemon: Daemon, task: asyncio.Task[None]) -> None:
        """hivemind's connection to the daemon is gone: with the daemon, as a rule."""
        error = None if task.cancelled() else task.exception()
        if not task.cancelled() and self._daemon is daemon:
            log.debug("the connection to the p2p daemon ended: %r", error)
            daemon.kill()  # and all begins anew, see _supervise

    async def _drop(self, daemon: Daemon | None, p2p: Any, grace: float = 0.0) -> None:
        """Let go of a daemon, alive or dead, without asking hivemind, which would wait for answers."""
        self._dht.detach()
        if p2p is not None:
            p2p._terminate()
        if daemon is not None:
            await daemon.stop(grace)

    async def _supervise(self) -> None:
        while True:
            daemon, p2p = self._daemon_now(), self._p2p
            status = await daemon.wait()
            log.warning("the p2p daemon ended with status %d and is started again; it said: %s",
                        status, daemon.last_words())  # fmt: skip
            self._up.clear()
            self._daemon = self._p2p = None
            await self._drop(daemon, p2p)
            tries = 0
            while self._daemon is None:
                await asyncio.sleep(_RESTART_DELAYS[min(tries, len(_RESTART_DELAYS) - 1)])
                tries += 1
                try:
                    await self._start()
                except Exception as error:  # no descriptors are left, for one; without a daemon this peer is nobody
                    log.warning(
                        "the p2p daemon cannot be started again, the next try follows: %s", str(error) or repr(error)
                    )
            # Not awaited: the next daemon may die while they are greeted, and its death must be seen.
            self._spawn(self._call_friends(), "call friends")

    async def _look_after(self) -> None:
        """Note changed addresses; end a daemon that hangs (:class:`Silence`), and all begins anew as when it dies."""
        while True:
            await self._up.wait()
            daemon, asked = self._daemon, self.now()
            if daemon is None:  # it died before this task ran, and the next one is on its way
                continue
            before = daemon.addresses
            try:
                await daemon.identify(_ASK_TIMEOUT)
            except TransportError:
                # Perhaps at once, where its socket takes nobody in any more: as silent as no answer, and no sooner.
                await asyncio.sleep(max(0.0, asked + _ASK_TIMEOUT - self.now()))
                if self._daemon is daemon and self._silence.lasts(self.now() - asked, _ASK_TIMEOUT):
                    log.warning(
                        "the p2p daemon hangs: %d questions in a row, with %g s for each, got no answer; it is ended, "
                        "and started again", self._silence.questions, _ASK_TIMEOUT,
                    )  # fmt: skip
                    daemon.kill()
                    await daemon.wait()
            else:
                self._silence.over()
                self._note_addresses(daemon.addresses)
                if not set(before) <= set(daemon.addresses):  # what was connected from there is so no more
                    for peer in {stream.peer for stream in self._streams}:
                        self._doubt(peer)
                await asyncio.sleep(_ASK_EVERY)

    def _note_addresses(self, found: list[str]) -> None:
        # The daemon sorts them by their bytes, which would put the Internet's behind those of Docker's networks.
        found = list(dict.fromkeys(self._announce or best_first([*self._outside, *found], inner_networks())))
        away = [address for address in found if not _is_near(address)]
        self._addresses = away or found  # nobody elsewhere can use a loopback address

    # Finding the run

    async def _keep(self, item: _Seed) -> None:
        """Greet a seed for ever."""
        delay = _SEED_RETRY[0]
        while True:
            await self._up.wait()
            item.wake.clear()
            before, reason = item.reason, await self._greet(item)
            if reason is None or NOT_YET not in reason or not before:
                item.reason = reason  # else the one before says more
            if item.reason is None:
                if before is not None:
                    log.info("reached the seed %s", item.peer)
                    await self._dht.explore()
                delay = _SEED_RETRY[0]
                pause = _SEED_EVERY
            else:
                if before != item.reason:
                    log.info("the seed %s is not reached: %s", item.peer, item.reason)
                pause = delay
                delay = min(2 * delay, _SEED_RETRY[1])
            try:
                async with asyncio.timeout(pause * self._jitter.uniform(0.8, 1.2)):
                    await item.wake.wait()
            except TimeoutError:
                pass

    async def _greet(self, item: _Seed) -> str | None:
        """One attempt; None, or why it did not work."""
        try:
            # Whoever is asked without a connection is dialled, wherever libp2p remembers it to have been.
            if item.reason is None and item.peer in await self._daemon_now().peers():
                reason = await self._ask_dht(item.peer)
                if reason in (None, NO_PART) or self._speaks(item.peer):
                    return None
                # libp2p may take a dead connection for a live one for minutes: begin anew
                await self._daemon_now().disconnect(item.peer)
            # It may have moved since; what it has told of itself lately comes first.
            addresses = list(dict.fromkeys([*filter(_can_be_tried, self._book.addresses(item.peer)), *item.addresses]))
            problem = await self._try_ports(addresses)
            if problem is not None:
                return problem
            await self._dial(self._daemon_now(), item.peer, addresses, _DIAL_TIMEOUT)
            reason = await self._ask_first(item.peer)
        except AtollError as error:
            reason = str(error)
        return reason and f"{', '.join(item.addresses)}: {reason}"

    def _speaks(self, peer: PeerId) -> bool:
        """Whether a stream of that peer, to which there is a connection, brought something lately. An answer that waits
        behind a round's bytes, or for a process that stood still, is no reason to end it, and with it the round's
        streams. Without a connection these say nothing: they are kept until they are closed."""
        since = self.now() - _SEED_EVERY
        return any(s.peer == peer and s.bytes_received and s.last_heard > since for s in self._streams)

    def _doubt(self, peer: PeerId, *, moved: bool = False) -> None:
        """Find out in the background whether the connection to ``peer`` still leads there, and end it if not.

        When either side, or the router before it, has got another address, libp2p takes the old connection for a live
        one for 40 s, and opens streams over it that lead nowhere. When it is ended, so are they, and whoever opens the
        next one dials anew.
        """
        if peer not in self._doubted:
            self._doubted.add(peer)
            before = {stream for stream in self._streams if stream.peer == peer}
            self._spawn(self._ping(peer, before, moved), f"ping {peer}")

    async def _ping(self, peer: PeerId, before: set[FrameStream], moved: bool) -> None:
        """As :meth:`_doubt`. Its libp2p is asked, which answers for a process that is busy or stands still, too.

        before: the streams that there were when the doubt arose. moved: the peer has come from another address."""
        asked, timeout = self.now(), _PONG_TIMEOUT_MOVED if moved else _PONG_TIMEOUT
        try:
            daemon = self._daemon_now()
            if peer not in await daemon.peers():
                return
            try:
                async with asyncio.timeout(timeout):
                    pipe = await daemon.open(peer, _PING, 2 * timeout)
                    try:
                        await pipe.write(memoryview(bytes(32)))
                        await pipe.read_exactly(32)
                    finally:
                        pipe.close()
            except TimeoutError:
                # Or it was this process that stood still, or the answer waits behind what else crosses a slow link.
                stood_still = self.now() - asked > timeout + Silence.LATE
                # What has arrived since may have come over another connection; what was opened here has not.
                here = {s for s in self._streams if s.peer == peer and not s.where and not moved}
                heard = (s.acknowledged > asked or (s.bytes_received and s.last_heard > asked) for s in before | here)
                if not stood_still and not any(heard):
                    log.info("the connection to %s is dead, and ended", peer)
                    await daemon.disconnect(peer)
        except TransportError as error:
            log.debug("%s was not pinged: %s", peer, error)
        finally:
            self._doubted.discard(peer)

    async def _ask_first(self, peer: PeerId) -> str | None:
        """As :meth:`_ask_dht`, of a peer that was just dialled. Calls of the DHT are the same in all versions of atoll,
        and would succeed where no other stream does."""
        reason = await self._what_it_serves(peer)
        return await self._ask_dht(peer) if reason in (NO_PART, NOT_SERVED) else reason

    async def _ask_dht(self, peer: PeerId) -> str | None:
        """Greet a peer as a node of the run's DHT; None, or why that did not work."""
        reason = await self._dht.ping(peer)
        # libp2p remembers what a peer has served: a call of what it no longer does may be reset, not refused.
        refused = reason is not None and (reason == NOT_SERVED or "stream reset" in reason)
        return await self._what_it_serves(peer) if refused else reason

    async def _what_it_serves(self, peer: PeerId) -> str:
        """Why a peer that answers does not serve this run, as far as it says so itself."""
        try:
            async with asyncio.timeout(_WHICH_TIMEOUT):
                pipe = await self._daemon_now().open(peer, WHICH, _WHICH_TIMEOUT)
                return await ask_which(self._stream(pipe, peer), self._run)
        except (TransportError, TimeoutError):
            return NOT_SERVED

    async def _explore(self) -> None:
        for wait in _EXPLORE_AT:
            await asyncio.sleep(wait * self._jitter.uniform(0.8, 1.2))
            await self._dht.explore()
        while True:
            await asyncio.sleep(_EXPLORE_EVERY * self._jitter.uniform(0.8, 1.2))
            if not self._dht.neighbours():
                await self._call_friends()
            await self._dht.explore()

    async def _call_friends(self) -> None:
        """Greet some peers whose addresses are known: the seeds may all be gone."""
        await self._greet_all(self._book.newest(_FRIENDS, self._in_contact()))

    async def _look_for_missed(self) -> None:
        """Greet now and then some that were known once: the DHT forgets who is away, and with a whole half of the
        swarm forgotten nobody is left to be asked for it."""
        while True:
            await asyncio.sleep(_MISSED_EVERY * self._jitter.uniform(0.8, 1.2))
            await self._up.wait()
            missed = self._book.missed(self.now(), self._in_contact(), _MISSED_AT_ONCE, self._jitter)
            if await self._greet_all(missed):
                await self._dht.explore()

    def _in_contact(self) -> set[PeerId]:
        """Those who need no greeting: the DHT's neighbours, and the seeds, which have theirs."""
        return {*self._dht.neighbours(), *(item.peer for item in self._seeds)}

    async def _greet_all(self, peers: list[PeerId]) -> bool:
        """Greet peers, all at once; whether any of them answered."""
        async with asyncio.TaskGroup() as group:
            greetings = [group.create_task(self._greet_known(peer)) for peer in peers]
        return any(greeting.result() for greeting in greetings)

    async def _greet_known(self, peer: PeerId) -> bool:
        """Greet a peer by the addresses that were told of it; whether it answered."""
        addresses = self._book.addresses(peer)
        try:
            async with asyncio.timeout(_GREET_TIMEOUT):
                problem = await self._try_ports(addresses)
                if problem is None:
                    await self._dial(self._daemon_now(), peer, addresses, _DIAL_TIMEOUT)
                    problem = await self._ask_first(peer)
        except TimeoutError:
            problem = f"no answer within {_GREET_TIMEOUT:g} s"
        except AtollError as error:  # an address that nobody can dial, for one: others have told it
            problem = str(error)
        if problem is not None:
            log.debug("%s, known once, is not reached: %s", peer, problem)
            self._book.in_vain(peer)
            return False
        log.info("%s, known once, answers again", peer)
        self._book.answered(peer, self.now())
        return True

    # Streams

    def _protocol(self, protocol: str) -> str:
        return f"/atoll/{STREAMS}/{self._run}/{protocol}"

    def _stream(self, pipe: Pipe, peer: PeerId) -> FrameStream:
        stream = FrameStream(
            pipe, peer, clock=self.now, on_moved=self._moved, on_closed=self._finishing, windows=self._windows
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
        handler = self._handlers.get(name)
        if handler is None or self._closing is not None or not self._quota.take(peer):
            log.debug("a stream of %s for %s was turned away", peer, name)
            pipe.close()
            return
        if any(s.peer == peer and s.where and host_of(s.where) != host_of(where) for s in self._streams):
            # It has moved, and what is opened to it may still go where it was.
            self._doubt(peer, moved=True)
        stream = self._stream(pipe, peer)
        stream.where = where
        task = asyncio.create_task(self._handle(stream, name, handler))
        self._handling.add(task)
        task.add_done_callback(self._handling.discard)

    async def _handle(self, stream: FrameStream, name: str, handler: Callable[[Stream], Awaitable[None]]) -> None:
        try:
            await handler(stream)
        except TransportError as error:
            log.info("a stream of %s for %s ended (%s): %s", stream.peer, name, error.fault.value, error)
        except Exception as error:
            asyncio.get_running_loop().call_exception_handler(
                {"message": f"defect in the handler of {name}, called by {stream.peer}", "exception": error}
            )
        finally:
            await stream.close()
            # Its place is free when it has ended, or who never ends streams could leave any number behind.
            ending = self._streams.get(stream)
            if ending is None:
                self._quota.give(stream.peer)
            else:
                ending.add_done_callback(lambda _: self._quota.give(stream.peer))

    # The end

    def _spawn(self, work: Any, name: str) -> None:
        task = asyncio.create_task(work, name=f"atoll transport: {name}")
        task.add_done_callback(_report)
        task.add_done_callback(self._tasks.discard)
        self._tasks.add(task)

    async def _close(self) -> None:
        """At most 5 s: streams hand over what was sent, handlers end, then the daemon."""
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
        daemon, p2p = self._daemon, self._p2p
        self._daemon = self._p2p = None
        self._up.clear()
        await self._drop(daemon, p2p, _CLOSE_DAEMON)
        if finishing:
            await asyncio.wait(finishing, timeout=0.5)
        self._pool.shutdown(wait=False, cancel_futures=True)
        self._writing.shutdown(wait=False, cancel_futures=True)
        self._folder.remove()


def _report(task: asyncio.Task[None]) -> None:
    if not task.cancelled() and (error := task.exception()) is not None:
        task.get_loop().call_exception_handler({"message": f"defect in {task.get_name()}", "exception": error})


def _give_up(patience: asyncio.Timeout, death: asyncio.Task[int]) -> None:
    """A daemon has died while it was being asked: nobody need wait for its answer."""
    if not death.cancelled():
        with suppress(RuntimeError):  # nobody does any more
            patience.reschedule(asyncio.get_running_loop().time())


def _is_near(address: str) -> bool:
    """Whether packets to an address take no time in which others could cross them."""
    return address.startswith(("/ip4/127.", "/ip6/::1/"))


def _without_peer(address: str) -> str:
    return str(Multiaddr.parse(address).at(None))


def _usable(peer: PeerId, addresses: list[str]) -> list[str]:
    """Those that can be read, at most 16, without the peer's id."""
    good = []
    for address in addresses[:16]:
        try:
            good.append(_without_peer(address))
        except AddressError as error:
            log.debug("an address of %s is of no use: %s", peer, error)
    return good


def _by_peer(addresses: Iterable[str]) -> dict[PeerId, list[str]]:
    """Addresses, each with a peer's id at its end, by peer and without it. Raises AddressError."""
    found: dict[PeerId, list[str]] = {}
    for text in addresses:
        parsed = Multiaddr.parse(text)
        if parsed.peer is None:
            raise AddressError(
                f"seed {text!r}: expected the peer's id at its end (…/p2p/12D3KooW…); "
                "without it another machine could answer"
            )
        found.setdefault(parsed.peer, []).append(str(parsed.at(None)))
    return found


def _parse_seeds(seeds: list[str], own: PeerId) -> list[_Seed]:
    return [_Seed(peer, addresses) for peer, addresses in _by_peer(seeds).items() if peer != own]


async def _try_ports(addresses: list[str], own: Collection[Multiaddr] = ()) -> str | None:
    """Whether any of the addresses takes a TCP connection; None, or what stands in the way. own: where this peer itself
    listens; others may have the same address in a network of their own, as Docker's.

    libp2p answers "dial backoff" for up to five minutes to whoever dials a dead address again and again; so for a
    greeting it is only asked to dial when somebody listens there.
    """
    if not all(map(_can_be_tried, addresses)):
        return None
    parsed = [Multiaddr.parse(address) for address in addresses]
    room = asyncio.Semaphore(_TRIED_AT_ONCE)
    return await _until_one_works(_try_port(found, room, own) for found in parsed)


def _can_be_tried(address: str) -> bool:
    found = Multiaddr.parse(address)
    return found.transport[0] == "tcp" and found.relay is None


async def _until_one_works(tries: Iterable[Coroutine[Any, Any, str | None]]) -> str | None:
    """Run all at once, until one has nothing to complain of; None then, or what all said."""
    tasks = [asyncio.create_task(one) for one in tries]
    try:
        for done in asyncio.as_completed(tasks):
            if await done is None:
                return None
        return "; ".join(dict.fromkeys(str(task.result()) for task in tasks))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _try_port(address: Multiaddr, room: asyncio.Semaphore, own: Collection[Multiaddr]) -> str | None:
    """Whether there is an IP address of this multiaddress that takes a connection; None, or what stands in the way."""
    if address.host in ("ip4", "ip6"):
        return await _try_host(address, address.name, room, own)
    family = {"dns4": socket.AF_INET, "dns6": socket.AF_INET6}.get(address.host, socket.AF_UNSPEC)
    ask = functools.partial(socket.getaddrinfo, address.name, address.port, family, socket.SOCK_STREAM)
    try:
        async with asyncio.timeout(_DIAL_TIMEOUT):
            # Not by the loop, whose end waits for its threads: a resolver that is silent keeps one for half a minute.
            found = await aside(ask)
    except TimeoutError:
        return f"{address}: no answer within {_DIAL_TIMEOUT:g} s for the host name"
    except OSError:
        return f"{address}: the host name is unknown"
    hosts = dict.fromkeys(str(place[0]) for *_, place in found)
    return await _until_one_works(_try_host(address, host, room, own) for host in hosts)


async def _try_host(address: Multiaddr, host: str, room: asyncio.Semaphore, own: Collection[Multiaddr]) -> str | None:
    anywhere = "::" if ":" in host else "0.0.0.0"
    for listens in own:
        if listens.port == address.port and (listens.name == host or (listens.name == anywhere and is_own(host))):
            return f"{address}: that is this peer itself"
    try:
        async with room, asyncio.timeout(_DIAL_TIMEOUT):
            _, writer = await asyncio.open_connection(host, address.port)
        writer.close()
        return None
    except TimeoutError:
        return f"{address}: no answer within {_DIAL_TIMEOUT:g} s"
    except ConnectionRefusedError:
        return f"{address}: connection refused, nobody listens there"
    except OSError as error:
        return f"{address}: {(error.strerror or str(error)).lower()}"
