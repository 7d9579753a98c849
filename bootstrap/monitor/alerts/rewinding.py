"""Finds the outer step to which a run must go back to lose the unchecked work of members that have failed audits."""

from collections.abc import Iterable, Sequence

from atoll.protocol.audit.records import TrackRecord
from atoll.protocol.status.updates import PhaseRow


def last_checked_step(named: Iterable[TrackRecord], phases: Sequence[PhaseRow]) -> int | None:
    """Return the last outer step without unchecked work of these members, or None if rewinds have undone all of it."""
    rewinds = [phase for phase in phases if phase.action == "rewind"]

    def is_undone(record: TrackRecord) -> bool:
        later = [rewind for rewind in rewinds if rewind.number > record.failed[-1].phase]
        return any(rewind.outer_step <= record.checked_step for rewind in later)

    return min((record.checked_step for record in named if not is_undone(record)), default=None)


def nearest_restorable(outer_step: int, restorable: Iterable[tuple[int, int]]) -> int | None:
    """Return the latest step in the archive's ranges that is not after ``outer_step``, if there is one."""
    return max((min(last, outer_step) for first, last in restorable if first <= outer_step), default=None)
