"""Draws the rows of a spot check so that they need few downloads."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from atoll.node.data.samples import Samples
from atoll.node.data.schedule import FEW_PARTS, Part
from atoll.node.data.shards import ShardSamples
from atoll.protocol.rules.statements import units_in
from atoll.protocol.wire.messages import Span

CANDIDATES = 4096
"""The random units of a claim among which rows of the same part are looked for."""


def draw_units(samples: Samples, spans: Sequence[Span], count: int, random: np.random.Generator) -> list[int]:
    """Return up to ``count`` different units of ``spans``, each of which is equally likely to be among them.

    In a large data set, they come from one random part of each source as long as that has any. A check thus downloads
    about one file for each member and source, however long the round is.
    """
    total = units_in(spans)
    is_large = isinstance(samples, ShardSamples) and any(len(one.slots) > FEW_PARTS for one in samples.schedule.sources)
    ranks = random.choice(total, min(max(count, CANDIDATES) if is_large else count, total), replace=False)
    ends = np.cumsum([span.count for span in spans])
    offsets = np.array([span.start + span.count for span in spans]) - ends
    units = ranks + offsets[ends.searchsorted(ranks, "right")]
    if is_large:
        assert isinstance(samples, ShardSamples)
        for schedule, rows, own_units in samples.schedule.split(units):
            parts = [position for _, _, position, _ in sorted(schedule.locate(own_units))]
            order = {part: rank for rank, part in enumerate(dict.fromkeys(parts))}
            units[rows] = units[rows][np.argsort([order[part] for part in parts], kind="stable")]
    return list(dict.fromkeys(units[:count].tolist()))


def by_part(samples: Samples, units: Sequence[int]) -> dict[Part | None, list[int]]:
    """Group units by the part that holds them, which is None for data in memory."""
    if not isinstance(samples, ShardSamples):
        return {None: list(units)}
    found: dict[Part | None, list[int]] = {}
    array: NDArray[np.int64] = np.array(units, np.int64)
    for schedule, rows, own_units in samples.schedule.split(array):
        for row, _, position, _ in schedule.locate(own_units):
            found.setdefault(schedule.part(position), []).append(units[rows[row]])
    return found
