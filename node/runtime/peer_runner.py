"""Runs the peers of a session's chains, with their events, progress, checks and exports."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import atoll
from atoll.node.data.tokens.token_mix import stored_mix
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import DataConfig
from atoll.node.monitor.divergence import NODE_REMEDY, DivergenceDetector
from atoll.node.monitor.events import last_event
from atoll.node.monitor.health import divergence_of
from atoll.node.monitor.pacer_check import PacerCheck, is_one_machine
from atoll.protocol.averaging.island import Island
from atoll.protocol.base.errors import NonFinite
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.base.process_limits import return_freed_memory
from atoll.protocol.base.refusal_log import Events
from atoll.protocol.base.shutdown import aside, on_signals
from atoll.protocol.base.vectors import SMALL, Floats
from atoll.protocol.engine.peer import Peer
from atoll.protocol.libp2p.nat.reachability import Finding, ReachabilityWatch
from atoll.protocol.libp2p.peers.shortcuts import is_public
from atoll.protocol.phases.follower import Superseded
from atoll.protocol.rules.commits import Position
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.connection import has_relay
from atoll.protocol.wire.transport import PeerId

from .contribution_log import FOLDER, Contributions
from .exporter import Exporter, Waiting
from .options import Finish
from .peer_checks import IdentityCheck, report_dropped_packets, report_unreachable
from .progress import IDLE as IDLE
from .progress import PROGRESS_EVERY as PROGRESS_EVERY
from .progress import ProgressReporter
from .progress import UseOfTime as UseOfTime
from .session import Session
from .stay_awake import stay_awake_until

IN_ORDER = 5.0
"""Seconds that a peer gets to stop cleanly, so that Ctrl-C ends a node within ten.

Up to 4 of them go to disk writes. A peer takes longer only if its trainer hangs, is in a long step, or is computing the
initial weights.
"""
CUT_OFF = 2.0
"""Seconds that a peer gets to clean up after it has been cancelled."""


def saving_every(parameters: int) -> float:
    """Return the default seconds between saves of uncommitted progress, which is stored as float32.

    The interval limits writes to 1 MB/s (32 TB a year) to spare the disk. It is capped at 15 minutes, so models above
    225M parameters write more.
    """
    return min(max(4 * parameters / 1e6, 5.0), 900.0)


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
    on_head: Callable[[Position, Floats], Coroutine[Any, Any, None]] | None = None,
    afterwards: Callable[[Waiting], Coroutine[Any, Any, None]] | None = None, over: Callable[[], None] | None = None,
    make_peer: Callable[..., Peer] = Peer, others: Sequence[Peer] = (),
) -> None:  # fmt: skip
    """Run the peer, with its events, progress and exports, until the run ends or a signal arrives.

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
    identity, steering = IdentityCheck(session), session.steering
    try:
        divergence = await divergence_detector(session)
        await identity.prepare()
    except BaseException:
        for work in beside:
            work.close()
        raise
    counted, reporter = session.transport.bytes_sent if session.manifest.phase else 0, ProgressReporter(session)
    pacer_check = PacerCheck()
    exporter = Exporter(session, export) if export is not None else None

    def events(event: str, /, **fields: Any) -> None:
        nonlocal counted
        if event == "commit":
            # Nearly all bytes sent since the previous commit belong to this round.
            sent = session.transport.bytes_sent
            fields["bytes_sent"], counted = sent - counted, sent
            fields |= reporter.use.of(peer)
        if event == "link":
            has_paused = pacer_check.has_paused(reporter.use.of(peer))
            if fields["pacer"] and not (has_paused and _has_links(session, peer)):
                fields["pacer"] = None
        reporter.on_event(event, fields)
        session.event(event, **fields)
        if event == "digest" and exporter is not None:
            exporter.digest(fields["commit"], fields["digest"])
        if over is not None and event == "state" and fields["state"] == "finished":
            over()

    async def head(position: Position) -> None:
        # Exports of diverged weights would replace the last good ones, from which a new run can start.
        if exporter is not None and (peer.finished or not divergence.is_diverged):
            await exporter.head(position, peer.replica.params)
        if on_head is not None:
            await on_head(position, peer.replica.params)

    def warn(message: str) -> None:
        session.event("warning", message=message)

    witnesses = None
    if keep_contributions:
        witnesses = Contributions(session.folder / FOLDER, keep_contributions, warn=warn)
    peer = build_peer(
        session, events, make_peer, island=island, name=name, reachable=reachable, on_head=head,
        linger=float("inf") if finish is Finish.stay else 30.0, keep_every=keep_every, witnesses=witnesses,
    )  # fmt: skip
    peers = [peer, *others]
    if ask and steering is not None:
        for each in peers:
            each.set_reachable(steering.is_reachable)
    if on_peer is not None:
        on_peer(peer)
    failure: BaseException | None = None
    told = asyncio.Event()

    def stop_peers() -> None:
        if steering is not None and told.is_set():
            steering.follower.stop()
        for each in peers:
            each.stop()

    def ended(task: asyncio.Task[None]) -> None:
        nonlocal failure
        # After the run the peer only serves its state, so a failed trainer does not matter.
        over = island is not None and peer.finished
        if not task.cancelled() and task.exception() is not None and failure is None and not over:
            failure = task.exception()
            stop_peers()

    if ask and session.transport.listening():
        beside = (*beside, _watch_reachability(session, peers))
    if island is not None:
        beside = (*beside, report_unreachable(session, peer), _watch_divergence(peer, divergence))
        beside = (*beside, report_dropped_packets(session, peer), stay_awake_until(lambda: peer.finished, warn))
    beside = (*beside, identity.run(peer))
    tasks = [asyncio.create_task(work) for work in (reporter.run(peers), reporter.follow_forecast(), *beside)]
    for task in tasks:
        task.add_done_callback(ended)
    try:

        def stop() -> None:
            told.set()
            stop_peers()

        with on_signals(stop):
            try:
                has_left = await _leaves(session, peers, told)
            except Superseded:
                if exporter is not None:
                    await exporter.close(partial(_wait, told))
                raise
            if not has_left:
                lost = "; the inner steps since they were last saved are lost" if peer.progress.steps else ""
                session.event(
                    "warning", message=f"this peer was still busy {IN_ORDER:.0f} s after it had been asked to end{lost}"
                )
                return
            if exporter is not None:
                await exporter.close(partial(_wait, told))
            if afterwards is not None:
                await afterwards(partial(_wait, told))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        reporter.tell(peers)  # Log the final counters.
    if failure is not None:
        raise failure
    if island is not None and peer.finished:
        _note_divergence(peer, divergence)
        divergence.check()


def _has_links(session: Session, peer: Peer) -> bool:
    """Return whether a link can slow the run down. On one machine, only a bandwidth cap acts as one."""
    caps = session.transport.caps
    if min(caps.upload, caps.download) < math.inf:
        return True
    records = [known.record for known in peer.directory.known.values() if known.record is not None]
    addresses = [address for record in records for address in record.addresses]
    return not is_one_machine([*session.transport.addresses(), *addresses])


async def divergence_detector(session: Session) -> DivergenceDetector:
    """Return a detector that remembers whether the session's peer had diverged before, unless that was rewound."""
    before = await aside(partial(divergence_of, session.folder / EVENT_FILE, across_restarts=True))
    if before and int(before.get("phase") or 0) < session.phase.last_rewind:
        before = {}
        session.event("recovered", outer_step=session.phase.outer_step)
    now = session.phase
    kinds = ["lowest_loss"]
    if DataConfig.from_table(now.manifest.data).source == "private":  # A restart may bring other files.
        kinds.append("start")
    lowest = await aside(partial(last_event, session.folder / EVENT_FILE, kinds))
    number = int(lowest.get("phase") or 0)
    then = now.line[min(number, now.number)]
    if number > now.number or not _are_comparable(then, now):
        lowest = {}
    return DivergenceDetector(
        spec_of(session.model).vocabulary,
        session.event,
        before,
        float(lowest.get("loss") or math.inf),
        token_mix=stored_mix(lowest.get("token_mix")),
        has_new_data=_has_new_data(then, now),
        sees_data=now.manifest.stages.count == 1,
    )


def _has_new_data(then: Phase, now: Phase) -> bool:
    ignored = {"positions": None}  # They only say how far the same sources have been read.
    return {**then.manifest.data, **ignored} != {**now.manifest.data, **ignored}


def _are_comparable(then: Phase, now: Phase) -> bool:
    """Return whether a rise above a loss of the phase ``then`` would be a divergence."""
    old, new = then.manifest, now.manifest
    if now.last_rewind > then.number or _has_new_data(then, now):
        return False
    # A stage cannot rule out harder data, so it needs a changed optimizer to blame.
    return new.stages.count == 1 or (new.inner, new.outer) != (old.inner, old.outer)


async def _watch_divergence(peer: Peer, detector: DivergenceDetector) -> None:
    while not peer.finished:
        await asyncio.sleep(PROGRESS_EVERY)
        try:
            _note_divergence(peer, detector)
        except NonFinite as error:
            # A run that can be rewound still needs its nodes.
            if not peer.manifest.access.steerable or NODE_REMEDY in str(error):
                raise


def _note_divergence(peer: Peer, detector: DivergenceDetector) -> None:
    progress = peer.progress
    detector.on_progress(
        peer.transport.now(), outer_step=peer.head.outer_step, loss=progress.loss,
        work=peer.contributed + progress.tokens, skipped=int(progress.fields.get("skipped", 0)), is_last=peer.finished,
        token_mix=progress.token_mix,
    )  # fmt: skip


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


async def _watch_reachability(session: Session, peers: Sequence[Peer]) -> None:
    """Test whether others can connect to this peer, log the result, and act as a DHT client if not."""

    async def is_at_home() -> bool:
        return has_relay(session.transport.addresses()) and await session.transport.is_in_servers_home()

    async def told(finding: Finding) -> None:
        if finding.reachable and not any(map(is_public, finding.seen)) and await is_at_home():
            # Only neighbours have connected, so the others need the relay.
            finding = replace(finding, reachable=False, seen=(), answers=0)
        session.transport.reached_at(finding.outside)
        await session.transport.serve_dht(finding.reachable)
        if session.steering is not None:
            session.steering.is_reachable = finding.reachable
        for peer in peers:
            peer.set_reachable(finding.reachable)
        session.event(
            "reachable", reachable=finding.reachable, ports=list(finding.ports), seen=list(finding.seen),
            answers=finding.answers, relayed=has_relay(session.transport.addresses()),
            proxied=session.transport.proxy is not None,
        )  # fmt: skip
        if session.transport.caps.is_helper and not finding.reachable:
            session.event("warning", message="this helper gets no work until peers can connect to its port")

    def may_ask(peer: PeerId) -> bool:
        # A node of the same box proves nothing, and its silence would keep a small run from reaching a verdict.
        if peer in session.transport.local_peers:
            return False
        is_admitted = session.manifest.admits(peer, session.transport.passes)
        return is_admitted or session.transport.admission.is_bootstrap(peer)  # A bootstrap peer needs no listing.

    if await is_at_home():  # The server cannot test this peer from outside, and peers behind NAT cannot either.
        ports = tuple(dict.fromkeys(port for _, port in session.transport.listening()))
        await told(Finding(reachable=False, ports=ports, seen=(), answers=0))
    known = partial(list[PeerId], peers[0].directory.known)
    await ReachabilityWatch(session.transport, known, told, may_ask).run()
