"""Maps the sample units of a run to those of its weighted sources. docs/spec/leases.md specifies the mapping."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from atoll.node.models.data_config import DataConfig, parse_weights
from atoll.protocol.base.errors import DataError
from atoll.protocol.sync.file_list import SEPARATOR, split_paths
from atoll.protocol.wire.cursor import Cursor

from .index import Index
from .schedule import Part, Schedule

MAX_GAPS = 4096
"""The most unused ranges that a manifest records for all sources. Smaller ones wait for their source's next epoch."""
WINDOWS = 4
"""A run whose smallest source is used up many times still divides its units among the nodes only so often."""

Span = tuple[int, int]


def counts(weights: Sequence[int], units: int) -> list[int]:
    """Return how many of the first ``units`` sample units belong to each source. Each halving errs by under one."""
    if len(weights) == 1:
        return [units]
    half = len(weights) // 2
    left = units * sum(weights[:half]) // max(sum(weights), 1)
    return counts(weights[:half], left) + counts(weights[half:], units - left)


def _units_for(weights: Sequence[int], source: int, count: int) -> int:
    """Return the fewest sample units of which ``count``, at least one, belong to a source."""
    if len(weights) == 1:
        return count
    half = len(weights) // 2
    if source < half:
        return -(-_units_for(weights[:half], source, count) * sum(weights) // sum(weights[:half]))
    return (_units_for(weights[half:], source - half, count) - 1) * sum(weights) // sum(weights[half:]) + 1


class Position(NamedTuple):
    """The units of a source that earlier phases have not leased: those in ``gaps``, and all from ``end`` on."""

    end: int = 0
    gaps: tuple[Span, ...] = ()

    def spans(self, rank: int, count: int) -> list[Span]:
        """Return ``count`` of these units, from the ``rank``-th on."""
        found = []
        for first, size in self.gaps:
            if (taken := min(size - rank, count)) > 0:
                found.append((first + rank, taken))
                count -= taken
            rank = max(rank - size, 0)
        return found + [(self.end + rank, count)] * (count > 0)


def _read_positions(text: str | None) -> dict[str, Position]:
    """Return the entries of ``data.positions`` by their keys. Those of the current sources come first, in order."""
    found = {}
    for entry in split_paths(text):
        key, _, numbers = entry.partition(":")
        end, *gaps = map(int, numbers.replace("+", " ").split())
        found[key] = Position(end, tuple(zip(gaps[::2], gaps[1::2], strict=True)))
    return found


def positions_after(data: DataConfig, cursor: int | Cursor, starts: Mapping[str, int]) -> str:
    """Return the ``data.positions`` that follow a phase's ``cursor``. Data without weights is a single source.

    ``starts`` has the path of each next source, and its first unit in case that ``data`` does not know it.
    """
    found, weights = _read_positions(data.positions), parse_weights(data.weights or "1")
    cursor = cursor if isinstance(cursor, Cursor) else Cursor(cursor, ())
    unleased = sorted(one for allotment in cursor.allotments for one in allotment.ranges)
    bounds = [(counts(weights, first), counts(weights, first + count)) for first, count in unleased]
    paths = split_paths(data.path) if data.weights else [str(data.path)]
    for at, (key, used) in enumerate(zip(map(_key, paths), counts(weights, cursor.end), strict=True)):
        old = found.get(key, Position())
        in_gaps = sum(size for _, size in old.gaps)
        ranks = [*((low[at], high[at] - low[at]) for low, high in bounds), (used, max(in_gaps - used, 0))]
        gaps = tuple(span for rank, count in ranks for span in old.spans(rank, count))
        found[key] = Position(old.end + max(used - in_gaps, 0), gaps)
    found = {_key(path): Position(start) for path, start in starts.items()} | found
    sizes = sorted((size for position in found.values() for _, size in position.gaps), reverse=True)
    too_small = sizes[MAX_GAPS] if len(sizes) > MAX_GAPS else 0
    kept = {key: [f" {first}+{size}" for first, size in found[key].gaps if size > too_small] for key in found}
    return SEPARATOR.join(f"{key}:{found[key].end}{''.join(gaps)}" for key, gaps in kept.items())


def _key(path: str) -> str:
    return hashlib.sha256(path.rstrip("/").encode()).hexdigest()[:12]


class Epoch(int):
    """The tokens of a mixture until its first source is used up. ``sources`` has each one's name, share and tokens."""

    sources: list[tuple[str, float, int]]
    trained_shares: list[float] | None = None
    """Each source's share of the tokens that count towards the loss, if that is known."""


class Mixture:
    """Like a :class:`Schedule`, for several ``sources``. Within its ``units``, each with a weight has an epoch."""

    def __init__(self, config: DataConfig, index: Index, context: int, seed: int, val_tokens: int) -> None:
        self.context, self.names, self.weights = context, index.sources, parse_weights(config.weights or "1")
        self.sources = [Schedule(index, context, seed, val_tokens, number) for number in range(len(index.sources))]
        if sum(source.units > 0 for source in self.sources) != len(self.weights):
            raise DataError('data.weights does not suit the data; write files = "auto" in [data], and sign again')
        self._shards = index.shards
        self._has_trained_counts = config.has_third_reader and index.context in (None, context)
        self._owner = [shard.source for shard in index.shards]
        self._positions = [*_read_positions(config.positions).values(), *[Position()] * len(self.weights)]
        self._active = [number for number, weight in enumerate(self.weights) if weight]
        self.validation = [part for source in self.sources for part in source.validation]
        self.units = max(_units_for(self.weights, at, self.sources[at].units) for at in self._active)

    def slots_of(self, part: Part) -> int:
        return self.sources[self._owner[part.shard]].slots_of(part)

    def held_out(self, part: Part, tokens: int) -> range:
        return self.sources[self._owner[part.shard]].held_out(part, tokens)

    def epoch(self) -> Epoch:
        found = zip(self.names, self.weights, self.sources, strict=False)
        sources = [(name, weight / sum(self.weights), one.units * self.context) for name, weight, one in found]
        epoch = Epoch(round(min(tokens / share for _, share, tokens in sources if share)))
        epoch.sources = sources
        trained = [weight * self._trained_part(number) for number, weight in enumerate(self.weights)]
        if self._has_trained_counts and any(trained):
            epoch.trained_shares = [part / sum(trained) for part in trained]
        return epoch

    def _trained_part(self, source: int) -> float:
        """Return how much of a source's sequences is trained: all of plain text, but no prompt and no padding."""
        shards = [shard for shard in self._shards if shard.source == source and not shard.is_validation]
        trained = sum(shard.tokens if shard.trained is None else shard.trained for shard in shards)
        return min(trained / (self.sources[source].units * self.context), 1.0)

    def window(self, budget: int) -> int:
        """Return ``data.epoch_units`` for a run of ``budget`` units. They end with the first epoch of any source."""
        ends = []
        for at in self._active:
            (end, gaps), units = self._positions[at], self.sources[at].units
            stop = ((gaps[0][0] if gaps else end) // units + 1) * units
            left = sum(max(min(size, stop - first), 0) for first, size in (*gaps, (end, units)))
            ends.append(_units_for(self.weights, at, left + 1) - 1)
        return max(min(ends), min(budget // WINDOWS, self.units))

    def split(self, units: NDArray[np.int64]) -> Iterator[tuple[Schedule, list[int], NDArray[np.int64]]]:
        """Yield the schedule of each source, its rows in ``units``, and its own units for those rows."""
        found: dict[int, list[tuple[int, int]]] = {}
        for row, unit in enumerate(units.tolist()):
            before, after = counts(self.weights, unit), counts(self.weights, unit + 1)
            at = next(at for at in self._active if before[at] != after[at])
            found.setdefault(at, []).append((row, self._positions[at].spans(before[at], 1)[0][0]))
        for at, pairs in found.items():
            yield self.sources[at], [row for row, _ in pairs], np.array([unit for _, unit in pairs], np.int64)

    def needs(self, spans: Iterable[Span]) -> Iterator[tuple[int, list[Part]]]:
        """Like :meth:`Schedule.needs`. Each run has the next parts of every source, so that a cache keeps them all."""
        for start, count in spans:
            stop = start + count
            while start < stop:
                end, parts, ranks = stop, list[Part](), counts(self.weights, start)
                for at in self._active:
                    taken, own = next(self.sources[at].needs(self._positions[at].spans(ranks[at], count)[:1]))
                    end, parts = min(end, _units_for(self.weights, at, ranks[at] + taken + 1) - 1), [*parts, *own]
                yield end - start, parts
                start = end
