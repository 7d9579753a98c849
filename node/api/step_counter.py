"""Counts a loop's steps and samples, and measures how long a step takes."""

import operator
import statistics
import time
from collections import deque
from typing import SupportsFloat

import torch

from atoll.node.islands.shared_memory import Counters
from atoll.protocol.base.errors import UsageError

RECENT_STEPS = 9
"""The step time is the median of this many steps, so that a pause does not change it."""


def as_count(name: str, value: int) -> int:
    """Return an argument of :meth:`.run.Run.step` as a count. Raises :class:`UsageError` if it is none."""
    try:
        count = operator.index(value)
    except TypeError:
        count = -1
    if not 0 <= count < 1 << 40:
        raise UsageError(f"{name} must be the number of {name} in this step, not {value!r}")
    return count


class StepCounter:
    """The totals since the loop has joined, in the form that the peer reads."""

    def __init__(self) -> None:
        self.totals = Counters()
        self._step_times: deque[float] = deque(maxlen=RECENT_STEPS)
        self._begun = time.monotonic()

    def begin(self) -> None:
        """Start the clock for the next step, so that the wait for a round does not count."""
        self._begun = time.monotonic()

    def count(self, samples: int, loss: SupportsFloat | None) -> None:
        totals = self.totals
        now = time.monotonic()
        if loss is not None:
            totals.loss = float(loss.detach() if isinstance(loss, torch.Tensor) else loss)
        self._step_times.append(max(now - self._begun, 1e-6))
        totals.steps += 1
        totals.tokens += samples
        totals.step_time = statistics.median_low(self._step_times)
        totals.begun = now
        totals.rate = samples / totals.step_time
