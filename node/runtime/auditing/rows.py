"""Draws the rows of a spot check and their controls, so that both are alike and need few downloads."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from atoll.node.data.samples import Batch, Samples
from atoll.node.data.schedule import FEW_PARTS, GROUP, Part, Schedule
from atoll.node.data.shards import ShardSamples
from atoll.protocol.audit.prober import Drawn, Row
from atoll.protocol.audit.spot_check import FEW_ROUNDS
from atoll.protocol.rules.statements import units_in
from atoll.protocol.wire.messages import Span

CANDIDATES = 4096
"""The random units among which the rows of one part are looked for."""
TRIES = 4 * GROUP
"""The random units of a group that are tried for each control. One in eight lies in the right part."""


class _Place(NamedTuple):
    """A part of a source in one epoch."""

    source: int
    epoch: int
    position: int


def draw_rows(samples: Samples | None, spans: Sequence[Span], count: int, random: np.random.Generator) -> Drawn:
    """Return up to ``count`` rows of ``spans``, each of which is equally likely to be among them, and their controls.

    In a large data set, the rows come from one random part as long as that has any. A check thus downloads about one
    file for each member, however long the round is.
    """
    if isinstance(samples, ShardSamples) and any(len(one.slots) > FEW_PARTS for one in samples.schedule.sources):
        candidates = _rows_of(samples, _random_units(spans, max(count, CANDIDATES), random))
        drawn = _draw_from_parts(samples.schedule.sources, candidates, count, random)
        repeated = _repeated_sources(samples.schedule.sources, candidates, units_in(spans))
        return Drawn(drawn.rows, []) if any(row.source in repeated for row in drawn.rows) else drawn
    # All of a small data set is shuffled together, so the next units are like the stated ones.
    following = Span(max(span.start + span.count for span in spans), 4 * count)
    claimed = _rows_of(samples, _random_units(spans, count, random))
    controls = _rows_of(samples, _random_units([following], count, random))
    return Drawn(claimed, controls)


def by_part(samples: Samples, rows: Sequence[Row]) -> dict[Part | None, list[Row]]:
    """Group rows by the part that holds them, which is None for data in memory."""
    if not isinstance(samples, ShardSamples):
        return {None: list(rows)}
    sources = samples.schedule.sources
    found: dict[Part | None, list[Row]] = {}
    for place, some in _by_place(sources, rows).items():
        found.setdefault(sources[place.source].part(place.position), []).extend(some)
    return found


def read_rows(samples: Samples, rows: Sequence[Row]) -> Batch:
    """Read rows of one source."""
    source = samples.of_source(rows[0].source) if isinstance(samples, ShardSamples) else samples
    return source.batch(np.array([row.unit for row in rows], np.int64))


def _random_units(spans: Sequence[Span], count: int, random: np.random.Generator) -> NDArray[np.int64]:
    total = units_in(spans)
    ranks = random.choice(total, min(count, total), replace=False)
    ends = np.cumsum([span.count for span in spans])
    offsets = np.array([span.start + span.count for span in spans]) - ends
    units = ranks + offsets[ends.searchsorted(ranks, "right")]
    return np.array(list(dict.fromkeys(units.tolist())), np.int64)  # A statement's spans may overlap a little.


def _rows_of(samples: Samples | None, units: NDArray[np.int64]) -> list[Row]:
    """Return the rows of some of the run's units, in the same order."""
    if not isinstance(samples, ShardSamples):
        return [Row(0, unit) for unit in units.tolist()]
    rows: dict[int, Row] = {}
    for schedule, indices, own_units in samples.schedule.split(units):
        source = samples.schedule.sources.index(schedule)
        rows |= {index: Row(source, unit) for index, unit in zip(indices, own_units.tolist(), strict=True)}
    return [rows[index] for index in range(len(units))]


def _by_place(sources: Sequence[Schedule], rows: Sequence[Row]) -> dict[_Place, list[Row]]:
    """Group rows by their places, in the order in which those first occur."""
    places: dict[Row, _Place] = {}
    for source, schedule in enumerate(sources):
        own = [row for row in rows if row.source == source]
        for index, epoch, position, _ in schedule.locate(np.array([row.unit for row in own], np.int64)):
            places[own[index]] = _Place(source, epoch, position)
    found: dict[_Place, list[Row]] = {}
    for row in rows:
        found.setdefault(places[row], []).append(row)
    return found


def _repeated_sources(sources: Sequence[Schedule], candidates: Sequence[Row], claimed_rows: int) -> set[int]:
    """Return the sources of a mixture that the member goes through so fast that it has just trained on any control."""
    return {
        source
        for source, count in Counter(row.source for row in candidates).items()
        if len(sources) > 1 and sources[source].units < FEW_ROUNDS * claimed_rows * count / len(candidates)
    }


def _draw_from_parts(
    sources: Sequence[Schedule], candidates: Sequence[Row], count: int, random: np.random.Generator
) -> Drawn:
    claimed = _by_place(sources, candidates)
    total = min(count, sum(map(len, claimed.values())))
    drawn = Drawn([], [])
    for place, rows in claimed.items():
        rows = rows[: total - len(drawn.rows)]
        if not rows:
            break
        drawn.rows.extend(rows)
        wanted = len(rows) * count // total  # A member with few rows still gets all its controls.
        drawn.controls.extend(_controls(sources[place.source], place, claimed, wanted, random))
    return Drawn(_shuffled(drawn.rows, random), _shuffled(list(dict.fromkeys(drawn.controls)), random))


def _controls(
    schedule: Schedule, place: _Place, claimed: Mapping[_Place, list[Row]], count: int, random: np.random.Generator
) -> list[Row]:
    """Return rows of a part that come after the claim, or else rows of a neighbouring part that has no claimed row.

    Earlier rows would not do, because the member's optimizer still remembers them. A long round uses up whole parts.
    The next part in the index then continues the same file, or holds the next files of the same folder.
    """
    of_source = {other: rows for other, rows in claimed.items() if other.source == place.source}
    stated = np.array([row.unit for rows in of_source.values() for row in rows])
    units = schedule.random_units(place.position, place.epoch, random, TRIES * count)
    last_stated = stated[stated <= units.max(initial=0)].max(initial=-1)
    units = units[units > last_stated]
    if len(units) < count:
        neighbour = _neighbour(schedule, place.position, {other.position for other in of_source})
        if neighbour is not None:
            units = schedule.random_units(neighbour, place.epoch, random, TRIES * count)
    return [Row(place.source, unit) for unit in units[:count].tolist()]


def _neighbour(schedule: Schedule, position: int, excluded: Collection[int]) -> int | None:
    """Return the position of an adjacent part with training data, preferably in the same shard."""
    adjacent = [other for other in (position + 1, position - 1) if 0 <= other < len(schedule.slots)]
    free = [other for other in adjacent if schedule.slots[other] and other not in excluded]
    shard = schedule.part(position).shard
    return min(free, key=lambda other: schedule.part(other).shard != shard, default=None)


def _shuffled(rows: list[Row], random: np.random.Generator) -> list[Row]:
    return [rows[index] for index in random.permutation(len(rows))]
