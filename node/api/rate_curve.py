"""Reads a PyTorch learning-rate scheduler as a function of its step, without moving it."""

import bisect
import copy
import math
import warnings
from collections.abc import Callable
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any

from torch.optim import lr_scheduler

Rates = Callable[[int], list[float]]
LAST_STEP = 1 << 40
LONGEST_STAIR = 1 << 20
"""A rate that stays the same for more steps is taken to have reached its peak."""
SMALLEST_WARMUP_SHARE = 0.01
"""A warm-up may have been computed as a share of a schedule's length if it is at least this much of that."""


@dataclass(frozen=True)
class RateCurve:
    """A schedule, in the scheduler's own steps."""

    rates: Rates
    """Returns the rate of each parameter group at a step. They are NaN where the scheduler gives none."""
    warmup: int
    """The steps until the rate first reaches its peak."""
    length: float | None = None
    """The step at which it ends, if the scheduler says so. Lightning may have given it infinity or -1."""
    decay: int = 0
    """The steps of a final decay whose length is set by itself, as in warmup-stable-decay."""
    is_endless: bool = False
    """Whether it is known to need no end, as the inverse square root does."""
    warmup_share: float | None = None
    """The share of the length that the warm-up was given as, if it was not given in steps."""

    def rate(self, step: int) -> float:
        """Return the sum over the groups, which has the shape of the schedule."""
        return sum(self.rates(step))

    def up_to(self, limit: float) -> RateCurve:
        """Return the curve with a trainer's ``limit`` as its length, if it states none and was made for that one.

        A curve was not if it has done its decay in the first tenth, as under a limit that is only meant to be high.
        """
        if self.length is not None or self.is_endless or not self.warmup < limit < math.inf:
            return self
        early = self.rate(int(self.warmup + (limit - self.warmup) / 10))
        decays_later = early > self.rate(self.warmup) / 2 and self.rate(int(limit) - 1) < early
        return replace(self, length=limit) if decays_later or self.warmup >= SMALLEST_WARMUP_SHARE * limit else self


def read_curve(scheduler: Any) -> RateCurve | None:
    """Return a scheduler's curve, or None if its rates depend on more than the step, as on a plateau of the loss."""
    rates = _rates_of(scheduler)
    if rates is None or any(math.isnan(rate) for rate in rates(1)):
        return None
    if (settings := _transformers_settings(scheduler)) is not None:
        warmup, decay = settings.get("num_warmup_steps", 0), settings.get("num_decay_steps", 0)
        length = warmup + settings["num_stable_steps"] + decay if decay else settings.get("num_training_steps")
        return RateCurve(rates, math.ceil(min(warmup, LAST_STEP)), length, decay, is_endless=length is None)
    warmup, length = _end_of_rise(rates), _length_of(scheduler)
    if isinstance(scheduler, lr_scheduler.OneCycleLR) and length:
        return RateCurve(rates, warmup, length, warmup_share=warmup / length)
    return RateCurve(rates, warmup, length, is_endless=_is_cyclic(scheduler))


def _rates_of(scheduler: Any) -> Rates | None:
    if isinstance(scheduler, lr_scheduler.SequentialLR | lr_scheduler.ChainedScheduler):
        return _combined_rates(scheduler)
    kind = type(scheduler)
    if not isinstance(scheduler, lr_scheduler.LRScheduler) or kind.step is not lr_scheduler.LRScheduler.step:
        return None
    owner = next(base for base in kind.__mro__ if "get_lr" in vars(base))
    compute = vars(owner).get("_get_closed_form_lr", owner.get_lr)  # type: ignore[attr-defined]
    # A scheduler that computes each rate from the previous one returns NaN for these groups.
    groups = [group | {"lr": math.nan} for group in scheduler.optimizer.param_groups]
    stand_in: Any = copy.copy(scheduler)
    stand_in.optimizer, stand_in._get_lr_called_within_step = SimpleNamespace(param_groups=groups), True

    def rates(step: int) -> list[float]:
        stand_in.last_epoch, stand_in._step_count = step, step + 1
        try:
            return [float(rate) for rate in compute(stand_in)]
        except Exception:  # It is the user's code, which may be defined only up to some step.
            return [math.nan] * len(groups)

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return rates if len(rates(0)) == len(groups) else None


def _combined_rates(scheduler: Any) -> Rates | None:
    parts = [rates for part in scheduler._schedulers if (rates := _rates_of(part)) is not None]
    if len(parts) < len(scheduler._schedulers):
        return None

    def in_turn(step: int) -> list[float]:
        index = bisect.bisect_right(scheduler._milestones, step)
        return parts[index](step - [0, *scheduler._milestones][index])

    def together(step: int) -> list[float]:
        bases, groups = scheduler._schedulers[0].base_lrs, zip(*(part(step) for part in parts), strict=True)
        return [base and base * math.prod(r / base for r in rates) for base, rates in zip(bases, groups, strict=True)]

    return in_turn if isinstance(scheduler, lr_scheduler.SequentialLR) else together


def _transformers_settings(scheduler: Any) -> dict[str, Any] | None:
    """Return the arguments of a schedule that ``transformers.get_scheduler`` or one of its kin has made."""
    function = getattr(scheduler, "lr_lambdas", [None])[0]
    if getattr(getattr(function, "func", function), "__module__", None) != "transformers.optimization":
        return None
    return dict(getattr(function, "keywords", {}))


def _length_of(scheduler: Any) -> float | None:
    if isinstance(scheduler, lr_scheduler.SequentialLR):
        last = _length_of(scheduler._schedulers[-1])
        return None if last is None else max(scheduler._milestones, default=0) + last
    if isinstance(scheduler, lr_scheduler.ChainedScheduler):
        return max((length for part in scheduler._schedulers if (length := _length_of(part))), default=None)
    if isinstance(scheduler, lr_scheduler.LinearLR):  # A rising one is a warm-up, after which the rate stays.
        return scheduler.total_iters if scheduler.end_factor < scheduler.start_factor else None
    if isinstance(scheduler, lr_scheduler.PolynomialLR):
        return scheduler.total_iters
    length = getattr(scheduler, "T_max", getattr(scheduler, "total_steps", None))
    return length if isinstance(length, int | float) else None


def _is_cyclic(scheduler: Any) -> bool:
    if isinstance(scheduler, lr_scheduler.SequentialLR):
        return _is_cyclic(scheduler._schedulers[-1])
    return isinstance(scheduler, lr_scheduler.CyclicLR)


def _end_of_rise(rates: Rates) -> int:
    """Return the first step with the highest rate before the first decline. The rise may be flat or in stairs."""
    steps = [0]
    while steps[-1] < LAST_STEP:
        steps.append(steps[-1] + max(steps[-1] // 4, 1))
    while True:  # Each pass looks more closely around the best step so far.
        top = _first_peak(rates, steps)
        low, high = steps[max(top - 1, 0)], steps[min(top + 1, len(steps) - 1)]
        if high - low <= 2:
            return steps[top]
        steps = sorted({*range(low, high, max((high - low) // 16, 1)), steps[top], high})


def _first_peak(rates: Rates, steps: list[int]) -> int:
    """Return the index of the first of ``steps`` with the highest rate. A formula may rise again after its end."""
    top, highest = 0, -math.inf
    for index, step in enumerate(steps):
        rate = sum(rates(step))
        if rate > highest:
            top, highest = index, rate
        elif rate != highest or step > steps[top] + LONGEST_STAIR:
            break
    return top
