"""Chooses how much a new run mixes at once, so that its nodes download little more than they train on."""

from __future__ import annotations

import math

from atoll.node.models.data_config import MIX_MB

from ..cache import DEFAULT_LIMIT
from ..mixture import Mixture
from ..schedule import Schedule

EXTRA_SHARE = 0.3
"""Beyond one cache, a node may download this share more than it trains on."""
STARTS_PER_DOUBLING = 1.4
"""Faster nodes take over from slower ones, so with 8 = 2³ nodes, one starts at up to 3 · 1.4 places in an epoch."""
STEP_MB = 10


def affordable_mix_mb(schedule: Schedule | Mixture, units: int, epoch_units: int | None, nodes: int) -> int:
    """Return the highest ``data.mix_mb`` at which all sources fit into a cache and the downloads stay in bounds.

    Args:
        schedule: The run's schedule, with any window.
        units: The sequences that the run trains.
        epoch_units: The units after which the nodes get new ranges, or None if leases are adjacent.
        nodes: The expected number of nodes.
    """
    weights = schedule.weights if isinstance(schedule, Mixture) else [1]
    needed = 0.0
    interleavings = []
    for weight, source in zip(weights, schedule.sources, strict=False):
        if source.interleaving is not None:
            epochs = units * weight / sum(weights) / source.units
            needed += epochs * source.interleaving.total / nodes
            if source.interleaving.has_large_shards:
                interleavings.append(source.interleaving)
    starts = STARTS_PER_DOUBLING * math.log2(max(nodes, 2)) * units / epoch_units if epoch_units else 1
    for megabytes in range(MIX_MB, STEP_MB, -STEP_MB):
        limit = megabytes * 1_000_000
        held = sum(interleaving.window_within(limit) for interleaving in interleavings)
        # Each start costs a window, except of a source that stays in the cache as a whole.
        kept = sum(interleaving.total for interleaving in interleavings if interleaving.total <= limit)
        if held <= MIX_MB * 1_000_000 and kept + starts * (held - kept) <= DEFAULT_LIMIT + EXTRA_SHARE * needed:
            return megabytes
    return STEP_MB
