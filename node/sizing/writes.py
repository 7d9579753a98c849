"""The bytes that a node writes to its disk in a day, which wear out an SSD.

Scratch files count in full, although Linux never writes one that is deleted within about 30 seconds.
``bench/disk_writes.py`` compares the total with real nodes on a CPU.
"""

import math
from dataclasses import astuple, dataclass, replace

from atoll.protocol.base.vectors import SMALL

from .host import HostSettings, commit_bytes, contribution_bytes, offloaded_bytes
from .shape import ModelShape

DAY = 86_400.0
DAILY_WRITES = 50e9
"""The bytes a day below which a plan tries to keep a node. That is 3 % a year of an SSD that is rated for 600 TB."""
DAILY_PROGRESS = 10e9
"""The part of them that goes to saves of uncommitted progress by default."""
SHORTEST_SAVING = 5.0
"""The fewest seconds between two such saves by default."""


@dataclass(frozen=True)
class Workday:
    """How fast a run goes, and what one node does in it besides training."""

    round_seconds: float
    """The time from one commit to the next."""
    steps_per_round: float = 1.0
    """The outer steps that a commit takes. A round that holds more than its planned tokens skips some."""
    reduced: float = 1.0
    """What the node averages for the others in a round, as a multiple of one contribution."""
    keep_every: float | None = None
    """The node's ``--keep-every``, or None for the default."""
    data: float = 0.0
    """The bytes of training data that it writes in a day."""


@dataclass(frozen=True)
class DiskWrites:
    """The bytes that a node writes in a day of training, by purpose."""

    checkpoints: int
    exports: int
    """The weights that are exported with each checkpoint, and their scratch copies."""
    log: int
    evidence: int
    progress: int
    """The saves of uncommitted progress, and their scratch copies."""
    offloaded: int
    """The memory-mapped vectors, which every round changes."""
    data: int

    @property
    def total(self) -> int:
        return sum(astuple(self))


def saving_every(parameters: int) -> float:
    """Return the default seconds between saves of uncommitted progress, which keep to :data:`DAILY_PROGRESS`.

    The interval starts again with each commit, so a large model is saved only when its node leaves.
    """
    return max(DAY * _saved_bytes(parameters) / DAILY_PROGRESS, SHORTEST_SAVING)


def disk_writes(shape: ModelShape, settings: HostSettings, day: Workday) -> DiskWrites:
    """Return what a node writes while it trains. Its start and its pauses (:func:`pause_writes`) come on top."""
    rounds = DAY / day.round_seconds
    checkpoints = rounds * min(day.steps_per_round / settings.checkpoint_every, 1)
    keep_every = saving_every(shape.trained) if day.keep_every is None else day.keep_every
    saves = 0
    if keep_every and settings.fragments == 1:
        saves = math.floor(day.round_seconds / keep_every)
    evidence = day.reduced * contribution_bytes(shape, settings) if settings.is_robust else 0
    changed = offloaded_bytes(shape, settings)
    if settings.shares_on_disk:  # The copy of a GPU's weights changes before a round and again after it.
        changed += 4 * shape.trained
    return DiskWrites(
        checkpoints=round(checkpoints * 8 * shape.trained),
        exports=round(checkpoints * _saved_bytes(shape.trained)),
        log=round(rounds * commit_bytes(shape, settings)),
        evidence=round(rounds * evidence),
        progress=round(rounds * saves * _saved_bytes(shape.trained)),
        offloaded=round(rounds * changed / settings.fragments),
        data=round(day.data),
    )


def pause_writes(shape: ModelShape, settings: HostSettings) -> int:
    """Return the most that a node writes when it pauses: the optimizer's state, the residual and its progress."""
    saved = settings.has_residual + (settings.fragments == 1)
    return 8 * shape.trained + saved * _saved_bytes(shape.trained)


def sparing_interval(shape: ModelShape, settings: HostSettings, day: Workday, seconds: float = DAY) -> int:
    """Return the lowest multiple of ``settings.checkpoint_every`` that keeps a node below :data:`DAILY_WRITES`.

    Newcomers and restarted nodes replay the commits since the last checkpoint. So the interval stops growing before
    these are larger than a checkpoint, or take more than a day or the whole run, even if the node then writes more.

    Args:
        shape: The model.
        settings: The run's and the node's settings.
        day: The pace of the run.
        seconds: The length of the run.
    """
    span = min(seconds, DAY)
    most_rounds = min(8 * shape.trained / max(commit_bytes(shape, settings), 1), span / day.round_seconds)
    usual = settings.checkpoint_every
    interval = usual
    while interval + usual <= most_rounds * day.steps_per_round:
        writes = disk_writes(shape, replace(settings, checkpoint_every=interval), day)
        if writes.total * span / DAY < DAILY_WRITES:
            break
        interval += usual
    return interval


def _saved_bytes(parameters: int) -> int:
    """Return the bytes for saving one vector. A large one is copied to a scratch file first."""
    copies = 2 if parameters > SMALL else 1
    return copies * 4 * parameters
