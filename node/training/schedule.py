"""The learning-rate schedule, and how it continues from one phase of a run to the next. It does not need torch."""

import math
from collections.abc import Callable
from functools import cache
from pkgutil import resolve_name

from atoll.node.models.config import InnerConfig
from atoll.node.models.module_config import is_module
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import phase_of

WSD_DECAY = 0.2
"""The share of the run over which a schedule falls that holds its peak, as warmup-stable-decay (arXiv:2405.18392)."""
LEAST_WARM = 0.01
"""The factor at which a warmup begins, so that its first step has an effect."""
NEW_DATA_ENTRY = 0.5
"""A finished run that gets other data enters its schedule no later than this, because it has much to learn."""
BISECTIONS = 50


def cosine(done: float) -> float:
    """Half a cosine wave (arXiv:1608.03983). ``ScheduleSpec.curve`` says what such a function takes and returns."""
    return 0.5 * (1.0 + math.cos(math.pi * done))


def linear(done: float) -> float:
    return 1.0 - done


def rate(config: InnerConfig, progress: float) -> float:
    """Return the learning-rate factor at ``progress`` (0 to 1): a linear warmup, then a decay to ``final_lr``."""
    done = schedule_progress(config, progress)
    if not config.warmup:
        return _factor(config, done)
    rewarmed = config.schedule_rate + (done - config.schedule_done) / config.warmup
    return min(_factor(config, done), max(rewarmed, LEAST_WARM))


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


def whole_rounds(before: Manifest, after: Manifest, outer_step: int) -> float:
    """Return the length of the whole schedule in rounds of ``after``, if these settings apply from an outer step.

    After 50 rounds, 25 more of twice the length make 50. ``before`` is the manifest of the newest phase.
    """
    steps_left = max(after.regular_steps - outer_step, 0)
    return (_steps_behind(before, after, outer_step) + steps_left) / after.round.fragments


def _steps_behind(before: Manifest, after: Manifest, outer_step: int) -> float:
    """Return the outer steps since the schedule last began, as if all had the length of those of ``after``."""
    behind = 0.0
    for phase in reversed(phase_of(before).line):
        # A later phase without steps has trained nothing, or a rewind has abandoned it.
        if phase.state != "running" or phase.outer_step > outer_step:
            continue
        manifest = phase.manifest
        behind += (outer_step - phase.outer_step) * _length(manifest, after)
        outer_step = phase.outer_step
        inner = InnerConfig.from_table(manifest.inner)
        if not inner.schedule_done and round(inner.schedule_start * manifest.regular_steps) == outer_step:
            break  # The schedule began again here, as it does for fine-tuning.
    return behind


def _length(manifest: Manifest, unit: Manifest) -> float:
    """Return the length of a round, as a multiple of one of ``unit``."""
    if manifest.round_tokens and unit.round_tokens:
        return manifest.round_tokens / unit.round_tokens
    if manifest.round.by == unit.round.by == "time":
        return manifest.round.every / unit.round.every
    return manifest.round.inner_steps / unit.round.inner_steps


def continue_schedule(before: Manifest, after: Manifest, outer_step: int) -> dict[str, float]:
    """Return the ``schedule_`` fields for the ``[inner]`` table of a new phase.

    A run that gets longer enters the schedule where one that was planned that long would be, and warms up to it. One
    that gets shorter enters it where it has the old rate, and any other where it has the old factor, or the nearest
    that it has. The remainder of the schedule is spread over the rest of the run.

    Args:
        before: The manifest of the phase that contains the base commit.
        after: The manifest of the new phase.
        outer_step: The outer step of the base.
    """
    old, new = InnerConfig.from_table(before.inner), InnerConfig.from_table(after.inner)
    is_same_shape = (old.warmup, old.decay, old.final_lr) == (new.warmup, new.decay, new.final_lr)
    steps_left = max(after.regular_steps - outer_step, 0)
    steps_added = steps_left - max(before.regular_steps - outer_step, 0) * _length(before, after)
    is_longer = steps_added > 0.5  # Rounds of another length hold the same budget only up to rounding.
    if is_same_shape and before.regular_steps == after.regular_steps and not is_longer:
        return {key: getattr(old, key) for key in ("schedule_start", "schedule_done", "schedule_rate")}
    if not outer_step:
        return {"schedule_start": 0.0, "schedule_done": 0.0, "schedule_rate": 1.0}

    progress = outer_step / before.regular_steps
    done = schedule_progress(old, progress)
    behind = _steps_behind(before, after, outer_step)
    planned = behind / (behind + steps_left) if steps_left else 1.0
    if done >= 1 and after.data.get("files") != before.data.get("files"):
        planned = min(planned, NEW_DATA_ENTRY)
    start = min(outer_step / after.regular_steps, 1.0)
    if is_module(after.model):  # A user's loop has a schedule of its own, which reads ``Run.progress``.
        done = min(done, planned) if is_longer else done
        return {"schedule_start": start, "schedule_done": done, "schedule_rate": 1.0}

    factor = _factor(old, done)
    is_shorter = steps_added < -0.5
    is_decaying = not new.schedule_spec.holds_peak or planned >= 1.0 - WSD_DECAY
    if done < old.warmup:
        done *= new.warmup / old.warmup
    elif is_shorter and is_decaying and (rise := _rise_of_peak(old, new, after)) > 1:
        # A shorter run's recipe has a higher peak, but the rate must not jump up on its way to the end.
        done = _decayed_to(new, factor / rise)
    elif factor >= 1 and new.schedule_spec.holds_peak:
        # The factor is the same all along the stable part, so the decay can still take the run's last fifth.
        done = min(max(planned, new.warmup), 1.0 - WSD_DECAY)
    else:
        done = done if is_same_shape else _decayed_to(new, factor)
        done = min(done, max(planned, new.warmup)) if is_longer else done
    present = rate(old, progress)
    is_rising = present < _factor(new, done) and not math.isclose(present, _factor(new, done))
    return {"schedule_start": start, "schedule_done": done, "schedule_rate": present if is_rising else 1.0}


def _rise_of_peak(old: InnerConfig, new: InnerConfig, after: Manifest) -> float:
    """Return the factor by which the recipe has changed the peak rate, or 1 if that rate is the owner's."""
    key = new.optimizer_spec.rate
    if new.optimizer != old.optimizer or f"inner.{key}" in after.tuning.keep or not getattr(old, key):
        return 1.0
    return float(getattr(new, key) / getattr(old, key))


def _factor(config: InnerConfig, progress: float) -> float:
    if progress < config.warmup:
        return max(progress / config.warmup, LEAST_WARM)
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
