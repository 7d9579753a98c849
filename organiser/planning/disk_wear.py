"""Predicts what the nodes of a planned run write to their disks, and spaces the checkpoints to spare them.

A node does not skip checkpoints by itself. All peers then hold the same ones, so a newcomer can download from several.
"""

import math
from dataclasses import asdict, replace
from typing import Any

from atoll.node.sizing.host import HostSettings
from atoll.node.sizing.writes import (
    DAILY_WRITES,
    DAY,
    DiskWrites,
    Workday,
    disk_writes,
    pause_writes,
    sparing_interval,
)
from atoll.protocol.base.units import human_bytes

from .lanes import stage_of
from .prediction import Prediction, predict


def with_sparing_checkpoints(found: Prediction) -> Prediction:
    """Return the prediction with checkpoints so rare that a node with its state in RAM keeps the daily limit."""
    if not _finishes(found):
        return found
    shape = stage_of(found.job.shape, found.settings.stages)
    interval = max(
        sparing_interval(shape, _in_ram(kind.host), _workday(found, index), found.finish)
        for index, kind in enumerate(found.needs)
    )
    if interval == found.job.checkpoint_every:
        return found
    return predict(replace(found.job, checkpoint_every=interval), found.settings)


def writes_of(found: Prediction, kind: int) -> DiskWrites:
    """Return the daily writes of one of the machines with this index, with all the stages that it holds."""
    needs = found.needs[kind]
    writes = disk_writes(stage_of(found.job.shape, found.settings.stages), needs.host, _workday(found, kind))
    parts = {name: needs.peers * size for name, size in asdict(writes).items()}
    return DiskWrites(**parts | {"data": writes.data})  # Only the first stage reads the data.


def describe(found: Prediction, *, unless_below: float = 0.0) -> str | None:
    """Say what the busiest node writes, unless that is below so many bytes or the run cannot finish."""
    if not _finishes(found):
        return None
    writes = writes_of(found, _busiest(found))
    share = min(found.finish / DAY, 1)
    if share * writes.total < unless_below:
        return None
    period = "a day on a node" if share == 1 else "on a node in the whole run"
    text = f"about {human_bytes(share * writes.total)} {period}"
    if share * writes.total >= DAILY_WRITES:
        if writes.offloaded:
            text += f" (more RAM would save {human_bytes(share * writes.offloaded)})"
        elif 2 * writes.data > writes.total:
            text += " (mostly training data)"
    return f"{text}, and up to {human_bytes(_pause(found))} for each pause"


def to_json(found: Prediction) -> dict[str, Any] | None:
    """Return the busiest node's writes in bytes, or None if the run cannot finish."""
    if not _finishes(found):
        return None
    writes = writes_of(found, _busiest(found))
    return {
        "per_day": writes.total,
        "parts": asdict(writes),
        "per_pause": _pause(found),
        "checkpoint_every": found.job.checkpoint_every,
    }


def _finishes(found: Prediction) -> bool:
    return found.fits and math.isfinite(found.finish)


def _in_ram(settings: HostSettings) -> HostSettings:
    return replace(settings, on_disk=frozenset())


def _busiest(found: Prediction) -> int:
    return max(range(len(found.needs)), key=lambda kind: writes_of(found, kind).total)


def _pause(found: Prediction) -> int:
    shape = stage_of(found.job.shape, found.settings.stages)
    return max(kind.peers * pause_writes(shape, kind.host) for kind in found.needs)


def _workday(found: Prediction, kind: int) -> Workday:
    averaging = found.round
    # Besides its own group's average and the other groups', a node receives the contributions that it reduces.
    reduced = max(averaging.received[kind] / averaging.average - found.groups, 0)
    return Workday(
        round_seconds=found.cycle / found.settings.fragments / found.groups,
        steps_per_round=found.stretch,
        reduced=max(reduced, 1 - averaging.helped) / found.groups,
        data=found.job.data.written(found.job.tokens, found.replicas) * DAY / found.finish,
    )
