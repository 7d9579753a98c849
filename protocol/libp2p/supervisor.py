"""Keeps one p2p daemon running: starts it, and restarts it when it dies or hangs."""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Callable, Set
from contextlib import suppress
from dataclasses import replace
from typing import Any

from atoll.protocol.base.errors import (
    NetworkDown,
    ResourceError,
    TransportError,
)
from atoll.protocol.libp2p.dht.node import HivemindDht
from atoll.protocol.wire.transport import PeerId

from .hivemind_import import P2P
from .hivemind_import import Multiaddr as HivemindMultiaddr
from .interfaces import best_first, inner_networks
from .p2pd import Accept, Daemon, DaemonOptions, PrivateFolder, Silence
from .ports import reserve

log = logging.getLogger(__name__)

_ASK_EVERY = 5.0
"""Seconds between an answer of the daemon and the next question, for its addresses and whether it answers at all."""
_ASK_TIMEOUT = 5.0
"""Seconds for one answer."""
_RESTART_DELAYS = (0.0, 0.5, 1.0, 2.0, 5.0, 10.0)
_GIVE_WAY = 0.3
"""Seconds for which one of two peers leaves it to the other to dial; more than a packet takes between any two."""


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
        on_restarted: Callable[[], None],
        on_address_lost: Callable[[], None],
    ) -> None:
        self.peer_id = peer_id
        self.options = options
        self.folder = folder
        self.up = asyncio.Event()
        """Set while a daemon is ready for requests."""
        self.daemon: Daemon | None = None
        self.silence = Silence()
        self.addresses: list[str] = []
        """The multiaddresses to give to other peers, most widely reachable first."""
        self.outside: tuple[str, ...] = ()
        """Multiaddresses at which other peers reached us, and which the daemon cannot find by itself."""
        self._p2p: Any = None
        self._dht = dht
        self._protocols = protocols
        self._clock = clock
        self._on_stream = on_stream
        self._on_started = on_started
        self._on_restarted = on_restarted
        self._on_address_lost = on_address_lost

    def current(self) -> Daemon:
        if self.daemon is None:
            raise NetworkDown("the own p2p daemon is restarting")
        return self.daemon

    def check(self) -> None:
        """Raises NetworkDown while the own daemon answers nothing: no peer is to blame then."""
        if self.silence.questions:
            raise NetworkDown("the own p2p daemon does not answer")

    async def dial(self, daemon: Daemon, peer: PeerId, addresses: list[str], timeout: float) -> None:
        """Have a connection to ``peer``; of two that dial each other, the one with the larger id gives way.

        libp2p dials from the port it listens on, so that two SYNs that cross make one connection of which either side
        takes itself for the client. Both handshakes fail then, and both daemons try no more for 5 s, to fail again in
        the same way: members of a roster, who all begin at once, would never meet. Raises PeerUnreachable.
        """
        if self.peer_id > peer and not self.options.client and not all(is_loopback(address) for address in addresses):
            for _ in range(10):
                if peer in await daemon.peers():
                    break
                await asyncio.sleep(_GIVE_WAY / 10)
        await daemon.connect(peer, addresses, timeout)

    async def start(self) -> None:
        """Start a daemon, and attach all that goes through it. Raises AtollError, leaving nothing behind."""
        if not self.folder.intact():
            self.folder.remove()
            self.folder = PrivateFolder()
        with reserve(list(self.options.listen)) as reserved:
            options = replace(self.options, listen=tuple(reserved.addresses))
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
        self.daemon, self._p2p = daemon, p2p
        self.silence.over()
        self.note_addresses(daemon.addresses)
        self.up.set()
        self._on_started()

    async def stop(self, grace: float) -> None:
        """Stop the daemon, killing it if it has not exited after ``grace`` seconds."""
        daemon, p2p = self.daemon, self._p2p
        self.daemon = self._p2p = None
        self.up.clear()
        await self._drop(daemon, p2p, grace)

    async def _register(self, daemon: Daemon, told: set[str]) -> None:
        """Tell a daemon of all protocols served here that it has not been told of. More may come while it is."""
        while left := self._protocols - told:
            name = min(left)
            await daemon.register(name)
            told.add(name)

    def _rpc_ended(self, daemon: Daemon, task: asyncio.Task[None]) -> None:
        """hivemind's connection to the daemon is gone: with the daemon, as a rule."""
        error = None if task.cancelled() else task.exception()
        if not task.cancelled() and self.daemon is daemon:
            log.debug("the connection to the p2p daemon ended: %r", error)
            daemon.kill()  # and all begins anew, see restart_on_exit

    async def _drop(self, daemon: Daemon | None, p2p: Any, grace: float = 0.0) -> None:
        """Let go of a daemon, alive or dead, without asking hivemind, which would wait for answers."""
        self._dht.detach()
        if p2p is not None:
            p2p._terminate()
        if daemon is not None:
            await daemon.stop(grace)

    async def restart_on_exit(self) -> None:
        while True:
            daemon, p2p = self.current(), self._p2p
            status = await daemon.wait()
            log.warning("the p2p daemon ended with status %d and is started again; it said: %s",
                        status, daemon.last_words())  # fmt: skip
            self.up.clear()
            self.daemon = self._p2p = None
            await self._drop(daemon, p2p)
            tries = 0
            while self.daemon is None:
                await asyncio.sleep(_RESTART_DELAYS[min(tries, len(_RESTART_DELAYS) - 1)])
                tries += 1
                try:
                    await self.start()
                except Exception as error:  # no descriptors are left, for one; without a daemon this peer is nobody
                    log.warning(
                        "the p2p daemon cannot be started again, the next try follows: %s", str(error) or repr(error)
                    )
            # Not awaited: the next daemon may die while they are greeted, and its death must be seen.
            self._on_restarted()

    async def monitor(self) -> None:
        """Note changed addresses; end a daemon that hangs (:class:`Silence`), and all begins anew as when it dies."""
        while True:
            await self.up.wait()
            daemon, asked = self.daemon, self._clock()
            if daemon is None:  # it died before this task ran, and the next one is on its way
                continue
            before = daemon.addresses
            try:
                await daemon.identify(_ASK_TIMEOUT)
            except TransportError:
                # Perhaps at once, where its socket takes nobody in any more: as silent as no answer, and no sooner.
                await asyncio.sleep(max(0.0, asked + _ASK_TIMEOUT - self._clock()))
                if self.daemon is daemon and self.silence.lasts(self._clock() - asked, _ASK_TIMEOUT):
                    log.warning(
                        "the p2p daemon hangs: %d questions in a row, with %g s for each, got no answer; it is ended, "
                        "and started again", self.silence.questions, _ASK_TIMEOUT,
                    )  # fmt: skip
                    daemon.kill()
                    await daemon.wait()
            else:
                self.silence.over()
                self.note_addresses(daemon.addresses)
                if not set(before) <= set(daemon.addresses):  # what was connected from there is so no more
                    self._on_address_lost()
                await asyncio.sleep(_ASK_EVERY)

    def note_addresses(self, found: list[str]) -> None:
        # The daemon sorts them by their bytes, which would put the Internet's behind those of Docker's networks.
        found = list(dict.fromkeys(self.options.announce or best_first([*self.outside, *found], inner_networks())))
        away = [address for address in found if not is_loopback(address)]
        self.addresses = away or found  # nobody elsewhere can use a loopback address


def _give_up(patience: asyncio.Timeout, death: asyncio.Task[int]) -> None:
    """A daemon has died while it was being asked: nobody need wait for its answer."""
    if not death.cancelled():
        with suppress(RuntimeError):  # nobody does any more
            patience.reschedule(asyncio.get_running_loop().time())


def is_loopback(address: str) -> bool:
    """Whether packets to an address take no time in which others could cross them."""
    return address.startswith(("/ip4/127.", "/ip6/::1/"))
