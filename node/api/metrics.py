"""Averages the values of :meth:`.run.Run.log` over each outer step."""

from collections.abc import Mapping
from typing import SupportsFloat

import torch

from atoll.node.islands.loop_channel import Note
from atoll.protocol.base.errors import UsageError
from atoll.protocol.watch.named_metrics import MAX_METRICS, check_metrics


class Metrics:
    """The metrics of the current outer step."""

    def __init__(self) -> None:
        self._outer_step = 0
        self._names: set[str] = set()
        self._sums: dict[str, tuple[float, int]] = {}
        self._unsent: set[str] = set()

    def add(self, outer_step: int, values: Mapping[str, SupportsFloat]) -> bool:
        """Add values, and return whether one is the first of its name at this outer step. Raises ``UsageError``."""
        checked = check_metrics({name: v.detach() if isinstance(v, torch.Tensor) else v for name, v in values.items()})
        if len(names := self._names.union(checked)) > MAX_METRICS:
            raise UsageError(f"a run has at most {MAX_METRICS} metrics, and {min(names - self._names)} is one more")
        if outer_step != self._outer_step:
            self._outer_step, self._sums, self._unsent = outer_step, {}, set()
        known = len(self._sums)
        for name, value in checked.items():
            total, count = self._sums.get(name, (0.0, 0))
            self._sums[name] = total + value, count + 1
        self._names = names
        self._unsent.update(checked)
        return len(self._sums) > known

    def take(self) -> Note | None:
        """Return the means that have changed since the last call, if any."""
        means = {name: total / count for name, (total, count) in self._sums.items() if name in self._unsent}
        self._unsent.clear()
        return Note(metrics=means, outer_step=self._outer_step) if means else None
