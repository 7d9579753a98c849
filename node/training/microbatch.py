"""How many sequences go through the model at once: half as many when memory runs out, and more again later."""

from __future__ import annotations

FIRST_TRY = 600.0
"""Seconds for which memory has to suffice before twice as many sequences are tried. Where the device says that it is
too much, that costs one step made again."""
LAST_TRY = 6 * 3600.0
"""The same after many tries that ended the trainer: each doubles it."""
NEVER = 1e9
"""The same where there is to be no try."""
PASSED = 3
"""Steps after which a try has succeeded; the next one follows at once."""


def out_of_memory(error: Exception) -> bool:
    """Whether this is an allocation that failed, here or on the device."""
    # torch has no type of its own for one that failed on the CPU or inside a CUDA library
    # (nor for a device so full that cuBLAS cannot even begin)
    words = ("out of memory", "can't allocate memory", "ALLOC_FAILED", "cublasCreate")
    return isinstance(error, MemoryError) or (
        isinstance(error, RuntimeError) and any(word in str(error) for word in words)
    )


class MicroBatch:
    """size: sequences at once, to begin with. most: those that are wanted. patience: seconds before a try, until one
    has succeeded."""

    def __init__(self, size: int, most: int, patience: float = FIRST_TRY) -> None:
        self.size, self._most, self._patience = min(size, most), most, patience
        self._since: float | None = None
        """Since when it has had this size."""
        self._left = 0
        """Steps that are left of a try."""

    @property
    def trying(self) -> bool:
        """Whether it has grown to its size, and it is not known yet whether that is too much."""
        return self._left > 0

    def shrink(self) -> bool:
        """Memory has run out; False: there is nothing to halve."""
        if self.size == 1:
            return False
        self.size, self._since, self._left = (self.size + 1) // 2, None, 0
        return True

    def grow(self, now: float) -> None:
        """Before each step, at ``now`` seconds: take twice as many if these have done for long enough."""
        if self._since is None:
            self._since = now
        succeeded = self._left == 1
        self._left = max(self._left - 1, 0)
        if succeeded:
            self._patience = FIRST_TRY
        if self.size < self._most and (succeeded or (not self._left and now - self._since >= self._patience)):
            self.size, self._since, self._left = min(2 * self.size, self._most), now, PASSED


def longer(patience: float) -> float:
    """Seconds until the next try, after one that ended the trainer."""
    return max(patience, min(2 * patience, LAST_TRY))
