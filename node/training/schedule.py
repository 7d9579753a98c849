"""The learning-rate schedule, and how it continues from one phase of a run to the next. It does not need torch."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cache
from pkgutil import resolve_name

from atoll.node.models.config import InnerConfig
from atoll.node.models.module_config import is_module
from atoll.protocol.rules.manifest import Manifest

WSD_DECAY = 0.2
"""The share of the run over which a schedule falls that holds its peak, as warmup-stable-decay (arXiv:2405.18392)."""
BISECTIONS = 50


def cosine(done: float) -> float:
    """Half a cosine wave (arXiv:1608.03983). ``ScheduleSpec.curve`` says what such a function takes and returns."""
    return 0.5 * (1.0 + math.cos(math.pi * done))


def linear(done: float) -> float:
    return 1.0 - done


def rate(config: InnerConfig, progress: float) -> float:
    """Return the learning-rate factor at ``progress`` (0 to 1): a linear warmup, then a decay to ``final_lr``."""
    return _factor(config, schedule_progress(config, progress))


def progress_of_run(outer_step: int, steps: int, inner_steps: int, rounds: int, fragments: int = 1) -> float:
    """Return the run's progress from 0 to 1, counting finished outer steps and the fraction of the current one.

    Steps beyond ``inner_steps / fragments``, which occur when a round is late or aborted, add no progress.
    """
    return min((outer_step + min(steps * fragments / inner_steps, 1.0)) / (rounds * fragments), 1.0)


def schedule_progress(config: InnerConfig, progress: float) -> float:
    """Return the share of the schedule that has passed at ``progress`` of the run. They differ only after a change."""
    start, done = config.schedule_start, config.schedule_done
    if progress <= start:
        return done
    return 1.0 if progress >= 1 else done + (1.0 - done) * (progress - start) / (1.0 - start)


def continue_schedule(before: Manifest, after: Manifest, outer_step: int) -> dict[str, float]:
    """Return the fields for the ``[inner]`` table of a new phase with which the learning-rate factor does not jump.

    The new schedule is entered where it has the old one's factor, or the nearest that it has. Its remainder is spread
    over the rest of the run.

    Args:
        before: The manifest of the phase that contains the base commit.
        after: The manifest of the new phase.
        outer_step: The outer step of the base.
    """
    old, new = InnerConfig.from_table(before.inner), InnerConfig.from_table(after.inner)
    done = schedule_progress(old, outer_step / before.regular_steps)
    start, factor = min(outer_step / after.regular_steps, 1.0), _factor(old, done)
    is_same_shape = (old.warmup, old.decay, old.final_lr) == (new.warmup, new.decay, new.final_lr)
    if is_same_shape and before.regular_steps == after.regular_steps:
        return {"schedule_start": old.schedule_start, "schedule_done": old.schedule_done}
    if not outer_step:
        done = 0.0
    elif is_module(after.model):
        pass  # A user's loop has a schedule of its own, for which ``Run.progress`` must not jump.
    elif done < old.warmup:
        done *= new.warmup / old.warmup
    elif factor >= 1 and new.schedule_spec.holds_peak:
        # The factor is the same all along the stable part, so the decay can still take the run's last fifth.
        done = min(max(start, new.warmup), 1.0 - WSD_DECAY)
    elif not is_same_shape:
        done = _decayed_to(new, factor)
    return {"schedule_start": start, "schedule_done": done}


def _factor(config: InnerConfig, progress: float) -> float:
    if progress < config.warmup:
        # The factor is never zero, so that the first step of the run has an effect.
        return max(progress / config.warmup, 0.01)
    done = (progress - config.warmup) / (1.0 - config.warmup)
    if config.schedule_spec.holds_peak:
        done = max(1.0 - (1.0 - progress) / WSD_DECAY, 0.0)
    remaining = _curve(config.schedule_spec.curve)(done)
    return config.final_lr + (1.0 - config.final_lr) * remaining


@cache
def _curve(path: str) -> Callable[[float], float]:
    curve: Callable[[float], float] = resolve_name(path)
    return curve


def _decayed_to(config: InnerConfig, factor: float) -> float:
    """Return the first point after the warmup at which the schedule has fallen to ``factor``, or else its end."""
    low, high = config.warmup, 1.0
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        low, high = (low, middle) if _factor(config, middle) <= factor else (middle, high)
    return high
