"""Chooses validation data from the whole of a corpus: parts of many files, and excerpts from all over a long text."""

from dataclasses import dataclass

import numpy as np

from .interleaving import Numbers, golden_fractions

PLACES = 16
"""The number of places in a source from which its validation set is taken."""
MAX_DOWNLOAD = 1_000_000_000
"""The most bytes in the shards of those places, unless a single shard is larger."""
SHORTEST_EXCERPT = 128
"""Fewer tokens would give a model too little context."""


def choose_parts(shards: Numbers, sizes: Numbers) -> Numbers:
    """Return the positions of up to :data:`PLACES` evenly spaced parts among some candidates.

    Args:
        shards: The shard of each candidate, in ascending order.
        sizes: The bytes of each shard.
    """
    if not len(shards):
        return shards
    # Equal steps through many files could meet the same language in each of a corpus's folders.
    has_many = len(np.unique(shards)) > 2 * PLACES
    for count in range(PLACES, 0, -1):
        picked = shards[_spaced(count, len(shards), golden_fractions(count) if has_many else 0.5)]
        if sizes[np.unique(picked)].sum() <= MAX_DOWNLOAD:
            break
    chosen = []
    numbers, picks = np.unique(picked, return_counts=True)
    for number, times, shift in zip(numbers, picks, golden_fractions(len(numbers), 2**31), strict=True):
        candidates = np.flatnonzero(shards == number)
        chosen.append(candidates[_spaced(times * (PLACES // count), len(candidates), shift)])
    return np.unique(np.concatenate(chosen))


def _spaced(count: int, size: int, shift: float | np.ndarray) -> Numbers:
    """Return one number from each of ``count`` equal stretches of ``range(size)``, at ``shift`` (0 to 1) within it."""
    return ((np.arange(count) + shift) * size / count).astype(np.int64)


@dataclass(frozen=True)
class Split:
    """The positions of the training and of the validation tokens in a stream."""

    train: list[range]
    held_out: list[range]

    @classmethod
    def evenly(cls, length: int, tokens: int, places: int = PLACES) -> Split:
        """Hold out about ``tokens`` of ``length`` tokens, from the middles of up to ``places`` equal stretches."""
        if tokens >= length:
            return cls([], [range(length)])
        count = max(min(places, tokens // SHORTEST_EXCERPT), 1)
        size = tokens // count
        stretch = length // count
        starts = [number * stretch + (stretch - size) // 2 for number in range(count)]
        stops = [start + size for start in starts]
        return cls(
            list(map(range, [0, *stops], [*starts, length], strict=False)),
            list(map(range, starts, stops, strict=False)),
        )

    @property
    def train_tokens(self) -> int:
        return sum(map(len, self.train))

    def locate(self, start: int, stop: int) -> list[range]:
        """Return the positions of the training tokens from the ``start``-th up to the ``stop``-th."""
        found = []
        for stretch in self.train:
            found.append(stretch[max(start, 0) : max(stop, 0)])
            start -= len(stretch)
            stop -= len(stretch)
        return [positions for positions in found if positions]
