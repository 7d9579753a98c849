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
MOST_PASS_TOKENS = 16_384
"""A larger pass takes more memory and is hardly faster. Its logits could also exceed 32-bit indices."""
SHORTEST_ROW = 128
"""A GPU computes so few tokens in the time in which it reads the weights."""
SPLIT_FROM = 4096
"""Fixed shapes grow by about a quarter up to so many tokens, and double from there. More tokens are split into two
passes that are both large enough."""
PAUSE_SECONDS = 1.0
"""The target duration of a pass, which cannot be interrupted."""
EFFICIENT_TOKENS = 512
"""Fewer tokens than this in one pass use a device poorly."""


class PassShape(NamedTuple):
    """The number of sequences in a pass, and the tokens of each."""

    sequences: int
    length: int

    @property
    def tokens(self) -> int:
        return self.sequences * self.length


def largest_micro_batch(context: int) -> int:
    """Return the most full sequences that are worth a single pass."""
    return max(MOST_PASS_TOKENS // context, 1)


def interruptible_tokens(tokens_per_second: float, longest: float) -> int:
    """Return the tokens of a pass that takes about ``PAUSE_SECONDS``, or up to ``longest`` seconds to be efficient."""
    return int(max(PAUSE_SECONDS * tokens_per_second, min(EFFICIENT_TOKENS, longest * tokens_per_second)))


def fixed_shapes(micro_batch: int, context: int, *, has_positions: bool, is_varlen: bool) -> list[PassShape]:
    """Return the shapes of a trainer's passes, the smallest first: 128, 160, 192, 256, 320 tokens and so on.

    Args:
        micro_batch: The full sequences of the largest pass.
        context: The tokens of a full sequence.
        has_positions: Whether a row may hold shorter examples. Otherwise passes hold whole sequences.
        is_varlen: Whether a pass is one row. A mask would make its attention slow if that were longer than the context.
    """
    most = micro_batch * context
    sizes = {context, most}
    power = SHORTEST_ROW
    while power < most:
        sizes |= {power, power * 5 // 4, power * 3 // 2} if power < SPLIT_FROM else {power}
        power *= 2
    shapes = set()
    for size in (size for size in sizes if size <= most):
        if not has_positions or (size > context and not is_varlen):
            size = context * -(-size // context)
        shapes.add(PassShape(1, size) if is_varlen or size <= context else PassShape(size // context, context))
    return sorted(shapes)


def next_shape(shapes: Sequence[PassShape], tokens: int) -> PassShape:
    """Return the shape for the next pass if so many tokens remain. Few of them are padded, and many are split."""
    covering = next((shape for shape in shapes if shape.tokens >= tokens), shapes[-1])
    if covering.tokens <= max(SPLIT_FROM, tokens + tokens // 8):
        return covering
    return max((shape for shape in shapes if shape.tokens <= tokens), default=covering)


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
