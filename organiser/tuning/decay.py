"""Finds where the last fifth of a run's learning-rate schedule begins, or has begun."""

from collections.abc import Sequence
from dataclasses import dataclass

from atoll.node.models.config import InnerConfig
from atoll.node.training.schedule import WSD_DECAY
from atoll.protocol.rules.manifest import Manifest


@dataclass(frozen=True)
class DecayStart:
    outer_step: int
    tokens: float
    """The run's tokens until then."""


def decay_start(line: Sequence[Manifest], outer_step: int, tokens: int) -> DecayStart | None:
    """Return where the decay has begun, or None if it has not.

    Args:
        line: The settings of the run's phases, oldest first.
        outer_step: That of the newest commit.
        tokens: The run's tokens at that commit.
    """
    found = None
    for manifest in reversed(line):
        first_step = manifest.start.head.outer_step
        if first_step >= outer_step:  # The phase is empty, or a rewind has abandoned it.
            continue
        step = max(decay_step(manifest), first_step)
        if step >= outer_step:
            break
        step_tokens = (tokens - manifest.start.tokens) / (outer_step - first_step)
        found = DecayStart(step, tokens - (outer_step - step) * step_tokens)
        if step > first_step:
            break
        outer_step = first_step
        tokens = manifest.start.tokens
    return found


def decay_step(manifest: Manifest) -> int:
    """Return the outer step from which these settings are in the decay."""
    inner = InnerConfig.from_table(manifest.inner)
    stable_share = 1 - WSD_DECAY / max(1 - inner.schedule_done, WSD_DECAY)
    return round(manifest.regular_steps * (inner.schedule_start + (1 - inner.schedule_start) * stable_share))
