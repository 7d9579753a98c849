"""A box: a machine that runs one node for each of its GPUs in a run with stages (docs/reference/stages.md, Boxes).

The first node runs in this process, with the state folder's own identity, and chooses the stages of all. Each other
node is a child process with its own identity, port and subfolder, which is started again if it dies.
"""

import asyncio
import contextlib
import itertools
import math
import os
import shutil
import signal
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from typing import Any

from atoll.protocol.base.child_process import ChildProcess, exit_text, keep_running
from atoll.protocol.base.errors import (
    AtollError,
    Banned,
    NetworkError,
    ResourceError,
    TicketRefused,
    UsageError,
    error_named,
)
from atoll.protocol.base.host_limits import available_memory, pool_threads
from atoll.protocol.base.rates import Caps
from atoll.protocol.base.shutdown import ending, on_signals
from atoll.protocol.base.state_folder import node_folder
from atoll.protocol.base.units import several
from atoll.protocol.libp2p.streams.shaping import limiter_for
from atoll.protocol.pipeline.box import Box, box_stages
from atoll.protocol.wire.address import Multiaddr, RunAddress
from atoll.protocol.wire.box import make_pass
from atoll.protocol.wire.identity import open_identity
from atoll.protocol.wire.messages import decode
from atoll.protocol.wire.peer_records import MAX_NAME
from atoll.protocol.wire.ticket import Badge

from ..options import NodeOptions
from ..session import IDENTITY_FILE, Session
from .box_channel import Ended, Listening, Logged, News, Setup, dump_options
from .stage_node import StageNode

LOOK_EVERY = 0.2
"""Seconds between two looks for a signal, a failure or news for the nodes."""
STOP_WITHIN = 9.0
"""Seconds after which a node that was asked to end is killed, so that Ctrl-C ends a box within ten."""
FINISH_WITHIN = 60.0
"""Seconds after the first node's end for which the box waits for another node to notice that the run is over."""
RESTART_AFTER = 1.0, 300.0
"""The least and the most seconds before a node is started again."""
FIRST_TRIES = 3
"""How often a node that has never trained may crash before the box gives up."""

OnEvent = Callable[[dict[str, Any]], None]


class StageBox:
    """Runs the nodes of a box.

    Args:
        session: The session of the first node.
        options: The options of the command, which the nodes divide among themselves.
        name: The box's display name.
        devices: The device of each node.
        on_event: Receives the events of the other nodes, with their index in the field ``node``.

    Raises:
        UsageError: The nodes' ports would exceed 65535.
        StateError: A node's identity cannot be read or created.
    """

    def __init__(
        self, session: Session, options: NodeOptions, name: str, devices: Sequence[str], on_event: OnEvent
    ) -> None:
        devices = _allowed(session, devices)
        size, peers = len(devices), [session.signer.peer_id]
        for index in range(1, size):
            signer, warning = open_identity(node_folder(session.folder, index) / IDENTITY_FILE)
            peers.append(signer.peer_id)
            if warning is not None:
                session.event("warning", message=warning)
        self._session, self._devices, self._box = session, devices, Box(peers, 0)
        options = replace(
            options,
            name=name,
            state=session.folder,
            box_size=size,
            memory_share=int(available_memory() / size),
            threads=options.threads or max(pool_threads() // size, 1),
            caps=Caps(options.caps.upload / size, options.caps.download / size),
        )
        self._nodes = [
            _Node(session, self._box, index, node_options(options, index, devices[index]), on_event)
            for index in range(1, size)
        ]
        self._stages: list[int] = []
        self._first = StageNode(session, options, name, box=self._box, on_stage=self._place)
        self._box.addresses[0] = local_addresses(session)
        session.signer.box_pass = make_pass(session.manifest.first.run_id, session.signer, peers[0], 0, size)
        session.transport.caps = options.caps
        session.transport.limiters = limiter_for(options.caps.upload), limiter_for(options.caps.download)

    async def run(self, run_node_loop: Callable[[Session, StageNode], Coroutine[Any, Any, None]]) -> None:
        """Train until all nodes have finished or a signal arrives. Raises AtollError if one fails for good.

        The first node runs here, in ``run_node_loop``. Each other node runs that loop in a process of its own.
        """
        loop = asyncio.get_running_loop()
        first = asyncio.create_task(run_node_loop(self._session, self._first))
        ends_at = math.inf

        def interrupt() -> None:
            first.cancel()

        try:
            with on_signals(interrupt):  # While the first node runs, it usually handles signals itself.
                while not first.done() or any(node.is_running for node in self._nodes):
                    await asyncio.sleep(LOOK_EVERY)
                    if first.done():
                        await first
                        ends_at = min(ends_at, loop.time() + FINISH_WITHIN)
                    for node in self._nodes:
                        node.check()
                        if ending().signal is not None or (loop.time() > ends_at and not node.is_finished):
                            node.stop()
                await first
        finally:
            first.cancel()
            await asyncio.gather(first, *(node.close() for node in self._nodes), return_exceptions=True)

    def _place(self, first: int) -> None:
        """Give the other nodes the stages that go with that of the first one."""
        stages = box_stages(len(self._devices), self._session.manifest.stages.count, first)
        if stages != self._stages:
            self._stages = stages
            self._session.event("box", nodes=self._box.peers, devices=self._devices, stages=stages)
        for node, stage in zip(self._nodes, stages[1:], strict=True):
            node.hold(stage)


class _Node:
    """Keeps the process of one further node running."""

    def __init__(self, session: Session, box: Box, index: int, options: NodeOptions, on_event: OnEvent) -> None:
        self._session, self._box, self._index, self._options, self._on_event = session, box, index, options, on_event
        self.is_finished = False
        """Whether the process knows that the run is over."""
        self._has_trained = self._is_stopped = False
        self._task: asyncio.Task[None] | None = None
        self._child: ChildProcess | None = None
        self._told: News | None = None

    @property
    def is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    def hold(self, stage: int) -> None:
        """Run the node in this stage. A process that holds another one ends first."""
        if not self._is_stopped and not (self.is_running and stage == self._options.stage):
            self._options = replace(self._options, stage=stage)
            self._task = asyncio.create_task(self._keep(self._task))

    def check(self) -> None:
        """Pass on what has changed in the box. Raises the AtollError with which the node has failed for good."""
        if self._task is not None and self._task.done() and not self._task.cancelled():
            self._task.result()
        if self._child is not None and self._told != (news := News(dict(self._box.addresses), self._box.link.probed)):
            self._child.send(news)
            self._told = news

    def stop(self) -> None:
        """Ask the process to end, and start no other."""
        if self._task is not None and not self._is_stopped:
            self._task.cancel()
        self._is_stopped = True

    async def close(self) -> None:
        """Like :meth:`stop`, but wait for the end."""
        self.stop()
        await asyncio.gather(*filter(None, [self._task]), return_exceptions=True)

    async def _keep(self, previous: asyncio.Task[None] | None) -> None:
        if previous is not None:
            previous.cancel()
            await asyncio.gather(previous, return_exceptions=True)
        tries = itertools.count(1)
        label = f"node {self._index} of this box (stage {self._options.stage}, {self._options.device})"

        async def run_once() -> str | None:
            """Run one process. Return why it must be started again, or None if the run is over."""
            outcome = await self._live_once()
            if outcome is None:
                return None
            if isinstance(outcome, AtollError):
                if not (self._has_trained and _may_pass(outcome)):
                    raise type(outcome)(f"{label}: {outcome}")
                return f"{label} has failed: {outcome}"
            if not self._has_trained and next(tries) >= FIRST_TRIES:
                raise ResourceError(f"{label} {outcome}")
            return f"{label} {outcome}"

        await keep_running(run_once, RESTART_AFTER, lambda message: self._session.event("warning", message=message))

    async def _live_once(self) -> AtollError | str | None:
        """Run one process. Return its error, the rest of a sentence about its death, or None if the run is over."""
        session, box = self._session, self._box
        for tickets in session.folder.glob("tickets-*"):  # The file has the box's badge, and no secret.
            with contextlib.suppress(OSError):
                shutil.copy(tickets, node_folder(session.folder, self._index))
        try:
            child = await ChildProcess.start("atoll.node.runtime.stages.box_node")
        except OSError as error:
            return f"cannot be started: {error.strerror or error}"
        run_id, peer = session.manifest.first.run_id, box.peers[self._index]
        box_pass = make_pass(run_id, session.signer, peer, self._index, len(box.peers))
        child.send(Setup(dump_options(self._options), list(box.peers), self._index, box_pass))
        self._child, self._told, self.is_finished = child, None, False
        listening = asyncio.create_task(self._listen(child))
        try:
            ended = await asyncio.shield(listening)
        finally:
            self._child = None
            if not listening.done():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(child.process.pid, signal.SIGTERM)
            try:
                await asyncio.wait([listening], timeout=STOP_WITHIN)
            finally:
                listening.cancel()
                code, words = await child.close()
        if ended is None:
            return exit_text(code, words)
        return None if ended.error is None else error_named(*ended.error)

    async def _listen(self, child: ChildProcess) -> Ended | None:
        """Take in the messages of a process until it has exited, and return how it has ended if it says so."""
        ended = None
        while (message := await child.receive(Listening | Logged | Ended, None)) is not None:
            if isinstance(message, Ended):
                ended = message
            elif isinstance(message, Listening):
                self._box.addresses[self._index] = message.addresses
            else:
                self._has_trained |= message.event["event"] == "start"
                if message.event["event"] == "state":
                    self.is_finished = message.event["state"] in ("finished", "leaving")
                self._on_event(message.event | {"node": self._index})
        await child.wait()
        return ended


def _may_pass(error: AtollError) -> bool:
    """Return whether a node may succeed later, as after a shortage of memory or an outage of the Hub."""
    return isinstance(error, ResourceError | NetworkError) and not isinstance(error, Banned | TicketRefused)


def _allowed(session: Session, devices: Sequence[str]) -> Sequence[str]:
    """Return the devices that the box's allowance lets it use, and warn if that leaves some idle."""
    manifest, badge = session.manifest, session.transport.admission.badge
    if not manifest.round.robust or manifest.access.admit == "open":
        return devices
    lanes = max(manifest.round.allowance, decode(badge, Badge).claim.ticket.speed if badge else 1)
    if len(devices) > (most := lanes * manifest.stages.count):
        wanted = math.ceil(len(devices) / manifest.stages.count)
        how = f"`atoll ticket issue --speed {wanted}`" if badge else f"`atoll run set round.allowance={wanted}`"
        message = f"this box uses {most} of its {len(devices)} devices, because it may hold {several(lanes, 'lane')}"
        session.event("warning", message=f"{message}; the organiser can allow more with {how}")
    return devices[:most]


def node_options(options: NodeOptions, index: int, device: str) -> NodeOptions:
    """Return the options of a further node, given those of the first. Raises :class:`UsageError`."""
    assert options.state is not None

    def shifted(text: str) -> str:
        address = Multiaddr.parse(text, listen=True)
        if address.port + index > 65535:
            raise UsageError(f"each node of a box takes the next port after {address.port}; choose a lower port")
        return str(replace(address, port=address.port and address.port + index))

    suffix = f"/{index}"
    return replace(
        options,
        address=str(RunAddress.parse(options.address)),
        state=node_folder(options.state, index),
        device=device,
        name=options.name and options.name[: MAX_NAME - len(suffix)] + suffix,
        seed=None if options.seed is None else options.seed + index,
        listen=tuple(map(shifted, options.listen)),
        announce=tuple(map(shifted, options.announce)),
    )


def local_addresses(session: Session) -> list[str]:
    """Return the addresses at which this machine's other processes reach a peer."""
    found = [Multiaddr.parse(text, listen=True) for text in session.transport.bound()]
    return [str(replace(one, name={"0.0.0.0": "127.0.0.1", "::": "::1"}.get(one.name, one.name))) for one in found]
