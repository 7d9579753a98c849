"""Runs the peers of a session's chains, with their events, exports and duties."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import atoll
from atoll.node.models.catalog import spec_of
from atoll.node.monitor.pacer_check import PacerCheck, is_one_machine
from atoll.node.sizing.writes import saving_every as saving_every
from atoll.protocol.averaging.island import Island
from atoll.protocol.base.process_limits import return_freed_memory
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.base.shutdown import on_signals
from atoll.protocol.base.vectors import SMALL, Floats
from atoll.protocol.engine.peer import Peer
from atoll.protocol.phases.follower import Superseded
from atoll.protocol.rules.commits import Position

from .contribution_log import FOLDER, Contributions
from .duties import (
    Running,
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
from .exporter import Exporter, Waiting
from .options import Finish
from .session import Session

DUTIES = (progress, forecast, reachability, unreachable, divergence, dropped_packets, identity)
"""What runs beside a peer. All start before it does and end after its last export, and none waits for another."""

OnHead = Callable[[Position, Floats], Coroutine[Any, Any, None]]
Afterwards = Callable[[Waiting], Coroutine[Any, Any, None]]

IN_ORDER = 5.0
"""Seconds that a peer gets to stop cleanly, so that Ctrl-C ends a node within ten.

Up to 4 of them go to disk writes. A peer takes longer only if its trainer hangs, is in a long step, or is computing the
initial weights.
"""
CUT_OFF = 2.0
"""Seconds that a peer gets to clean up after it has been cancelled."""


def build_peer(session: Session, events: Events, make_peer: Callable[..., Peer] = Peer, **arguments: Any) -> Peer:
    """Return the peer of a chain's session. ``arguments`` add to or replace those of :class:`Peer`."""

    def initial() -> Floats:
        spec = spec_of(session.model)
        return spec.initial(session.store.vectors.zeros(spec.parameters))

    def on_event(event: str, /, **fields: Any) -> None:
        events(event, **fields)
        if event == "digest" and session.manifest.state.parameters > SMALL:
            asyncio.get_running_loop().run_in_executor(None, return_freed_memory)  # The round's chunks are free now.

    usual = {"transport": session.transport, "signer": session.signer, "manifest": session.manifest}
    usual |= {"store": session.store, "events": on_event, "version": atoll.__version__}
    usual["theta0"] = initial if session.base is None else session.base
    return make_peer(**usual | arguments)


async def run_together(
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


async def run_peer(
    session: Session, island: Island | None, *beside: Coroutine[Any, Any, None], name: str, export: Path | None = None,
    finish: Finish = Finish.exit, reachable: bool = True, ask: bool = False, keep_every: float = 0.0,
    keep_contributions: int = 0, on_peer: Callable[[Peer], None] | None = None,
    on_head: OnHead | None = None, afterwards: Afterwards | None = None, over: Callable[[], None] | None = None,
    make_peer: Callable[..., Peer] = Peer, others: Sequence[Peer] = (),
) -> None:  # fmt: skip
    """Run the peer, with its events, exports and :data:`DUTIES`, until the run ends or a signal arrives.

    Args:
        beside: Tasks that the peer depends on. If one fails, the peer leaves and that error is raised.
        ask: Whether to have other peers test our reachability. An unreachable peer becomes a DHT client.
        afterwards: Final work after the peer has stopped. A signal may cut it short.
        over: Called when the run finishes, even if the peer keeps serving.
        on_peer: Called with the peer before it starts.
        make_peer: Builds the peer from the arguments of :class:`Peer`.
        others: The peers of further chains. They run, stop and become reachable together with this one, and the
            ``progress`` events describe whichever peer is furthest behind.

    Raises:
        NonFinite: The island's gradients are no longer finite, or the run has ended while its training was diverged.
        Superseded: The organiser has started another phase, and the peers have left this one.
    """
    try:
        # Both read what earlier processes have left, so they come before the peer logs or publishes anything.
        identity_check = IdentityCheck(session)
        detector = await divergence_detector(session)
        await identity_check.prepare()
    except BaseException:
        for work in beside:
            work.close()
        raise
    running = Running(session, island is not None, ask, ProgressReporter(session), detector, identity_check)
    output = _Output(running, export, on_head, over)
    witnesses = None
    if keep_contributions:
        witnesses = Contributions(session.folder / FOLDER, keep_contributions, warn=running.warn)
    peer = build_peer(
        session, output.on_event, make_peer, island=island, name=name, reachable=reachable, on_head=output.on_head,
        linger=float("inf") if finish is Finish.stay else 30.0, keep_every=keep_every, witnesses=witnesses,
    )  # fmt: skip
    running.peers = [peer, *others]
    if ask and session.steering is not None:
        for each in running.peers:
            each.set_reachable(session.steering.is_reachable)
    if on_peer is not None:
        on_peer(peer)
    await _supervise(running, [*(duty.run(running) for duty in DUTIES), *beside], output.exporter, afterwards)


class _Output:
    """Completes and logs the events of a session's own peer, and exports its weights."""

    def __init__(
        self, running: Running, export: Path | None, on_head: OnHead | None, on_finished: Callable[[], None] | None
    ) -> None:
        session = running.session
        self._running = running
        self._on_head = on_head
        self._on_finished = on_finished
        self._counted = session.transport.bytes_sent if session.manifest.phase else 0
        self._pacer_check = PacerCheck()
        self.exporter = Exporter(session, export) if export is not None else None

    def on_event(self, event: str, /, **fields: Any) -> None:
        session, reporter = self._running.session, self._running.reporter
        if event == "commit":
            # Nearly all bytes sent since the previous commit belong to this round.
            sent = session.transport.bytes_sent
            fields["bytes_sent"], self._counted = sent - self._counted, sent
            fields |= reporter.use.of(self._running.peer)
        if event == "link":
            has_paused = self._pacer_check.has_paused(reporter.use.of(self._running.peer))
            if fields["pacer"] and not (has_paused and _has_links(session, self._running.peer)):
                fields["pacer"] = None
        reporter.on_event(event, fields)
        session.event(event, **fields)
        if event == "digest" and self.exporter is not None:
            self.exporter.digest(fields["commit"], fields["digest"])
        if self._on_finished is not None and event == "state" and fields["state"] == "finished":
            self._on_finished()

    async def on_head(self, position: Position) -> None:
        peer = self._running.peer
        # Exports of diverged weights would replace the last good ones, from which a new run can start.
        if self.exporter is not None and (peer.finished or not self._running.divergence.is_diverged):
            await self.exporter.head(position, peer.replica.params)
        if self._on_head is not None:
            await self._on_head(position, peer.replica.params)


async def _supervise(
    running: Running, beside: Sequence[Coroutine[Any, Any, None]], exporter: Exporter | None,
    afterwards: Afterwards | None,
) -> None:  # fmt: skip
    """Run the peers until they end, a signal arrives or one of ``beside`` fails, and then do the final work."""
    session, peer = running.session, running.peer
    failures: list[BaseException] = []
    told = asyncio.Event()

    def stop_peers() -> None:
        if session.steering is not None and told.is_set():
            session.steering.follower.stop()
        for each in running.peers:
            each.stop()

    def on_signal() -> None:
        told.set()
        stop_peers()

    def on_done(task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        # After the run the peer only serves its state, so a failed trainer does not matter.
        if error is not None and not failures and not (running.is_training and peer.finished):
            failures.append(error)
            stop_peers()

    tasks = [asyncio.create_task(work) for work in beside]
    for task in tasks:
        task.add_done_callback(on_done)
    try:
        with on_signals(on_signal):
            try:
                has_left = await _leaves(session, running.peers, told)
            except Superseded:
                if exporter is not None:
                    await exporter.close(partial(_wait, told))
                raise
            if not has_left:
                lost = "; the inner steps since they were last saved are lost" if peer.progress.steps else ""
                running.warn(f"this peer was still busy {IN_ORDER:.0f} s after it had been asked to end{lost}")
                return
            if exporter is not None:
                await exporter.close(partial(_wait, told))
            if afterwards is not None:
                await afterwards(partial(_wait, told))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        running.reporter.tell(running.peers)  # Log the final counters.
    if failures:
        raise failures[0]
    if running.is_training and peer.finished:
        note_progress(running)
        running.divergence.check()


def _has_links(session: Session, peer: Peer) -> bool:
    """Return whether a link can slow the run down. On one machine, only a bandwidth cap acts as one."""
    caps = session.transport.caps
    if min(caps.upload, caps.download) < math.inf:
        return True
    records = [known.record for known in peer.directory.known.values() if known.record is not None]
    addresses = [address for record in records for address in record.addresses]
    return not is_one_machine([*session.transport.addresses(), *addresses])


async def _leaves(session: Session, peers: Sequence[Peer], told: asyncio.Event) -> bool:
    """Run the peers until they stop. Return False if they had to be cancelled after a signal."""
    running = asyncio.create_task(run_together(peers, session.attending))
    try:
        if await _wait(told, running, IN_ORDER):
            await running
            return True
        return False
    finally:
        if not running.done():
            running.add_done_callback(lambda task: task.cancelled() or task.exception())  # Mark its error as seen.
            running.cancel()
            await asyncio.wait({running}, timeout=CUT_OFF)


async def _wait(told: asyncio.Event, task: asyncio.Future[None], grace: float) -> bool:
    """Implement :data:`Waiting`. ``told`` is set when a signal arrives."""
    telling: asyncio.Future[Any] = asyncio.create_task(told.wait())
    try:
        await asyncio.wait({task, telling}, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait([task], timeout=grace)
    finally:
        telling.cancel()
    return task.done()
