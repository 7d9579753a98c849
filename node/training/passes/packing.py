"""Packs the examples of a step into passes of a few fixed shapes, which CUDA graphs need.

Each example is cut after its last prediction that counts, and goes into the first row that has room, the longest
example first. The gradient is that of the same examples in any other arrangement.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from atoll.node.data.samples import PADDING
from atoll.node.models.device_batch import DeviceBatch
from atoll.node.models.varlen import Boundaries
from atoll.node.sizing.passes import PassShape, next_shape

from ..rehearsal import Conversation, MixedPass, Sequences, mask_of, scored_with_rehearsed

TOKENS_PER_EXAMPLE = 16
MOST_EXAMPLES = 128
"""A row for ``varlen_attn`` holds one example for so many tokens, up to this many. The kernel launches threads and
allocates memory for each, even if it is empty."""


class Example(NamedTuple):
    """The inputs of one example and its last target, and for each input whether its prediction counts."""

    tokens: NDArray[np.int64]
    mask: NDArray[np.bool_]
    rehearsed: Conversation | None

    @property
    def length(self) -> int:
        return len(self.mask)


Rows = list[list[Example]]


class Packer(NamedTuple):
    """Makes the passes of a trainer.

    Attributes:
        shapes: Those that a pass may have, the smallest first.
        context: The most tokens of an example.
        has_positions: Whether a row may hold several examples, or padding. Otherwise it is plain text.
        is_varlen: Whether ``varlen_attn`` keeps them apart. Otherwise a mask does.
    """

    shapes: Sequence[PassShape]
    context: int
    has_positions: bool
    is_varlen: bool = False

    def passes(self, sequences: Sequences) -> list[MixedPass]:
        """Return at least one pass, with all examples of the sequences."""
        waiting = sorted(_examples_of(sequences), key=lambda example: -example.length)
        passes = []
        while waiting:
            shapes = [shape for shape in self.shapes if shape.length >= waiting[0].length]
            rows, waiting = self._first_fit(waiting, next_shape(shapes, sum(example.length for example in waiting)))
            passes.append(self.filled(next(shape for shape in shapes if self._holds(shape, rows)), rows))
        return passes or [self.filled(self.shapes[0], [])]

    def _most_examples(self, shape: PassShape) -> int:
        if not self.is_varlen:
            return shape.length
        return min(-(-shape.length // TOKENS_PER_EXAMPLE), MOST_EXAMPLES)

    def _first_fit(self, examples: list[Example], shape: PassShape) -> tuple[Rows, list[Example]]:
        """Return the rows that are in use, and the examples that have found no room."""
        rows: Rows = [[] for _ in range(shape.sequences)]
        rooms = [shape.length] * shape.sequences
        most = self._most_examples(shape)
        rest = []
        for example in examples:
            row = next((row for row, room in enumerate(rooms) if room >= example.length), None)
            if row is None or len(rows[row]) == most:
                rest.append(example)
            else:
                rows[row].append(example)
                rooms[row] -= example.length
        return [row for row in rows if row], rest

    def _holds(self, shape: PassShape, rows: Rows) -> bool:
        if len(rows) > shape.sequences or max(map(len, rows)) > self._most_examples(shape):
            return False
        return all(sum(example.length for example in row) <= shape.length for row in rows)

    def filled(self, shape: PassShape, rows: Rows) -> MixedPass:
        """Return a pass in the host's memory, which has padding wherever it has no example."""
        inputs, targets = np.zeros((2, *shape), np.int64)
        trained, rehearsed = np.zeros((2, *shape), np.bool_)
        positions = np.full(shape, PADDING)
        ends = [0]
        for row, examples in enumerate(rows):
            ends = np.cumsum([0, *(example.length for example in examples)]).tolist()
            for example, (start, stop) in zip(examples, pairwise(ends), strict=True):
                inputs[row, start:stop] = example.tokens[:-1]
                targets[row, start:stop] = example.tokens[1:]
                positions[row, start:stop] = np.arange(example.length)
                (rehearsed if example.rehearsed else trained)[row, start:stop] = example.mask
        scored = scored_with_rehearsed(trained, rehearsed)
        arrays = inputs, targets, trained, positions if self.has_positions else None, scored
        tensors = [None if array is None else torch.from_numpy(array) for array in arrays]
        boundaries = self._boundaries(ends, shape) if self.is_varlen else None
        conversations = [example.rehearsed for row in rows for example in row if example.rehearsed]
        return MixedPass(DeviceBatch._make([*tensors, boundaries]), conversations)

    def _boundaries(self, ends: list[int], shape: PassShape) -> Boundaries:
        """Return the boundaries of a row whose examples have these ends. Its padding is cut as examples would be."""
        size = 1 + self._most_examples(shape) + -(-shape.length // self.context)
        padding = ends[-1] + self.context * np.arange(1, size - len(ends) + 1)
        starts = np.concatenate([ends, padding]).clip(max=shape.length)
        return Boundaries(torch.from_numpy(starts.astype(np.int32)), self.context)


def _examples_of(sequences: Sequences) -> Iterator[Example]:
    batch = sequences.batch
    positions = batch.input_positions
    for row, (tokens, mask) in enumerate(zip(batch.tokens, mask_of(batch), strict=True)):
        conversations = iter(sequences.rehearsed[row])
        starts = [0] if positions is None else np.flatnonzero(positions[row] == 0)
        for start, stop in pairwise([*starts, batch.length]):
            counted = np.flatnonzero(mask[start:stop])
            if len(counted):
                end = start + counted[-1] + 1
                yield Example(tokens[start : end + 1], mask[start:end], next(conversations, None))
