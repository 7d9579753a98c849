"""Fits a trainer's learning-rate schedule to a run, and says when one does not fit."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from .rate_curve import SMALLEST_WARMUP_SHARE, RateCurve

SHORTEST, LONGEST = 0.9, 1.5
"""The lengths that fit a run, as multiples of its steps. A peer takes some more steps while its group forms."""
PACE_SHARE = 0.2
"""A peer's pace is judged once it has seen this share of the run, since single rounds vary."""
NEARLY_FULL = 0.9
NEARLY_ZERO = 5e-4
"""Shares of the peak rate. Three decays by a tenth, as is usual on ImageNet, stay above the second."""


@dataclass(frozen=True)
class Position:
    """Where a run is, in the optimizer steps that it plans for one peer."""

    done: float
    total: float
    progress: float
    """:attr:`Run.progress`, which differs from ``done / total`` after the run has been extended."""


class Schedule:
    """A scheduler that keeps to this peer's own steps.

    Args:
        scheduler: The scheduler.
        curve: Its curve.
        interval: The optimizer steps between two of its steps.
        remedy: What to do if it does not fit the run.
    """

    def __init__(self, scheduler: Any, curve: RateCurve, interval: int, remedy: str) -> None:
        self.scheduler, self._curve, self._interval, self._remedy = scheduler, curve, interval, remedy
        self._checked_total: float | None = None
        self._has_warned = False
        self._first: tuple[float, int] | None = None
        """The run's step and this peer's steps, when it joined or the run was rewound."""
        self._done = 0.0

    def update(self, position: Position, steps: int) -> str | None:
        """Return a warning if the schedule does not fit the run, but only once.

        Args:
            position: Where the run is.
            steps: The optimizer steps that this peer has taken.
        """
        if self._has_warned or position.progress >= 1:
            return None
        problem = self._misfit_of_pace(position, steps)
        if position.total != self._checked_total:  # The organiser may change the run's length.
            self._checked_total = position.total
            problem = self._misfit(position) or problem
        if problem is None:
            return None
        self._has_warned = True
        return (
            f"the learning-rate schedule does not fit the run of about {position.total:,.0f} steps: {problem}; "
            f"{self._remedy}"
        )

    def _misfit_of_pace(self, position: Position, steps: int) -> str | None:
        """Notice a peer that takes more or fewer steps than planned, because of its speed or its batches."""
        length = self._curve.length
        if length is not None and self.scheduler.last_epoch > length and position.progress < SHORTEST:
            return f"it has ended at {position.progress:.0%} of the run"
        if self._first is None or position.done < self._done:
            self._first = position.done, steps
        self._done = position.done
        seen, taken = position.done - self._first[0], steps - self._first[1]
        if seen < PACE_SHARE * position.total:
            return None
        now, ahead = self.scheduler.last_epoch * self._interval, position.total - position.done
        end = now + ahead * taken / seen
        if self._loses_decay(end, planned=now - taken + seen + ahead):
            return f"at its pace so far, this node will only get to step {end:,.0f}, so the decay is cut off"
        return None

    def _loses_decay(self, end: float, planned: float) -> bool:
        """Return whether much of the decay is missing if the schedule stops at ``end`` instead of ``planned``."""
        curve, interval = self._curve, self._interval
        if curve.length is not None:
            return curve.length * interval > LONGEST * end + interval
        if curve.is_endless or planned <= LONGEST * end + interval:
            return False
        return curve.rate(int(planned / interval)) < curve.rate(int(end / interval)) / 2

    def _misfit(self, position: Position) -> str | None:
        curve, interval = self._curve, self._interval
        end = max(self.scheduler.last_epoch, 0) * interval + position.total - position.done
        if curve.length is not None and not 0 < curve.length < math.inf:
            return f"its length is {curve.length}, so give the trainer a high limit such as max_steps=1_000_000"

        def rate(step: float) -> float:
            return curve.rate(int(step / interval))

        problem = _misfit_of_rates(rate, end, curve.warmup * interval)
        if problem is not None or curve.is_endless:
            return problem
        if curve.length is None:
            return _missing_decay(rate, end, curve.warmup * interval)
        length = curve.length * interval
        if length < SHORTEST * end:
            return f"it ends after {length:,.0f} steps"
        if length > LONGEST * end + interval:
            return f"it lasts {length:,.0f} steps, and this node will get to step {end:,.0f}, so the decay is cut off"
        return None


class FollowingSchedule(Schedule):
    """A scheduler whose rates follow the run, as if it had been made for the run's length.

    A warm-up in steps counts this peer's own steps, from where the run was when it joined. A schedule without a length
    is not stretched. A late peer does not repeat the warm-up, or one with short sessions would never reach the peak.
    """

    def __init__(self, scheduler: Any, curve: RateCurve, interval: int, remedy: str) -> None:
        super().__init__(scheduler, curve, interval, remedy)
        self._start: float | None = None
        """The run's step minus this peer's steps, when it joined or the run was rewound."""
        self._progress = 0.0

    def update(self, position: Position, steps: int) -> str | None:
        """Set the rates of the next step, and return a warning as :meth:`Schedule.update` does."""
        if self._start is None or position.progress < self._progress:
            self._start = position.done - steps
        self._progress = position.progress
        curve, total = self._curve, position.total
        step = self._place(position.progress * total if self._has_length else position.done, total)
        own = int((self._start + steps) / self._interval)
        if self._warmup_share(total) is not None:
            self._set(step, curve.rates(step))
        elif own < curve.warmup:  # For a slow peer, the run may have begun its decay already.
            self._set(own, list(map(min, curve.rates(own), curve.rates(max(step, curve.warmup)), strict=False)))
        else:
            step = max(step, curve.warmup)
            self._set(step, curve.rates(step))
        return super().update(position, steps)

    @property
    def _has_length(self) -> bool:
        return self._curve.length is not None and 0 < self._curve.length < math.inf

    def _warmup_share(self, total: float) -> float | None:
        """Return the share of the run that the warm-up takes, or None if it stays in steps."""
        curve = self._curve
        if curve.warmup_share is not None or curve.length is None or not self._has_length:
            return curve.warmup_share
        share = curve.warmup / curve.length
        return share if curve.warmup * self._interval >= total and share >= SMALLEST_WARMUP_SHARE else None

    def _warmup_steps(self, total: float) -> int:
        share = self._warmup_share(total)
        return self._curve.warmup * self._interval if share is None else math.ceil(share * total)

    def _place(self, done: float, total: float) -> int:
        """Return the scheduler's step for a step of the run. The parts of the schedule are stretched separately."""
        curve, warmup = self._curve, self._warmup_steps(total)
        if curve.length is None or not self._has_length or warmup >= total:
            return int(done / self._interval + 1e-6)
        corners = {0.0: 0.0, warmup: curve.warmup}
        if 0 < (decay := curve.decay * self._interval) < total - warmup:
            corners[total - decay] = curve.length - curve.decay
        corners[total] = curve.length
        return int(np.interp(done, list(corners), list(corners.values())) + 1e-6)

    def _set(self, step: int, rates: list[float]) -> None:
        if any(map(math.isnan, rates)):
            return
        for group, rate in zip(self.scheduler.optimizer.param_groups, rates, strict=False):
            if torch.is_tensor(group["lr"]):
                group["lr"].fill_(rate)
            else:
                group["lr"] = rate
        # The trainer goes on to step the scheduler, and OneCycleLR refuses a step beyond its end.
        self.scheduler.last_epoch = min(step, int(self._curve.length or 0) - 1) if self._has_length else step
        self.scheduler._last_lr = rates

    def _misfit_of_pace(self, position: Position, steps: int) -> str | None:
        return None

    def _misfit(self, position: Position) -> str | None:
        curve, total = self._curve, position.total
        if curve.length is not None and not self._has_length:
            return super()._misfit(position)
        if curve.warmup_share is None and (share := self._warmup_share(total)) is not None:
            return f"its warm-up of {curve.warmup * self._interval:,} steps is shortened to {share:.0%} of the run"

        def rate(step: float) -> float:
            return curve.rate(self._place(step, total))

        problem = _misfit_of_rates(rate, total, self._warmup_steps(total))
        if problem is not None or self._has_length or curve.is_endless:
            return problem
        return _missing_decay(rate, total, self._warmup_steps(total))


def _misfit_of_rates(rate: Callable[[float], float], end: float, warmup: int) -> str | None:
    """Describe a warm-up that takes most of the steps up to ``end``, or a rate that is zero long before it."""
    peak = rate(warmup)
    if not peak > 0:
        return None
    if warmup > end:
        return (
            f"its warm-up lasts {warmup:,} steps, so the rate never passes {100 * rate(end) / peak:.2g} % of its peak"
        )
    if warmup > end / 2 and rate(end / 2) < NEARLY_FULL * peak:
        return f"its warm-up lasts {warmup:,} steps"
    if all(rate(step) < NEARLY_ZERO * peak for step in np.linspace(0.75 * end, end, 17)):
        return "the rate is practically zero for the last quarter of the run, or longer"
    return None


def _missing_decay(rate: Callable[[float], float], end: float, warmup: int) -> str | None:
    """Describe a schedule of unknown length that decays only after ``end``."""
    peak = rate(warmup)
    stays_high = all(rate(step) > NEARLY_FULL * peak for step in np.linspace(warmup, end, 65))
    if stays_high and any(rate(end * 2**doublings) < peak / 2 for doublings in range(1, 20)):
        return "the rate decays only after the run has ended"
    return None
