"""Decides whether and when a trainer child that has ended is started again."""

from __future__ import annotations

from atoll.protocol.base.errors import AtollError, ResourceError

from .watchdog import Watchdog

MAX_RESTARTS = 5
"""The most consecutive restarts. The count resets after a child has lived for ``HEALTHY`` seconds. A death does not
count if more frugal settings may help, or if memory ran out after some child had trained."""
HEALTHY = 600.0
RESTART_DELAY = 0.5
"""Seconds before the first restart. The delay doubles each time, so that a crash loop does not occupy a core."""
LONGEST_DELAY = 300.0
"""The longest delay between two attempts to start a child during a memory shortage, in seconds."""


class Restarts:
    """What one trainer's earlier children have shown. A stage passes it on from one supervisor to the next."""

    def __init__(self) -> None:
        self.delay = 0.0
        """Seconds to wait before the next child is started."""
        self.was_ready = False
        """Whether any child has become ready."""
        self.has_trained = False
        """Whether any child that has ended made a step."""
        self.recompute = False
        """Whether a stage ran out of memory while it kept its activations."""
        self.watchdog = Watchdog()
        self.forgive()

    def forgive(self) -> None:
        """Forget the failures so far, because their cause is gone."""
        self._in_a_row = self._counted = self._shortages = 0

    def count(self, failure: AtollError, lived: float, *, is_shrunk: bool, is_waiting: bool) -> AtollError | None:
        """Count the end of a child. Set ``delay`` and return None, or return the error with which to give up.

        Args:
            failure: Why the child ended.
            lived: The seconds for which it ran.
            is_shrunk: Whether the next child needs less memory.
            is_waiting: Whether memory is missing that an earlier child had.
        """
        if lived > HEALTHY:
            self.forgive()
        self._in_a_row += 1
        self._shortages += is_waiting
        self._counted += not is_shrunk and not is_waiting
        if self._counted > MAX_RESTARTS or not isinstance(failure, ResourceError):
            kind = ResourceError if isinstance(failure, ResourceError) else type(failure)
            again = f"was started {self._in_a_row} times in a row and failed again" if self._in_a_row > 1 else "failed"
            return kind(f"the trainer {again}: {failure}")
        doublings = self._shortages if is_waiting else max(self._counted - 1, 0)
        self.delay = min(RESTART_DELAY * 2 ** min(doublings, 30), LONGEST_DELAY)
        return None
