"""Divides an archive's disk space between the phases of one chain, so that states of every age stay restorable."""

import math
import sys
from collections.abc import Callable, Sequence

from .history import BUDGET, History
from .restore_points import Segment

MAX_CHECKPOINTS = 48
"""The most checkpoints that are kept, however small they are."""
SERIES = 8
"""The number of checkpoints that take precedence over averages, because only they reach far back."""
PROMISE = 120.0
"""Seconds for which trimming waits after a state was offered."""
MOST_DEFERRED = 360.0
"""The most seconds for which repeated offers can defer trimming."""


def wanted_budget(parameters: int) -> int:
    """Return the bytes in which an archive of a model of this size keeps a whole series, and some averages."""
    checkpoint_bytes = 8 * parameters  # The weights and the outer momentum, in float32.
    return max(BUDGET, (SERIES + 2) * checkpoint_bytes)


def checkpoints_within(budget: int, size: int) -> int:
    """Return how many checkpoints of ``size`` bytes an archive keeps.

    They get half of the budget, or as much more of it as :data:`SERIES` checkpoints need. With checkpoints of 1 GB, a
    budget of 30 GB keeps 15, one of 10 GB keeps 8, and one of 5 GB keeps 5. A budget for fewer than two keeps none.
    """
    if 2 * size > budget:
        return 0
    in_half_the_budget = budget // 2 // size
    series = min(budget // size, SERIES)
    return min(max(in_half_the_budget, series), MAX_CHECKPOINTS)


def kept_steps(count: int, outer_steps: int, every: int) -> list[int]:
    """Predict the outer steps of the ``count`` checkpoints that are left at the end of a run."""
    every = max(every, outer_steps // 10_000)  # This bounds the length of the loop.
    steps: list[int] = []
    for step in range(every, outer_steps + 1, every):
        steps.append(step)
        if len(steps) > count:
            del steps[least_needed(steps, every)]
    return steps


def least_needed(steps: Sequence[int], every: int) -> int:
    """Return the position of the checkpoint whose removal leaves the smallest gap, relative to the gap's age.

    Repeated, this spaces any number of checkpoints geometrically over the whole run. The newest goes last.

    Args:
        steps: The outer steps of the checkpoints, in ascending order.
        every: The outer steps between two new checkpoints.
    """
    ages = [steps[-1] - step + every for step in (0, *steps)]
    return min(range(len(steps) - 1), key=lambda at: ages[at] / ages[at + 2], default=0)


class RunQuota:
    """The budget of all histories of one chain. What a rewind has abandoned goes first, except for its commits.

    Args:
        budget: The limit in bytes for checkpoints and averages. :func:`checkpoints_within` divides it.
        now: Returns the transport's time. Without it, a :meth:`promise` never ends.
    """

    def __init__(self, budget: int, now: Callable[[], float] = lambda: 0.0) -> None:
        self.budget = budget
        self._now = now
        self._promised_until = -math.inf
        self._deferred_since = math.inf
        """When a promise first kept :meth:`trim` from working, or infinity if none did at its last call."""
        self.histories: dict[bytes, History] = {}
        """The history of each phase, by the chain's run id."""
        self.line: list[Segment] = []
        """The segments that lead to the newest state. Nothing is removed while it is empty."""

    def _ordered(self) -> list[tuple[History, int]]:
        """Return each history with the height above which it is abandoned, oldest first."""
        histories = dict(self.histories)
        heights = {chain.run_id: sys.maxsize if end is None else end.head.height for chain, end in self.line}
        heights |= {run: -1 for run in histories if run not in heights}
        return [(histories[run], height) for run, height in heights.items() if run in histories and self.line]

    def promise(self) -> None:
        """Remove nothing for a while unless the disk is full, because a transition may name any restorable state."""
        self._promised_until = self._now() + PROMISE

    def trim(self, room: int) -> None:
        ordered = self._ordered()
        now = self._now()
        if now < min(self._promised_until, self._deferred_since + MOST_DEFERRED):
            self._deferred_since = min(self._deferred_since, now)
            return
        self._deferred_since = math.inf
        if not ordered:
            return
        most = checkpoints_within(self.budget, ordered[0][0].checkpoint_size)
        for _ in range(sum(len(history.checkpoints.all()) for history, _ in ordered) - most):
            self._drop_checkpoint()
        self._drop_averages(sum(history.used for history, _ in ordered) + room - self.budget)

    def free(self, size: int) -> bool:
        return bool(self._drop_averages(size)) or self._drop_checkpoint()

    def _drop_averages(self, size: int) -> int:
        ordered, freed = self._ordered(), 0
        abandoned = [(history, max(height, 0)) for history, height in ordered if height < sys.maxsize]
        for history, above in (*abandoned, *((history, 0) for history, _ in ordered)):
            freed += history.drop_averages(size - freed, above)
        return freed

    def _drop_checkpoint(self) -> bool:
        held = [(history, kept, top) for history, top in self._ordered() for kept in history.checkpoints.all()]
        if not held:
            return False
        at = next((at for at, (_, kept, top) in enumerate(held) if kept.head.height > top), None)
        if at is None:
            held.sort(key=lambda item: item[1].head.outer_step)
            at = least_needed([kept.head.outer_step for _, kept, _ in held], self.line[-1].chain.state.checkpoint_every)
        held[at][0].drop_checkpoint(held[at][1].id)
        return True
