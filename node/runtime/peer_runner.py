"""Builds and runs the engine's :class:`Peer`, with its event log, its exports and its background tasks."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import atoll
from atoll.node.models.catalog import spec_of
from atoll.node.reporting.pacer_check import PacerCheck, is_one_machine
from atoll.node.sizing.writes import saving_every
from atoll.protocol.averaging.island import Island
from atoll.protocol.base.process_limits import return_freed_memory
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.base.shutdown import on_signals
from atoll.protocol.base.vectors import SMALL, Floats
from atoll.protocol.engine.peer import Peer, PeerConfig
from atoll.protocol.phases.follower import Superseded
from atoll.protocol.rules.position import Position

from .contribution_log import FOLDER, Contributions
from .duties import (
    DutyContext,
    divergence,
    dropped_packets,
    forecast,
    identity,
    progress,
    reachability,
    unreachable,
)
from .duties.divergence import divergence_detector, note_progress
from .duties.identity import IdentityCheck
from .duties.progress import ProgressReporter
from .exporter import Exporter
from .options import Finish, NodeOptions
from .session import Session

if TYPE_CHECKING:
    from atoll.protocol.pipeline.box import Box
    from atoll.protocol.pipeline.volunteer import Volunteer

DUTIES = (progress, forecast, reachability, unreachable, divergence, dropped_packets, identity)
"""A peer's background tasks. All start before it does and end after its last export, and none waits for another."""

OnHead = Callable[[Position, Floats], Coroutine[Any, Any, None]]

STOP_TIMEOUT = 5.0
"""Seconds that a peer gets to stop cleanly, so that Ctrl-C ends a node within ten.

Up to 4 of them go to disk writes. A peer takes longer only if its trainer hangs, is in a long step, or is computing the
initial weights.
"""
CLEANUP_TIMEOUT = 2.0
"""Seconds that a peer gets to clean up after it has been cancelled."""


@dataclass(frozen=True)
class StagePlacement:
    """The further arguments of a ``StagePeer``."""

    volunteer: Volunteer
    box: Box | None


def build_peer(
    session: Session,
    events: Events,
    placement: StagePlacement | None = None,
    *,
    island: Island | None = None,
    config: PeerConfig,
) -> Peer:
    """Return the peer of a chain's session."""

    def initial() -> Floats:
        spec = spec_of(session.model)
        return spec.initial(session.store.vectors.zeros(spec.parameters))

    def on_event(event: str, /, **fields: Any) -> None:
        events(event, **fields)
        if event == "digest" and session.manifest.state.parameters > SMALL:
            asyncio.get_running_loop().run_in_executor(None, return_freed_memory)  # The round's chunks are free now.

    arguments: dict[str, Any] = {
        "transport": session.transport,
        "signer": session.signer,
        "manifest": session.manifest,
        "store": session.store,
        "theta0": initial if session.base is None else session.base,
        "events": on_event,
        "island": island,
        "config": replace(config, version=atoll.__version__),
    }
    if placement is None:
        return Peer(**arguments)
    from atoll.protocol.pipeline.peer import StagePeer

    return StagePeer(volunteer=placement.volunteer, box=placement.box, **arguments)


async def run_peers(
    peers: Sequence[Peer],
    attending: Callable[[Peer], contextlib.AbstractAsyncContextManager[Any]] = contextlib.nullcontext,
) -> None:
    """Run peers, each inside ``attending``, until all have stopped. If one fails, the others leave and it is raised."""

    async def run(peer: Peer) -> None:
        async with attending(peer):
            await peer.run()

    running = [asyncio.create_task(run(peer)) for peer in peers]
    try:
        await asyncio.gather(*running)
    finally:
        for peer, task in zip(peers, running, strict=True):
            if not task.done():
                peer.stop()
        await asyncio.gather(*running, return_exceptions=True)


@dataclass(frozen=True, kw_only=True)
class PeerOptions:
    """How :func:`open_peer` sets up a peer. The fields without a comment are the options of ``atoll node``."""

    name: str
    export: Path | None = None
    """The folder for exports of the weights."""
    finish: Finish = Finish.exit
    is_reachable: bool = True
    asks_reachability: bool = False
    """Whether to have other peers test our reachability. An unreachable peer becomes a DHT client."""
    keep_every: float = 0.0
    keep_contributions: int = 0
    placement: StagePlacement | None = None
    """Only a node that trains a pipeline stage has one."""
    on_head: OnHead | None = None
    """Awaited with each new head and its weights."""
    on_finished: Callable[[], None] | None = None
    """Called when the run finishes, even if the peer keeps serving."""

    @classmethod
    def of_node(cls, options: NodeOptions, name: str, chain: Session, export: Path) -> PeerOptions:
        """Return what the command line of ``atoll node`` says about the peer of ``chain``."""
        keep_every = options.keep_every
        return cls(
            name=name,
            export=export,
            finish=options.finish,
            is_reachable=not options.client_mode,
            asks_reachability=not options.client_mode and not options.announce,
            keep_every=saving_every(chain.manifest.state.parameters) if keep_every is None else keep_every,
            keep_contributions=options.keep_contributions,
        )


@contextlib.asynccontextmanager
async def open_peer(
    session: Session, island: Island | None, options: PeerOptions, others: Sequence[Peer] = ()
) -> AsyncIterator[PeerRunner]:
    """Build the peer of a chain, and yield its runner. In the block, :data:`DUTIES` run and a signal stops the peer.

    Args:
        session: The session of the chain.
        island: What the peer trains, or None if it only follows.
        options: The peer's options.
        others: The peers of further chains. They run, stop and become reachable together with this one, and the
            ``progress`` events describe whichever peer is furthest behind.

    Raises:
        NonFinite: The island's gradients are no longer finite, or the run has ended while its training was diverged.
    """
    # Both read what earlier processes have left, so they come before the peer logs or publishes anything.
    identity_check = IdentityCheck(session)
    detector = await divergence_detector(session)
    await identity_check.prepare()
    reporter = ProgressReporter(session)
    context = DutyContext(session, island is not None, options.asks_reachability, reporter, detector, identity_check)
    output = _PeerEvents(context, options)
    witnesses = None
    if options.keep_contributions:
        witnesses = Contributions(session.folder / FOLDER, options.keep_contributions, warn=context.warn)
    peer = build_peer(
        session,
        output.on_event,
        options.placement,
        island=island,
        config=PeerConfig(
            name=options.name,
            reachable=options.is_reachable,
            on_head=output.on_head,
            linger=math.inf if options.finish is Finish.stay else 30.0,
            keep_every=options.keep_every,
            witnesses=witnesses,
        ),
    )
    context.peers = [peer, *others]
    if options.asks_reachability:
        for each in context.peers:
            each.set_reachable(session.phase_context.is_reachable)
    runner = PeerRunner(context, output.exporter)
    try:
        for duty in DUTIES:
            runner.depend_on(duty.run(context))
        with on_signals(runner.on_signal):
            yield runner
    finally:
        await runner.close()
    if runner.failure is not None:
        raise runner.failure
    if context.is_training and peer.finished:
        note_progress(context)
        context.divergence.check()


class PeerRunner:
    """Runs the peers that :func:`open_peer` has built, and stops them at a signal or when a task of theirs fails."""

    def __init__(self, context: DutyContext, exporter: Exporter | None) -> None:
        self.peer = context.peer
        self.failure: BaseException | None = None
        """The error of the first task that has failed."""
        self._context = context
        self._exporter = exporter
        self._tasks: list[asyncio.Task[None]] = []
        self._signalled = asyncio.Event()

    def depend_on(self, work: Coroutine[Any, Any, None]) -> None:
        """Start a task that the peers need. If it fails, they leave, and :func:`open_peer` raises its error."""
        task = asyncio.create_task(work)
        task.add_done_callback(self._on_task_done)
        self._tasks.append(task)

    async def run(self) -> bool:
        """Run the peers until they stop, and finish the last export. Return False if they had to be cancelled.

        Raises:
            Superseded: The organiser has started another phase, and the peers have left this one.
        """
        peers = asyncio.create_task(run_peers(self._context.peers, self._context.session.running_peer))
        try:
            has_left = await self.wait(peers, STOP_TIMEOUT)
        finally:
            await _cancel_and_wait(peers)
        if not has_left:
            lost = "; the inner steps since they were last saved are lost" if self.peer.progress.steps else ""
            self._context.warn(f"this node was still busy {STOP_TIMEOUT:.0f} s after it had been asked to end{lost}")
            return False
        try:
            await peers
        except Superseded:
            await self._finish_exports()
            raise
        await self._finish_exports()
        return True

    async def wait(self, task: asyncio.Future[None], grace: float) -> bool:
        """Wait for ``task``, but only ``grace`` seconds after a signal. Return whether it is done."""
        return await _wait(self._signalled, task, grace)

    def on_signal(self) -> None:
        self._signalled.set()
        self._context.session.phase_context.follower.stop()
        self._stop_peers()

    async def close(self) -> None:
        """End the tasks, and log the final counters."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._context.reporter.log_progress(self._context.peers)

    async def _finish_exports(self) -> None:
        if self._exporter is not None:
            await self._exporter.close(self.wait)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        # After the run the peer only serves its state, so a failed trainer does not matter.
        is_serving = self._context.is_training and self.peer.finished
        if error is not None and self.failure is None and not is_serving:
            self.failure = error
            self._stop_peers()

    def _stop_peers(self) -> None:
        for peer in self._context.peers:
            peer.stop()


class _PeerEvents:
    """Completes and logs the events of a session's own peer, and exports its weights."""

    def __init__(self, context: DutyContext, options: PeerOptions) -> None:
        session = context.session
        self._context = context
        self._on_head = options.on_head
        self._on_finished = options.on_finished
        self._counted = session.transport.bytes_sent if session.manifest.phase else 0
        self._pacer_check = PacerCheck()
        self.exporter = Exporter(session, options.export) if options.export is not None else None

    def on_event(self, event: str, /, **fields: Any) -> None:
        session, reporter = self._context.session, self._context.reporter
        if event == "commit":
            # Nearly all bytes sent since the previous commit belong to this round.
            sent = session.transport.bytes_sent
            fields["bytes_sent"], self._counted = sent - self._counted, sent
            fields |= reporter.use.of(self._context.peer)
        if event == "link":
            has_paused = self._pacer_check.has_paused(reporter.use.of(self._context.peer))
            if fields["pacer"] and not (has_paused and _has_links(session, self._context.peer)):
                fields["pacer"] = None
        reporter.on_event(event, fields)
        session.event(event, **fields)
        if event == "digest" and self.exporter is not None:
            self.exporter.digest(fields["commit"], fields["digest"])
        if self._on_finished is not None and event == "state" and fields["state"] == "finished":
            self._on_finished()

    async def on_head(self, position: Position) -> None:
        peer = self._context.peer
        # Exports of diverged weights would replace the last good ones, from which a new run can start.
        if self.exporter is not None and (peer.finished or not self._context.divergence.is_diverged):
            await self.exporter.head(position, peer.replica.params)
        if self._on_head is not None:
            await self._on_head(position, peer.replica.params)


def _has_links(session: Session, peer: Peer) -> bool:
    """Return whether a link can slow the run down. On one machine, only a bandwidth cap acts as one."""
    caps = session.transport.caps
    if min(caps.upload, caps.download) < math.inf:
        return True
    records = [known.record for known in peer.directory.known.values() if known.record is not None]
    addresses = [address for record in records for address in record.addresses]
    return not is_one_machine([*session.transport.addresses(), *addresses])


async def _cancel_and_wait(task: asyncio.Task[None]) -> None:
    """Cancel a task unless it is done, and give it :data:`CLEANUP_TIMEOUT` seconds to clean up."""
    if not task.done():
        task.add_done_callback(lambda _: task.cancelled() or task.exception())  # Mark its error as seen.
        task.cancel()
        await asyncio.wait({task}, timeout=CLEANUP_TIMEOUT)


async def _wait(signalled: asyncio.Event, task: asyncio.Future[None], grace: float) -> bool:
    """Wait for ``task``, but only ``grace`` seconds after ``signalled`` is set. Return whether it is done."""
    signal: asyncio.Future[Any] = asyncio.create_task(signalled.wait())
    try:
        await asyncio.wait({task, signal}, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait([task], timeout=grace)
    finally:
        signal.cancel()
    return task.done()
