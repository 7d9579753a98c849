"""Picks the outer steps at which something happens every so many of them."""

from __future__ import annotations


class Cadence:
    """Follows the outer steps of one chain. Asking about the same step again gives the same answer."""

    def __init__(self) -> None:
        self._before = self._step = -1

    def is_due(self, step: int, every: int, *, may_skip: bool) -> bool:
        """Return whether ``step`` is a multiple of ``every``, or the first one after a multiple that was skipped."""
        if step != self._step:
            self._before, self._step = self._step, step
        has_skipped = may_skip and self._before >= 0 and step // every > self._before // every
        return step % every == 0 or has_skipped
