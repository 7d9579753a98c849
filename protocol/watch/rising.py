"""The rule by which the page and the nodes tell a diverging loss."""

from __future__ import annotations

DIVERGED_FACTOR, DIVERGED_NATS = 1.5, 1.0
"""A loss counts as diverging if it exceeds its lowest value by both margins. docker/monitoring/alerts.yml agrees."""


def is_rising(loss: float | None, best: float | None) -> bool:
    """Return whether a loss is so far above its lowest value that it counts as diverging."""
    return loss is not None and best is not None and loss > max(DIVERGED_FACTOR * best, best + DIVERGED_NATS)
