"""Maps sample units to the parts of a sharded data set, so that a lease needs only a few parts.

Each part has a fixed number of slots, which the index gives or which follows from its token count, and an epoch visits
every slot once.
The shards are shuffled for each epoch. Their parts are then taken :data:`MIXED` at a time, and the slots of such a
group are shuffled together. All nodes compute the same mapping from the index, the context and the seed.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from .index import Index
from .units import permute

MANY_EPOCHS = 4
"""Up to this many epochs, repeated data is almost as good as new data (arXiv:2305.16264)."""
MIXED = 4
"""Parts whose sequences are shuffled together."""
VALIDATION_PARTS = 4
"""The most parts that the validation set is taken from."""
HELD_OUT_SHARE = 20
"""Without validation files, at most one in this many tokens of a part is held out."""


class Part(NamedTuple):
    """A part of a shard."""

    shard: int
    number: int


class _Epoch(NamedTuple):
    order: NDArray[np.int64]
    """The parts in the order of this epoch."""
    bounds: NDArray[np.int64]
    """The first slot of each part in that order, followed by the number of slots."""


class Schedule:
    """The order in which a run visits its data.

    Args:
        index: The index of the data set. Only the shards of one ``source`` are visited.
        context: The number of predicted tokens in a sequence.
        seed: The seed of the order.
        val_tokens: The most tokens in the validation set.

    Attributes:
        slots: The number of sample units that each part gives in an epoch, by its position in the index.
        units: The number of sample units in an epoch.
        validation: The parts that the validation set is taken from.
    """

    def __init__(self, index: Index, context: int, seed: int, val_tokens: int, source: int = 0) -> None:
        self.context = context
        self.seed = seed
        self.names = [""]
        shards = [shard for shard in index.shards if shard.source == source]
        self._offset = sum(shard.source < source for shard in index.shards)
        """The number of this source's first shard in the index."""
        counts = np.array([shard.parts for shard in shards], np.int64)
        self._shard = np.repeat(np.arange(len(counts)), counts)
        self._first = np.cumsum(counts) - counts
        tokens = (np.array([shard.tokens for shard in shards], np.int64) // counts)[self._shard]
        is_validation = np.array([shard.is_validation for shard in shards])[self._shard]
        self.has_validation_files = bool(is_validation.any())
        pool = np.flatnonzero((is_validation == self.has_validation_files) & (tokens > 0))
        if counts[self._shard[pool]].max(initial=1) > 1:  # An observer should not have to download several large files.
            pool = pool[self._shard[pool] == self._shard[pool[np.argmax(tokens[pool])]]]
        chosen = np.unique(pool[np.arange(VALIDATION_PARTS) * len(pool) // VALIDATION_PARTS]) if len(pool) else pool
        self.validation = [self.part(int(position)) for position in chosen]
        self.quota = max(val_tokens // max(len(chosen), 1), 2)
        if not self.has_validation_files:
            tokens[chosen] -= np.minimum(tokens[chosen] // HELD_OUT_SHARE, self.quota)
        self.slots = np.where(is_validation | (tokens == 0), 0, np.maximum((tokens - 1) // context, 1))
        for first, shard in zip(self._first, shards, strict=True):
            if shard.sequences and index.context == context:
                self.slots[first : first + shard.parts] = shard.sequences
        self.units = int(self.slots.sum())
        self._used = np.flatnonzero(self.slots)
        self._epochs: dict[int, _Epoch] = {}

    @property
    def sources(self) -> list[Schedule]:
        """Only this schedule. This and :meth:`split` make it a :class:`.mixture.Mixture` of one source."""
        return [self]

    def split(self, units: NDArray[np.int64]) -> Iterator[tuple[Schedule, list[int], NDArray[np.int64]]]:
        yield self, list(range(len(units))), units

    def part(self, position: int) -> Part:
        """Return the part at a position among all parts of the index."""
        shard = int(self._shard[position])
        return Part(self._offset + shard, position - int(self._first[shard]))

    def slots_of(self, part: Part) -> int:
        """Return the number of sample units that a part gives in an epoch."""
        return int(self.slots[self._first[part.shard - self._offset] + part.number])

    def held_out(self, part: Part, tokens: int) -> range:
        """Return the positions of the validation tokens in a part that has ``tokens`` tokens."""
        if part not in self.validation:
            return range(tokens, tokens)
        if self.has_validation_files:
            return range(min(tokens, self.quota))
        return range(tokens - min(tokens // HELD_OUT_SHARE, self.quota), tokens)

    def locate(self, units: NDArray[np.int64]) -> Iterator[tuple[int, int, int, int]]:
        """Yield the row in ``units``, the epoch, the position of the part and the slot in that part for each unit."""
        rows: dict[tuple[int, int], list[int]] = {}
        for row, unit in enumerate(units.tolist()):
            rows.setdefault(self._group_of(unit), []).append(row)
        for (epoch, first), chosen in rows.items():
            order, bounds = self._epoch(epoch)
            start, stop = int(bounds[first]), int(bounds[min(first + MIXED, len(order))])
            key = (self.seed + first + 1) % 2**64
            mixed = start + permute(units[chosen] % self.units - start, stop - start, key, epoch)
            for row, slot, at in zip(chosen, mixed, np.searchsorted(bounds, mixed, "right") - 1, strict=True):
                yield row, epoch, int(order[at]), int(slot - bounds[at])

    def needs(self, spans: Iterable[tuple[int, int]]) -> Iterator[tuple[int, list[Part]]]:
        """Split spans of (first unit, count) into runs of units, and yield the length and the parts of each run."""
        for start, count in spans:
            if len(self._used) <= MIXED:
                yield count, [self.part(int(position)) for position in self._used]
                continue
            while count:
                epoch, first = self._group_of(start)
                order, bounds = self._epoch(epoch)
                taken = min(count, int(bounds[min(first + MIXED, len(order))]) - start % self.units)
                yield taken, [self.part(int(position)) for position in order[first : first + MIXED]]
                start, count = start + taken, count - taken

    def _group_of(self, unit: int) -> tuple[int, int]:
        epoch, within = divmod(unit, self.units)
        return epoch, (int(self._epoch(epoch).bounds.searchsorted(within, "right")) - 1) // MIXED * MIXED

    def _epoch(self, epoch: int) -> _Epoch:
        if epoch not in self._epochs:
            if len(self._epochs) >= 4:
                del self._epochs[next(iter(self._epochs))]
            shards, parts = len(self._first), len(self._shard)
            shard_rank = permute(np.arange(shards), shards, self.seed, epoch)[self._shard[self._used]]
            order = self._used[np.lexsort((permute(self._used, parts, self.seed, epoch), shard_rank))]
            self._epochs[epoch] = _Epoch(order, np.concatenate([[0], np.cumsum(self.slots[order])]))
        return self._epochs[epoch]
