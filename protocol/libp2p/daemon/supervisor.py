"""Keeps one p2p daemon running: starts it, and restarts it when it dies or hangs."""

import asyncio
import functools
import logging
import math
from collections.abc import AsyncIterator, Callable, Iterator, Set
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from atoll.protocol.base.errors import (
    NetworkDown,
    ResourceError,
    TransportError,
)
from atoll.protocol.libp2p.dht.node import HivemindDht
from atoll.protocol.wire.transport import PeerId

from ..nat.interfaces import best_first, inner_networks
from .hivemind_import import P2P
from .hivemind_import import Multiaddr as HivemindMultiaddr
from .p2pd import Accept, Daemon, DaemonOptions, PrivateFolder, Silence
from .ports import reserve

log = logging.getLogger(__name__)

_ASK_EVERY = 5.0
"""Seconds between health checks of the daemon. Each check also refreshes its addresses."""
_ASK_TIMEOUT = 5.0
"""Seconds that the daemon has to answer one health check."""
_RESTART_DELAYS = (0.0, 0.5, 1.0, 2.0, 5.0, 10.0)
_GIVE_WAY = 0.3
"""Seconds that the peer with the larger id waits for the other to dial. This exceeds any usual one-way latency."""


class Supervisor:
    """Owns a peer's p2p daemon across restarts. Each new daemon gets the same identity, ports and protocols.

    Call :meth:`start` once, run :meth:`restart_on_exit` and :meth:`monitor` as tasks, and cancel them before
    :meth:`stop`.

    Args:
        peer_id: The id of this peer.
        options: The daemon's options. A listen port may be 0.
        folder: The folder for the daemon's sockets.
        dht: The DHT node to attach to each daemon.
        protocols: A live view of the protocol names to register with each daemon.
        clock: Returns monotonic time in seconds.
        on_stream: Called for each incoming stream.
        on_started: Called whenever a daemon is ready.
        on_restarted: Called after ``on_started`` for every daemon but the first.
        on_address_lost: Called when the machine loses one of its addresses.
    """

    def __init__(
        self,
        peer_id: PeerId,
        options: DaemonOptions,
        folder: PrivateFolder,
        dht: HivemindDht,
        protocols: Set[str],
        *,
        clock: Callable[[], float],
        on_stream: Accept,
        on_started: Callable[[], None],
        on_restarted: Callable[[], object],
        on_address_lost: Callable[[], None],
    ) -> None:
        self.peer_id = peer_id
        self.options = options
        self.folder = folder
        self.up = asyncio.Event()
        """Set while a daemon is ready for requests."""
        self._is_wanted = asyncio.Event()
        """Set except inside :meth:`switched_off`."""
        self._is_wanted.set()
        self.daemon: Daemon | None = None
        self.restarted_at = -math.inf
        """The time at which the last daemon but the first was ready."""
        self.silence = Silence()
        self.addresses: list[str] = []
        """The multiaddresses to give to other peers, most widely reachable first."""
        self.outside: tuple[str, ...] = ()
        """Multiaddresses at which other peers reached us, and which the daemon cannot find by itself."""
        self._p2p: Any = None
        self._key: bytes | None = None
        self._dht = dht
        self._protocols = protocols
        self._clock = clock
        self._on_stream = on_stream
        self._on_started = on_started
        self._on_restarted = on_restarted
        self._on_address_lost = on_address_lost

    def current(self) -> Daemon:
        if self.daemon is None:
            raise NetworkDown("this peer's p2p daemon is restarting")
        return self.daemon

    def check(self) -> None:
        """Raise NetworkDown if our own daemon is unresponsive, so that callers do not blame a remote peer."""
        if self.silence.questions:
            raise NetworkDown("this peer's p2p daemon does not answer")

    async def dial(self, daemon: Daemon, peer: PeerId, addresses: list[str], timeout: float) -> None:
        """Connect to ``peer`` if necessary. The peer with the larger id briefly waits for the other to dial.

        libp2p dials from its listening port, so two SYNs that cross form one connection on which both sides act as the
        client. Both handshakes fail, both daemons back off for 5 s, and then they collide again. Members of a roster
        all dial at the same moment, so without the wait they would never connect.

        Raises:
            PeerUnreachable: No address worked.
        """
        if self.peer_id > peer and not self.options.client and not all(is_loopback(address) for address in addresses):
            for _ in range(10):
                if peer in await daemon.peers():
                    break
                await asyncio.sleep(_GIVE_WAY / 10)
        await daemon.connect(peer, addresses, timeout)

    async def start(self) -> None:
        """Start a daemon, register our protocols with it, and attach the DHT.

        Raises:
            AtollError: The daemon did not start. No process or socket is left behind.
        """
        if not self.folder.intact():
            self.folder.remove()
            self.folder = PrivateFolder()
        with reserve(list(self.options.listen)) as reserved, self._identity_file() as identity:
            options = replace(self.options, identity=identity, listen=tuple(reserved.addresses))
            daemon = await Daemon.start(options, self.folder)
            self.options = replace(self.options, listen=options.listen)  # the next daemon gets the same ports
        p2p: Any = None
        told: set[str] = set()
        death = asyncio.get_running_loop().create_task(daemon.wait())
        try:
            async with asyncio.timeout(15) as patience:
                death.add_done_callback(functools.partial(_give_up, patience))
                await daemon.listen(self._on_stream)
                await self._register(daemon, told)
                kind: Any = type("FolderP2P", (P2P,), {"_UNIX_SOCKET_PREFIX": f"/unix{self.folder.path}/"})
                p2p = await kind.replicate(HivemindMultiaddr(f"/unix{daemon.control}"))
                await self._dht.attach(p2p)
                await self._register(daemon, told)  # protocols added while the DHT was attaching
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
        self.daemon, self._p2p = daemon, p2p
        self.silence.over()
        self.note_addresses(daemon.addresses)
        self.up.set()
        self._on_started()

    @contextmanager
    def _identity_file(self) -> Iterator[Path]:
        """Yield a file with the first daemon's key, which is a private copy if the original has gone or changed."""
        found = None
        with suppress(OSError):
            found = self.options.identity.read_bytes()
        if self._key is None or found == self._key:
            self._key = found
            yield self.options.identity
            return
        copy = self.folder.path / "identity.key"
        try:
            copy.touch(0o600)
            copy.write_bytes(self._key)
            yield copy
        finally:
            copy.unlink(missing_ok=True)

    async def stop(self, grace: float) -> None:
        """Stop the daemon, killing it if it has not exited after ``grace`` seconds."""
        daemon, p2p = self.daemon, self._p2p
        self.daemon = self._p2p = None
        self.up.clear()
        await self._drop(daemon, p2p, grace)

    async def _register(self, daemon: Daemon, told: set[str]) -> None:
        """Register each protocol that is not yet in ``told``, including any that are added during this call."""
        while left := self._protocols - told:
            name = min(left)
            await daemon.register(name)
            told.add(name)

    def _rpc_ended(self, daemon: Daemon, task: asyncio.Task[None]) -> None:
        """Handle the end of hivemind's connection to the daemon, which usually means that the daemon has died."""
        error = None if task.cancelled() else task.exception()
        if not task.cancelled() and self.daemon is daemon:
            log.debug("the connection to the p2p daemon ended: %r", error)
            daemon.kill()  # restart_on_exit() starts a new one

    async def _drop(self, daemon: Daemon | None, p2p: Any, grace: float = 0.0) -> None:
        """Stop a daemon, alive or dead. This bypasses hivemind's shutdown, which would wait for an answer."""
        self._dht.detach()
        if p2p is not None:
            p2p._terminate()
        if daemon is not None:
            await daemon.stop(grace)

    @asynccontextmanager
    async def switched_off(self) -> AsyncIterator[None]:
        """End the daemon, and let :meth:`restart_on_exit` start another one only after the block."""
        self._is_wanted.clear()
        try:
            if (daemon := self.daemon) is not None:
                daemon.kill()
                await daemon.wait()
            yield
        finally:
            self._is_wanted.set()

    async def restart_on_exit(self) -> None:
        while True:
            daemon, p2p = self.current(), self._p2p
            status = await daemon.wait()
            if self._is_wanted.is_set():
                log.warning(
                    "the p2p daemon exited with status %d and is being restarted; it said: %s",
                    status,
                    daemon.last_words(),
                )
            self.up.clear()
            self.daemon = self._p2p = None
            await self._drop(daemon, p2p)
            tries = 0
            while self.daemon is None:
                await asyncio.sleep(_RESTART_DELAYS[min(tries, len(_RESTART_DELAYS) - 1)])
                tries += 1
                await self._is_wanted.wait()
                try:
                    await self.start()
                # For example, out of file descriptors. A peer is useless without a daemon, so keep trying.
                except Exception as error:
                    log.warning("could not restart the p2p daemon, retrying: %s", str(error) or repr(error))
            # The callback must not block: the new daemon may die while peers are pinged, and this loop must notice.
            self.restarted_at = self._clock()
            self._on_restarted()

    async def monitor(self) -> None:
        """Poll the daemon for address changes, and force a restart if it hangs (see :class:`Silence`)."""
        while True:
            await self.up.wait()
            daemon, asked = self.daemon, self._clock()
            if daemon is None:  # it died before this task woke up, and is being restarted
                continue
            before = daemon.addresses
            try:
                await daemon.identify(_ASK_TIMEOUT)
            except TransportError:
                # The request fails at once if the socket's backlog is full. Count that like a timeout, and no sooner.
                await asyncio.sleep(max(0.0, asked + _ASK_TIMEOUT - self._clock()))
                if self.daemon is daemon and self.silence.lasts(self._clock() - asked, _ASK_TIMEOUT):
                    log.warning(
                        "the p2p daemon hangs: %d health checks in a row got no answer within %g s; restarting it",
                        self.silence.questions,
                        _ASK_TIMEOUT,
                    )
                    daemon.kill()
                    await daemon.wait()
            else:
                self.silence.over()
                self.note_addresses(daemon.addresses)
                if not set(before) <= set(daemon.addresses):  # connections from a lost address are dead
                    self._on_address_lost()
                await asyncio.sleep(_ASK_EVERY)

    def note_addresses(self, found: list[str]) -> None:
        # The daemon sorts addresses by their bytes, which would put Docker's networks before public addresses.
        found = list(dict.fromkeys(self.options.announce or best_first([*self.outside, *found], inner_networks())))
        away = [address for address in found if not is_loopback(address)]
        self.addresses = away or found  # other machines cannot use a loopback address


def _give_up(patience: asyncio.Timeout, death: asyncio.Task[int]) -> None:
    """Expire the timeout ``patience`` at once, because the daemon died while we were waiting for its answer."""
    if not death.cancelled():
        with suppress(RuntimeError):  # the wait is already over
            patience.reschedule(asyncio.get_running_loop().time())


def is_loopback(address: str) -> bool:
    """Return whether a multiaddress is on loopback, where the latency is too low for two dials to cross."""
    return address.startswith(("/ip4/127.", "/ip6/::1/"))
