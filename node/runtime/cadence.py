"""Picks the outer steps at which something happens every so many of them."""


class Cadence:
    """Follows the outer steps of one chain. Asking about the same step again gives the same answer."""

    def __init__(self) -> None:
        self._step = -1
        self._previous_step = -1

    def is_due(self, step: int, every: int, *, may_skip: bool) -> bool:
        """Return whether ``step`` is a multiple of ``every``, or the first one after a multiple that was skipped.

        With ``may_skip`` and ``every`` at 10, a chain that goes from step 9 to step 11 is due at 11.
        """
        if step != self._step:
            self._previous_step = self._step
            self._step = step
        has_skipped = may_skip and self._previous_step >= 0 and step // every > self._previous_step // every
        return step % every == 0 or has_skipped
