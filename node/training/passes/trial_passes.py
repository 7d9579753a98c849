"""The passes with which a model is compiled, and compared with its eager form."""

import contextlib
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch

from atoll.node.data.samples import Batch
from atoll.node.sizing.passes import most_sequences

TRIAL_SCALE = 1024.0
"""The factor of a trial's loss, which keeps its gradients within the range of float16."""


class TrialPass(NamedTuple):
    """The shape of one pass."""

    sequences: int
    length: int
    examples: int
    """The examples in each sequence, or 0 for plain text, which has no positions."""

    @property
    def kind(self) -> tuple[bool, int]:
        """What passes must have in common to share compiled code. torch treats a size of 1 separately."""
        return self.sequences > 1, self.examples

    def batch(self, vocabulary: int) -> Batch:
        """Return random tokens, which are the same in every call."""
        tokens = np.random.default_rng(0).integers(vocabulary, size=(self.sequences, self.length + 1))
        if not self.examples:
            return Batch(tokens, None)
        positions = np.arange(self.length + 1) % -(-self.length // self.examples)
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


def shrunk(passes: Iterable[TrialPass], micro_batch: int, context: int) -> list[TrialPass]:
    """Return passes that fit into the memory of ``micro_batch`` full sequences, each once and in the same order."""
    smaller = (
        trial._replace(sequences=min(trial.sequences, most_sequences(trial.length, micro_batch, context)))
        for trial in passes
    )
    return list(dict.fromkeys(smaller))


@contextlib.contextmanager
def random_weights(parameters: Collection[torch.Tensor]) -> Iterator[None]:
    """Fill parameters that are still zero, with which any two passes would agree, and clear them afterwards."""
    for parameter in parameters:
        if parameter.dim() > 1:
            parameter.detach().normal_(std=0.02)
        else:
            parameter.detach().fill_(1.0)
    try:
        yield
    finally:
        for parameter in parameters:
            parameter.detach().zero_()
