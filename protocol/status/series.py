"""What the programs that report or read a run's losses and named metrics have in common."""

METRIC = "metrics/"
"""What precedes a metric's name in the name of its series."""
Point = tuple[int, float]
"""An outer step and a value."""
DIVERGED_FACTOR = 1.5
DIVERGED_NATS = 1.0
"""A loss counts as diverging if it exceeds its lowest value by both margins."""


def is_rising(loss: float | None, best: float | None) -> bool:
    """Return whether a loss is so far above its lowest value that it counts as diverging."""
    if loss is None or best is None:
        return False
    return loss > max(DIVERGED_FACTOR * best, best + DIVERGED_NATS)
