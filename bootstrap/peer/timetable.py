"""A server's timetable: the run's date and hours, and what the server may do to keep the date."""

from itertools import pairwise

from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.attendance.outlook import Timetable
from atoll.protocol.status.attendance.record import RunDate

DECAY_FROM = 0.8
"""The share of the learning-rate schedule after which its decay begins."""


def timetable_of(stated: RunDate, phase: Phase, server: str, now: float) -> Timetable:
    """Return the timetable of the server with this peer id. A budget that the owner has set replaces the date."""
    permission = phase.manifest.tuning
    until = stated.in_force(permission.until)
    if until is None or "budget.rounds" in permission.keep:
        return Timetable(hours=stated.hours)
    if stated.may_tune and not phase.tuning_refusal(server, now):
        return Timetable(until, stated.hours, permission.max_tokens, _decay_step(phase.manifest))
    return Timetable(None if _is_extended_by_amount(phase) else until, stated.hours)


def _is_extended_by_amount(phase: Phase) -> bool:
    """Return whether the run's last extension has left its date as it was."""
    for later, earlier in pairwise(reversed(phase.line)):
        if later.transition is not None and later.transition.kind == "extend":
            return later.manifest.tuning.until == earlier.manifest.tuning.until
    return False


def _decay_step(manifest: Manifest) -> int:
    start = float(manifest.inner.get("schedule_start", 0))
    done = float(manifest.inner.get("schedule_done", 0))
    if done >= DECAY_FROM:
        return 0
    return round(manifest.regular_steps * (start + (1 - start) * (DECAY_FROM - done) / (1 - done)))
