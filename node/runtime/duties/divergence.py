"""Notices when a node's training diverges."""

import asyncio
import math
from functools import partial

from atoll.node.data.tokens.token_mix import stored_mix
from atoll.node.models.catalog import spec_of
from atoll.node.models.data_config import DataConfig
from atoll.node.reporting.divergence import NODE_REMEDY, DivergenceDetector
from atoll.node.reporting.events import last_event
from atoll.node.reporting.health import divergence_of
from atoll.protocol.base.errors import NonFinite
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.rules.phases import Phase

from ..session import Session
from . import DutyContext
from .progress import PROGRESS_EVERY


async def run(context: DutyContext) -> None:
    while context.is_training and not context.peer.finished:
        await asyncio.sleep(PROGRESS_EVERY)
        try:
            note_progress(context)
        except NonFinite as error:
            # The organiser can rewind the run, which then needs its nodes.
            if NODE_REMEDY in str(error):
                raise


def note_progress(context: DutyContext) -> None:
    peer, progress = context.peer, context.peer.progress
    context.divergence.on_progress(
        peer.transport.now(),
        outer_step=peer.head.outer_step,
        loss=progress.loss,
        work=peer.contributed + progress.tokens,
        skipped=int(progress.fields.get("skipped", 0)),
        is_last=peer.finished,
        token_mix=progress.token_mix,
    )


async def divergence_detector(session: Session) -> DivergenceDetector:
    """Return a detector that remembers whether the session's peer had diverged before, unless that was rewound."""
    before = await run_in_thread(partial(divergence_of, session.folder / EVENT_FILE, across_restarts=True))
    if before and int(before.get("phase") or 0) < session.phase.last_rewind:
        before = {}
        session.event("recovered", outer_step=session.phase.outer_step)
    now = session.phase
    kinds = ["lowest_loss"]
    if DataConfig.from_table(now.manifest.data).source == "private":  # A restart may bring other files.
        kinds.append("start")
    lowest = await run_in_thread(partial(last_event, session.folder / EVENT_FILE, kinds))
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
    if then.manifest.generation != now.manifest.generation:  # The same table may have given other samples.
        return True
    ignored = {"positions": None}  # They only say how far the same sources have been read.
    return {**then.manifest.data, **ignored} != {**now.manifest.data, **ignored}


def _are_comparable(then: Phase, now: Phase) -> bool:
    """Return whether a rise above a loss of the phase ``then`` would be a divergence."""
    old, new = then.manifest, now.manifest
    if now.last_rewind > then.number or _has_new_data(then, now):
        return False
    # A stage cannot rule out harder data, so it needs a changed optimizer to blame.
    return new.stages.count == 1 or (new.inner, new.outer) != (old.inner, old.outer)
