"""Dynamic loss scaling, which keeps float16 gradients from underflowing (arXiv:1710.03740)."""

INITIAL = 2.0**16
LARGEST = 2.0**24
BACKOFF = 4.0
"""The divisor after an overflow. The step is repeated at once, so a large divisor keeps the repetitions few."""
GROWTH_INTERVAL = 1000
"""The number of steps without an overflow after which the scale doubles."""


class LossScale:
    """The factor by which the loss is multiplied before the backward pass. It is a power of two, so it is exact."""

    def __init__(self) -> None:
        self.value = INITIAL
        self._steps = 0

    def lower(self) -> bool:
        """Lower the scale after an overflow. Return False if it is 1 already, so that scaling is not the cause."""
        self._steps = 0
        if self.value == 1:
            return False
        self.value = max(self.value / BACKOFF, 1.0)
        return True

    def count_step(self) -> None:
        """Record a step without an overflow."""
        self._steps += 1
        if self._steps == GROWTH_INTERVAL:
            self.value, self._steps = min(2 * self.value, LARGEST), 0
