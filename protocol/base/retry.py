"""The delay between the attempts of something that keeps failing."""


def retry_delay(first: float, longest: float, failures: int) -> float:
    """Return a delay in seconds that doubles with each failure: from 1 to at most 5, it is 1, 2, 4, 5, 5 and so on."""
    return min(first * 2.0 ** min(failures, 64), longest)  # A larger power would overflow in a run of weeks.


class RetryDelay:
    """Counts the failures for :func:`retry_delay`."""

    def __init__(self, first: float, longest: float) -> None:
        self._first = first
        self._longest = longest
        self._failures = 0

    def next(self) -> float:
        """Return the delay before the next attempt."""
        self._failures += 1
        return retry_delay(self._first, self._longest, self._failures - 1)

    def reset(self) -> None:
        """Start again from the first delay, as after a success."""
        self._failures = 0
