"""Removes the work that changes neither loss nor gradient: padding, and the logits of tokens that are not trained.

Every model is causal, so no prediction depends on the padding after it. Everything is decided from the host's arrays,
because a question to the device would wait for all its queued work.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from atoll.node.data.samples import PADDING, Batch
from atoll.node.models.device_batch import DeviceBatch
from atoll.node.sizing.passes import PassShape

from ..device_model import to_device

SCORED_MULTIPLE = 16
"""The tokens that get logits are a positive multiple of this. The head thus has a gradient in every pass."""


class Pass(NamedTuple):
    """The trimmed sequences of one forward pass, and the tokens among them that get logits."""

    batch: Batch
    scored: NDArray[np.int64] | None

    def to(self, device: torch.device) -> DeviceBatch:
        """Start to copy the pass to a device. It must be kept until the device has done so."""
        return to_device(self.batch, device, self.scored)


def trimmed_lengths(batch: Batch, lengths: Sequence[int]) -> NDArray[np.int64]:
    """Return for each sequence the first of ``lengths`` beyond which its inputs are only padding."""
    if batch.input_positions is not None:
        return covering_lengths(batch.input_positions != PADDING, lengths)
    if batch.mask is not None:
        return covering_lengths(batch.mask, lengths)
    return np.full(len(batch.tokens), batch.length)


def covering_lengths(is_text: NDArray[np.bool_], lengths: Sequence[int]) -> NDArray[np.int64]:
    """Return for each row of ``is_text`` the first of ``lengths`` that covers its text, or else its own length."""
    width = is_text.shape[1]
    ends = (is_text * np.arange(1, width + 1)).max(axis=1)
    choices = np.array([*(length for length in lengths if length < width), width])
    return choices[choices.searchsorted(ends)]


def has_several_examples(positions: NDArray[np.int64]) -> bool:
    """Return whether an example begins within a sequence. Otherwise plain causal attention does, which is faster."""
    return bool((positions[:, 1:] == 0).any())


def scored_tokens(mask: NDArray[np.bool_] | None) -> NDArray[np.int64] | None:
    """Return the flat indices of the tokens that ``mask`` keeps and of a few more, or None if that is all of them."""
    if mask is None:
        return None
    count = SCORED_MULTIPLE * max(-(-int(mask.sum()) // SCORED_MULTIPLE), 1)
    if count >= mask.size:
        return None
    return np.argsort(~mask.ravel(), kind="stable")[:count]


def trim(batch: Batch, length: int, *, keeps_positions: bool = False) -> Pass:
    """Return the pass over the first ``length`` inputs of each sequence.

    Args:
        batch: Sequences that have only padding after those inputs.
        length: One of :func:`trimmed_lengths`.
        keeps_positions: Whether even single examples need positions, from which a balancing loss knows the padding.
    """
    positions = batch.input_positions
    if positions is not None and not (keeps_positions or has_several_examples(positions[:, :length])):
        batch = Batch(batch.tokens, batch.mask)
    batch = batch.shortened(length)
    return Pass(batch, scored_tokens(batch.mask))


def split(batch: Batch, shapes: Sequence[PassShape], *, keeps_positions: bool = False) -> list[Pass]:
    """Return a pass of consecutive sequences for each shape."""
    passes = []
    start = 0
    for sequences, length in shapes:
        rows = batch.rows(slice(start, start + sequences))
        passes.append(trim(rows, length, keeps_positions=keeps_positions))
        start += sequences
    return passes
