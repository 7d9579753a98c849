"""The delay between the attempts of something that keeps failing."""

from __future__ import annotations


class RetryDelay:
    """A delay in seconds that doubles with each attempt: from 1 to at most 5, it is 1, 2, 4, 5, 5 and so on."""

    def __init__(self, first: float, longest: float) -> None:
        self._first = first
        self._longest = longest
        self._seconds = first

    def next(self) -> float:
        """Return the delay before the next attempt."""
        seconds = self._seconds
        self._seconds = min(2 * seconds, self._longest)
        return seconds

    def reset(self) -> None:
        """Start again from the first delay, as after a success."""
        self._seconds = self._first
