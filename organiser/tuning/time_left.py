"""Turns the time to a run's date into seconds of training at its present speed, by the forecast of its attendance."""

import math
from collections.abc import Callable
from dataclasses import dataclass

from atoll.protocol.status.attendance.forecast import EARLY, Attendance
from atoll.protocol.status.attendance.hours import DAY, SLOT

SOON = DAY / 4
"""The seconds for which a change that is not urgent may have to wait, and for which an unusual speed is to last."""
LULL = 1.25
"""A run is in a lull if its average token is trained this many times as fast as now."""


@dataclass(frozen=True)
class TimeLeft:
    """Times in seconds at the present speed. Ten evenings of five hours are 50 hours, or 100 with half the nodes."""

    seconds: float
    """The time to the date."""
    soon: float = SOON
    """The part of it that the next hours bring."""
    last_period: float = DAY
    """The length of the last attendance before the date."""
    is_followed_by_rest: bool = False
    """Whether a run that misses the end of that attendance has to wait for the next."""
    on_calendar: Callable[[float], float] = lambda seconds: seconds
    """Returns the real seconds that pass during so many, with the standstills."""
    calendar_seconds: float | None = None
    """The real seconds to the date, if they differ. They are negative once it has passed."""
    reserve: float = 0.0
    """The part of ``seconds`` that irregular attendance may fail to bring."""

    @classmethod
    def of(
        cls, attendance: Attendance, speed: float, now: float, until: float, measured: float = 0.0, done: float = 0.0
    ) -> TimeLeft:
        """Return the time between two Unix times.

        The run has had this ``speed`` in the last ``measured`` seconds, and has trained ``done`` tokens.
        """
        # A crowd that has just come or gone is not in the record yet.
        nearby = attendance.speeds(now - measured - EARLY, now + EARLY)
        usual = min(max(speed, min(nearby)), max(nearby)) or speed
        later = now + SOON
        soon = attendance.tokens_between(now, later) / usual

        def on_calendar(seconds: float) -> float:
            if seconds <= soon:
                return attendance.time_of(seconds * usual, now) - now
            end = attendance.time_of((seconds - soon) * speed, later)
            return end - now if math.isfinite(end) else seconds

        first_hours = attendance.tokens_between(now, min(until, later)) / usual
        start, end = attendance.last_period(until)
        return cls(
            seconds=first_hours + attendance.tokens_between(later, until) / speed,
            soon=soon,
            last_period=attendance.tokens_between(start, end) / speed,
            is_followed_by_rest=attendance.usual_seconds(end, end + EARLY) < EARLY - SLOT / 2,
            on_calendar=on_calendar,
            calendar_seconds=until - now,
            reserve=attendance.reserve(done + attendance.tokens_between(now, until)) / speed,
        )

    def lateness(self, seconds: float) -> float:
        """Return the real seconds from the date to the end of so much training."""
        return self.on_calendar(seconds) - (self.seconds if self.calendar_seconds is None else self.calendar_seconds)


def is_in_lull(attendance: Attendance, speed: float, now: float) -> bool:
    week = attendance.speeds(now, now + 7 * DAY)
    return sum(expected**2 for expected in week) > LULL * speed * sum(week)
