"""The time between the rounds of a run, as one peer has seen it."""

import statistics
from collections import deque
from collections.abc import Callable

RECENT = 8
"""The number of intervals that are remembered."""


class Period:
    """Times the changes of a peer's outer step. ``now`` is the clock."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._step = -1
        self._stepped_at = now()
        self._intervals: deque[float] = deque(maxlen=RECENT)

    def note(self, outer_step: int) -> None:
        """Record the outer step of a new head."""
        if outer_step == self._step:
            return
        if self._step >= 0:
            self._intervals.append(self.elapsed())
        self._step = outer_step
        self._stepped_at = self._now()

    def elapsed(self) -> float:
        """Return the seconds since the last outer step, or since the start."""
        return self._now() - self._stepped_at

    def shorter(self) -> float:
        """Return an estimate that one long wait does not raise, for limits that a peer must not be able to stretch."""
        last_two = list(self._intervals)[-2:]
        return statistics.median_low([*last_two, self.elapsed()])

    def longer(self) -> float | None:
        """Return an estimate that a few quick rounds do not lower, or None before the second outer step."""
        return statistics.median_high(self._intervals) if self._intervals else None
