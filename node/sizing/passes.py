"""Divides sequences of unequal length into forward passes that compute little padding."""

from collections.abc import Sequence
from typing import NamedTuple

SHORTEST = 32
"""The fewest tokens of a sequence in a pass."""
SCAN_TOKENS = 256
"""Mamba-2 pads each sequence to a chunk of this many tokens, so a shorter one may need no less memory."""
CPU_PASS_TOKENS = 64
"""The tokens that a CPU is assumed to compute in the time that one more pass costs."""
GPU_PASS_TOKENS = 2048
"""The same for a GPU, which waits for the host to launch each kernel, and for devices that gather their weights."""


class PassShape(NamedTuple):
    """The number of sequences in a pass, and the tokens of each."""

    sequences: int
    length: int


def pass_lengths(context: int, *, is_eager_cpu: bool = False) -> tuple[int, ...]:
    """Return the lengths to which passes are trimmed: 32, 48, 64, 96 and so on, and finally the context.

    They are few, because compilers, kernel libraries and allocators do some work for each new shape. An uncompiled
    pass on a CPU loses more by padding, and gets 32, 36, 40 and so on.
    """
    per_doubling = 8 if is_eager_cpu else 2
    lengths: list[int] = []
    power = SHORTEST
    while power < context:
        lengths += range(power, min(2 * power, context), power // per_doubling)
        power *= 2
    return (*lengths, context)


def most_sequences(length: int, micro_batch: int, context: int) -> int:
    """Return how many sequences of ``length`` tokens fit into the memory of ``micro_batch`` full ones."""
    return max(micro_batch * context // max(length, SCAN_TOKENS), micro_batch)


def fixed_passes(lengths: Sequence[int], micro_batch: int) -> list[PassShape]:
    """Return passes of ``micro_batch`` consecutive sequences, each as long as its longest."""
    groups = (lengths[start : start + micro_batch] for start in range(0, len(lengths), micro_batch))
    return [PassShape(len(group), max(group)) for group in groups]


def grouped_passes(lengths: Sequence[int], micro_batch: int, context: int, pass_tokens: int) -> list[PassShape]:
    """Return passes of consecutive sequences of similar length.

    Args:
        lengths: The tokens of each sequence, in descending order.
        micro_batch: The most sequences of the whole context in a pass.
        context: The tokens of a full sequence.
        pass_tokens: The fixed cost of a pass. A pass ends early where that saves more padding than this.
    """
    passes = []
    start = 0
    while start < len(lengths):
        length = lengths[start]
        stop = min(start + most_sequences(length, micro_batch, context), len(lengths))
        for cut in range(start + 1, stop):
            if (stop - cut) * (length - lengths[cut]) > pass_tokens:
                stop = cut
                break
        passes.append(PassShape(stop - start, length))
        start = stop
    return passes
