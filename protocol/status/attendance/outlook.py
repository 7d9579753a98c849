"""Applies the forecast to the rest of a run: when it will end, and whether its standstill is a usual one."""

from dataclasses import dataclass

import msgspec

from atoll.protocol.watch.outlook import LATEST, Outlook

from .forecast import MISSED, Attendance
from .hours import DAY

LEAST_DECAY = 0.13
"""The share of a run's tokens that its server leaves to the decay of the learning rate, even if it then ends late."""
WEEK = 7 * DAY


class Timetable(msgspec.Struct, frozen=True):
    """A run's date and hours, and what its server may do to keep the date."""

    until: float | None = None
    hours: str = ""
    max_tokens: int = 0
    """The tokens of the whole run up to which the server may raise the budget."""
    tuned_steps: int = 0
    """The outer step up to which the server fits the budget to the date: where the decay begins, or else 0."""


@dataclass(frozen=True, kw_only=True)
class Progress:
    """Where a run stands."""

    phase: int
    outer_step: int
    tokens: int
    tokens_left: float | None
    """The rest of the budget, if it is known."""
    since: float
    """The Unix time of the last outer step or change, or else that at which the monitor started."""
    round_seconds: float = 0.0


def outlook_of(attendance: Attendance, timetable: Timetable, progress: Progress, now: float) -> Outlook:
    """Return the outlook at the Unix time ``now``."""
    round_seconds = min(max(progress.round_seconds, 0.0), now)  # It rests on the times that peers report.
    start = min(max(progress.since, now - round_seconds), now)  # The round in flight has done some work.
    tokens_left = progress.tokens_left
    mean_speed = attendance.tokens_between(now, now + WEEK) / WEEK
    is_tuned = timetable.until is not None and progress.outer_step < timetable.tuned_steps
    aim = None
    if timetable.until is not None and tokens_left is not None:
        possible = attendance.tokens_between(start, timetable.until)
        possible = max(possible - attendance.reserve(progress.tokens + possible), 0.0)
        aim = min(attendance.time_of(possible, start), timetable.until)
        if is_tuned:
            least = min(tokens_left, progress.tokens * LEAST_DECAY / (1 - LEAST_DECAY))
            most = max(tokens_left, timetable.max_tokens - progress.tokens)
            tokens_left = min(max(possible, least), most)
    end = None
    if tokens_left is not None and mean_speed:
        end = _known(attendance.time_of(tokens_left, start))

    if progress.outer_step:
        is_ordinary = attendance.is_ordinary(progress.since, now)
    else:  # The first volunteers need some time to install atoll.
        is_ordinary = attendance.usual_seconds(progress.since, now) <= MISSED
    return Outlook(
        phase=progress.phase,
        time=now,
        until=timetable.until,
        aim=aim,
        end=end,
        resumes_at=_known(attendance.next_attendance(now)) if is_ordinary else None,
        round_seconds=round_seconds,
        mean_speed=mean_speed,
        is_tuned=is_tuned,
    )


def _known(time: float) -> float | None:
    return time if time <= LATEST else None
