"""The size of a forward pass, which memory limits and which the fixed cost of a pass calls for."""

import math

FIRST_TRY = 600.0
"""Seconds without a memory shortage before a doubled micro-batch is tried. If the device reports that it does not fit,
the trial costs one repeated step."""
LAST_TRY = 6 * 3600.0
"""The longest wait before a trial, in seconds. The wait doubles after each trial that kills the trainer."""
NEVER = 1e9
"""A wait so long that no trial happens."""
PASSED = 3
"""The number of steps after which a trial has succeeded. The next trial then starts at once."""
FIXED_SHARE = 0.1
"""The fixed cost that a pass may have, relative to the time for its sequences."""
REMEMBERED = 100
"""The number of steps for which the duration of a pass of another size is trusted."""


def out_of_memory(error: Exception) -> bool:
    """Return whether ``error`` is a failed allocation on the host or the device."""
    # torch has no exception type for a failed allocation on the CPU or inside a CUDA library, or for a device that is
    # too full for cuBLAS to initialise.
    words = ("out of memory", "can't allocate memory", "ALLOC_FAILED", "cublasCreate")
    return isinstance(error, MemoryError) or (
        isinstance(error, RuntimeError) and any(word in str(error) for word in words)
    )


class MicroBatch:
    """Tracks the number of sequences in a forward pass.

    Args:
        size: The initial size.
        most: The largest useful size, which is the whole batch.
        patience: Seconds before a larger size is tried. After a successful trial, it becomes ``FIRST_TRY``.
    """

    def __init__(self, size: int, most: int, patience: float = FIRST_TRY) -> None:
        self.size, self._most, self._patience = min(size, most), most, patience
        self.limit = math.inf
        """The size that is never exceeded, however large the batch becomes."""
        self._since: float | None = None
        """The time of the first step at the current size."""
        self._left = 0
        """The number of steps that remain in the current trial."""

    @property
    def trying(self) -> bool:
        """Whether the size was just increased and is not yet known to fit."""
        return self._left > 0

    def cap(self, size: int | None = None) -> None:
        """Never grow beyond ``size``, which is the current size by default."""
        self.limit = min(self.limit, size or self.size)
        self._most = int(min(self._most, self.limit))

    def allow(self, batch: int) -> None:
        """Let the size grow up to a batch that is larger than any before."""
        self._most = int(min(max(self._most, batch), self.limit))

    def shrink(self) -> bool:
        """Halve the size after memory has run out. Return False if it is already 1."""
        if self.size == 1:
            return False
        self.size, self._since, self._left = (self.size + 1) // 2, None, 0
        return True

    def grow(self, now: float) -> None:
        """Double the size if it has worked for long enough. Call this before each step, with the time in seconds."""
        if self._since is None:
            self._since = now
        succeeded = self._left == 1
        self._left = max(self._left - 1, 0)
        if succeeded:
            self._patience = FIRST_TRY
        if self.size < self._most and (succeeded or (not self._left and now - self._since >= self._patience)):
            self.size, self._since, self._left = min(2 * self.size, self._most), now, PASSED


class PassCost:
    """Separates the duration of a pass into a fixed part and a part for each sequence, from the last two sizes.

    The fixed part can dominate: FSDP2 gathers all weights and reduces all gradients in every pass.
    """

    def __init__(self) -> None:
        self._last: tuple[float, float] | None = None
        self._other: tuple[float, float] | None = None
        self._age = 0

    def note(self, size: float, seconds: float) -> None:
        """Record the mean size, in full sequences, and the mean duration of a step's passes."""
        self._age += 1
        if self._last is not None and not _are_similar(self._last[0], size):
            self._other, self._age = self._last, 0
        elif self._age >= REMEMBERED or (self._other is not None and _are_similar(self._other[0], size)):
            self._other = None
        self._last = size, seconds

    def efficient_size(self, seconds: float) -> int:
        """Return the size at which the fixed part is small, or else the size that takes ``seconds`` more than size 1.

        It is at most twice the last size. Until two sizes are known, it is exactly that, so that they become known, or
        half the last size if twice might take longer than ``seconds``.
        """
        if self._last is None:
            return 1
        size, took = self._last
        if self._other is None and size >= 2 and 2 * took > seconds:
            return int(size / 2)
        each = 0.0 if self._other is None else (took - self._other[1]) / (size - self._other[0])
        wanted = math.inf if each <= 0 else min((took / each - size) / FIXED_SHARE, 1 + seconds / each)
        return max(int(min(wanted, 2 * size)), 1)


def _are_similar(size: float, other: float) -> bool:
    """Return whether the durations of two sizes differ mostly by noise. Trimmed passes vary a little in every step."""
    return math.isclose(size, other, rel_tol=0.15)


def longer(patience: float) -> float:
    """Return the seconds to wait for the next trial after one that killed the trainer."""
    return max(patience, min(2 * patience, LAST_TRY))
