"""The passes with which a model is compiled, and compared with its plain form."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch

from atoll.node.data.samples import Batch

TRIAL_SCALE = 1024.0
"""The factor of a trial's loss, which keeps its gradients within the range of float16."""


class TrialPass(NamedTuple):
    """The shape of one pass."""

    sequences: int
    length: int
    examples: int
    """The examples in each sequence, or 0 for plain text, which has no positions."""
    seed: int = 0

    @property
    def kind(self) -> tuple[bool, int]:
        """What passes must have in common to share compiled code. torch treats a size of 1 separately."""
        return self.sequences > 1, min(self.examples, 2)

    def batch(self, vocabulary: int) -> Batch:
        """Return random tokens, which are the same in every call."""
        tokens = np.random.default_rng(self.seed).integers(vocabulary, size=(self.sequences, self.length + 1))
        if not self.examples:
            return Batch(tokens, None)
        size = -(-self.length // self.examples)
        if self.seed and self.examples > 1:  # The boundaries move, and a long example meets any sliding window.
            size = max(self.length - 8, size)
        positions = np.arange(self.length + 1) % size
        return Batch(tokens, None, np.tile(positions, (self.sequences, 1)))


def trial_passes(
    lengths: Sequence[int], sizes_at: Callable[[int], Iterable[int]], *, is_packed: bool, keeps_positions: bool
) -> list[TrialPass]:
    """Return the passes to try. The largest comes first, because kernels are tuned for the first shape that they meet.

    Args:
        lengths: The lengths to which passes are trimmed, in ascending order.
        sizes_at: Returns the numbers of sequences to try at a length.
        is_packed: Whether a sequence may hold several examples.
        keeps_positions: Whether even single examples come with positions.
    """
    examples = [2, 0] if is_packed else [0]
    if keeps_positions:
        examples.append(1)
    return [
        TrialPass(sequences, length, count)
        for length in reversed(lengths)
        for sequences in sorted(set(sizes_at(length)), reverse=True)
        for count in examples
    ]


def compared_passes(passes: Sequence[TrialPass], context: int) -> list[TrialPass]:
    """Return the smallest pass of each kind with full sequences, and one with other tokens for any stale buffer."""
    smallest = list({trial.kind: trial for trial in passes if trial.length == context}.values())
    return [*smallest, min(smallest, key=lambda trial: trial.sequences)._replace(seed=1)]


@contextlib.contextmanager
def random_weights(named: Mapping[str, torch.Tensor], *, are_shared: bool) -> Iterator[None]:
    """Give parameters random values for a while, because any two passes would agree on zeros, or on new adapters.

    Parameters that ``are_shared`` with another process get other memory meanwhile. The others are zero afterwards.
    """
    kept = [parameter.data for parameter in named.values()]
    for name, parameter in named.items():
        if are_shared:
            parameter.data = torch.empty_like(parameter)
        if parameter.dim() > 1 or name.endswith("bias"):  # Large biases would make all tokens look alike.
            parameter.detach().normal_(std=0.02)
        else:
            parameter.detach().fill_(1.0)
    try:
        yield
    finally:
        for parameter, data in zip(named.values(), kept, strict=True):
            if are_shared:
                parameter.data = data
            else:
                data.zero_()
