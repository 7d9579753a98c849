"""Puts rehearsed conversations among the sequences of a step, so that they share its passes and its compiled code.

:mod:`.base_states` keeps what they are compared with, and :func:`atoll.node.models.loss.mixed_losses` is the loss.
"""

from collections.abc import Sequence
from itertools import chain, islice
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from atoll.node.data.samples import PADDING, Batch
from atoll.node.models.device_batch import DeviceBatch
from atoll.node.sizing.passes import PassShape

from .passes.trimming import Pass, scored_tokens, split, trimmed_lengths


class Conversation(NamedTuple):
    """A rehearsed row up to the end of its last answer."""

    tokens: tuple[int, ...]
    mask: tuple[bool, ...]
    """For each token but the first, whether its prediction counts."""

    @property
    def predictions(self) -> int:
        return sum(self.mask)


class MixedPass(NamedTuple):
    """A pass, and the conversations that it rehearses."""

    part: Pass | DeviceBatch
    """It is in the host's memory."""
    rehearsed: list[Conversation]
    """The predictions of these are the last that get logits, in this order. The mask keeps only the trained ones."""


class Sequences(NamedTuple):
    """Sequences that may share passes. Each of them is either trained or rehearsed."""

    batch: Batch
    lengths: list[int]
    """The length to which each may be trimmed."""
    rehearsed: list[list[Conversation]]
    """The conversations in each, which are none in a trained one."""

    @classmethod
    def of_trained(cls, batch: Batch, lengths: Sequence[int]) -> Sequences:
        """Return the sequences of a run's batch, for passes that are trimmed to one of ``lengths``."""
        return cls(batch, trimmed_lengths(batch, lengths).tolist(), [[] for _ in batch.tokens])

    @classmethod
    def of_rehearsed(
        cls, conversations: Sequence[Conversation], lengths: Sequence[int], context: int, *, is_packed: bool
    ) -> Sequences:
        """Return sequences with one conversation each, or with as many as fit."""
        contents = _packed(conversations, context) if is_packed else [[conversation] for conversation in conversations]
        tokens = np.zeros((len(contents), context + 1), np.int64)
        mask = np.zeros((len(contents), context), np.bool_)
        positions = np.full_like(tokens, PADDING)
        for row, content in enumerate(contents):
            start = 0
            for conversation in content:
                stop = start + len(conversation.tokens)
                tokens[row, start:stop] = conversation.tokens
                mask[row, start : stop - 1] = conversation.mask
                positions[row, start:stop] = np.arange(stop - start)
                start = stop
        batch = Batch(tokens, mask, positions)
        return cls(batch, trimmed_lengths(batch, lengths).tolist(), contents)

    @property
    def trained_predictions(self) -> int:
        """The number of predictions that count in the trained sequences."""
        return int(mask_of(self.batch)[_is_trained(self.rehearsed)].sum())

    def joined(self, other: Sequences) -> Sequences:
        """Return these sequences and then the others, which may be packed only if these have positions."""
        mine, theirs = self.batch, other.batch
        tokens = np.concatenate([mine.tokens, theirs.tokens])
        mask = np.concatenate([mask_of(mine), mask_of(theirs)])
        positions = None
        if mine.positions is not None and theirs.positions is not None:
            positions = np.concatenate([mine.positions, theirs.positions])
        return Sequences(Batch(tokens, mask, positions), self.lengths + other.lengths, self.rehearsed + other.rehearsed)

    def rows(self, rows: NDArray[np.int64]) -> Sequences:
        """Return some of the sequences."""
        lengths = [self.lengths[row] for row in rows]
        return Sequences(self.batch.rows(rows), lengths, [self.rehearsed[row] for row in rows])

    def longest_first(self) -> Sequences:
        return self.rows(np.argsort(-np.array(self.lengths), kind="stable"))

    def split(self, shapes: Sequence[PassShape], *, keeps_positions: bool = False) -> list[MixedPass]:
        """Return a pass of consecutive sequences for each shape. See :func:`.passes.trimming.trim`."""
        contents = iter(self.rehearsed)
        parts = split(self.batch, shapes, keeps_positions=keeps_positions)
        return [_mixed(part, list(islice(contents, len(part.batch.tokens)))) for part in parts]


def conversations_of(rows: Batch) -> list[Conversation]:
    """Return the conversation in each sequence, unless none of its predictions counts."""
    found = []
    for tokens, mask in zip(rows.tokens, mask_of(rows), strict=True):
        if mask.any():
            length = mask.nonzero()[0][-1] + 1
            found.append(Conversation(tuple(tokens[: length + 1].tolist()), tuple(mask[:length].tolist())))
    return found


def _packed(conversations: Sequence[Conversation], context: int) -> list[list[Conversation]]:
    """Put each conversation into the last sequence, or into a new one if that has no room."""
    contents: list[list[Conversation]] = []
    room = 0
    for conversation in conversations:
        if len(conversation.tokens) > room:
            contents.append([])
            room = context + 1
        contents[-1].append(conversation)
        room -= len(conversation.tokens)
    return contents


def _mixed(part: Pass, contents: list[list[Conversation]]) -> MixedPass:
    rehearsed = list(chain.from_iterable(contents))
    if not rehearsed:
        return MixedPass(part, [])
    mask = mask_of(part.batch)
    trained = mask & _is_trained(contents)[:, None]
    scored = scored_with_rehearsed(trained, mask & ~trained)
    return MixedPass(Pass(Batch(part.batch.tokens, trained, part.batch.positions), scored), rehearsed)


def scored_with_rehearsed(trained: NDArray[np.bool_], rehearsed: NDArray[np.bool_]) -> NDArray[np.int64] | None:
    """Return :func:`.passes.trimming.scored_tokens` of the trained predictions, and then the rehearsed ones."""
    first = scored_tokens(trained)
    if not rehearsed.any():
        return first
    return np.concatenate([np.arange(trained.size) if first is None else first, np.flatnonzero(rehearsed)])


def _is_trained(contents: list[list[Conversation]]) -> NDArray[np.bool_]:
    return np.array([not content for content in contents])


def mask_of(batch: Batch) -> NDArray[np.bool_]:
    """Return which predictions count, also if all do."""
    return np.ones(batch.targets.shape, np.bool_) if batch.mask is None else batch.mask
