"""The learning-rate schedules that a manifest can name, each described once.

The manifest, ``--decay``, the trainer and the planner all read this table. A new schedule needs a new protocol
version, so that a node without it asks for an update. docs/dev/architecture.md shows how to add a schedule.
"""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class ScheduleSpec:
    """How the learning rate falls from its peak to ``inner.final_lr``. All schedules have the same linear warmup."""

    name: str
    """The value of ``inner.decay``."""
    curve: str
    """The ``module:name`` of a function that takes the share of the decay that has passed, and returns the share of the
    fall that remains. It goes from 1 to 0 and never rises. Its module must not import torch."""
    holds_peak: bool = False
    """Whether the decay takes only the last fifth of the run. Otherwise it begins after the warmup."""


SCHEDULES = {
    spec.name: spec
    for spec in (
        ScheduleSpec(name="cosine", curve="atoll.node.training.schedule:cosine"),
        ScheduleSpec(name="linear", curve="atoll.node.training.schedule:linear"),
        ScheduleSpec(name="wsd", curve="atoll.node.training.schedule:linear", holds_peak=True),
    )
}


def holds_peak(name: object) -> bool:
    """Return whether a value of ``inner.decay``, which need not be valid, keeps the peak until the last fifth."""
    return isinstance(name, str) and name in SCHEDULES and SCHEDULES[name].holds_peak
