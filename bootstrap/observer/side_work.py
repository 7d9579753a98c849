"""Work that an observer does beside the validation loss, and that must neither hold it up for long nor stop it."""

import time
from collections.abc import Callable

SHARE_OF_TIME = 0.1


class SideWork:
    """Does some work, and then rests for nine times as long as that took.

    No rest follows the first attempt, which also loads the base and computes its side. A short run would otherwise
    show the untrained model until its end.

    Args:
        failure: The beginning of the warning about an error. The same warning is not repeated.
        warn: Logs a warning.
        clock: Returns seconds.
    """

    def __init__(
        self, failure: str, warn: Callable[[str], object], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._failure = failure
        self._warn = warn
        self._clock = clock
        self._rests_until = clock()
        self._is_first = True
        self._warning = ""

    def attempt[T](self, work: Callable[[], T], *, is_needed: bool) -> T | None:
        """Return the result of ``work``, or None if it fails or must wait. Needed work never waits."""
        began = self._clock()
        if began < self._rests_until and not is_needed:
            return None
        try:
            return work()
        except Exception as error:  # Not every architecture can do it, and the validation loss matters more.
            warning = f"{self._failure}: {error}"
            if warning != self._warning:
                self._warn(warning)
            self._warning = warning
            return None
        finally:
            if not self._is_first:
                self._rests_until = began + (self._clock() - began) / SHARE_OF_TIME
            self._is_first = False
