"""Predicts what the data costs a node, and mixes only so much that it downloads little more than it trains on."""

import math
from dataclasses import dataclass

from atoll.node.data.cache import DEFAULT_LIMIT, UNPACKED
from atoll.node.data.mixture import Mixture
from atoll.node.data.schedule import FEW_PARTS, Schedule
from atoll.node.models.data_config import MIX_MB

EXTRA_SHARE = 0.3
"""Beyond one cache, a node may download this share more than it trains on."""
STARTS_PER_DOUBLING = 1.4
"""Faster nodes take over from slower ones, so with 8 = 2³ nodes, one starts at up to 3 · 1.4 places in an epoch."""
STEP_MB = 10
TOKEN_BYTES = 4
RECOMPRESSED = 1.2
"""The assumed size of an unpacked shard, which is compressed in small blocks, relative to its download."""


@dataclass(frozen=True)
class DataCost:
    """The sizes, in bytes, that decide a node's downloads and its disk space. The default costs nothing."""

    size: int = 0
    """All training files."""
    bytes_per_token: float = 0.0
    epoch_tokens: float = math.inf
    window: int = 0
    """What a node fetches to begin at another place in the data."""
    least_window: int = 0
    """The same after :func:`affordable_mix_mb` has done all that it can."""
    file: int = 0
    """A usual file, if the files are downloaded whole and then unpacked."""
    is_read_by_all: bool = False
    """Whether each node downloads everything that the run trains on, because leases are adjacent."""

    @classmethod
    def of(cls, schedule: Schedule | Mixture, *, is_window_fixed: bool, has_ranges: bool = True) -> DataCost:
        """Return the cost of a schedule. ``has_ranges`` is false if the run has turned off the nodes' own ranges."""
        weights = schedule.weights if isinstance(schedule, Mixture) else [1]
        size = window = least_window = file = parts = 0
        bytes_per_token = 0.0
        epoch_tokens = math.inf
        for weight, source in zip(weights, schedule.sources, strict=False):
            if not weight:
                continue
            files = source.interleaving
            share = weight / sum(weights)
            tokens = max(source.units * source.context, 1)
            size += files.total
            parts += len(source.slots)
            bytes_per_token += share * files.total / tokens
            epoch_tokens = min(epoch_tokens, tokens / share)
            at_once = max(files.bytes_at_once(source.group_size), files.usual_size)
            window += at_once
            least_window += files.usual_size if files.has_large_shards else at_once
            if files.has_large_shards:
                file = max(file, files.usual_size)
        if is_window_fixed:
            least_window = window
        # The windows of a new run's sources together are no larger than the default of one.
        window = max(min(window, MIX_MB * 1_000_000), least_window)
        is_read_by_all = parts <= FEW_PARTS or not has_ranges
        return cls(size, bytes_per_token, epoch_tokens, window, least_window, file, is_read_by_all)

    def download(self, tokens: float, nodes: int) -> float:
        """Return about the most that one of so many equal nodes downloads in a run of ``tokens``."""
        needed = tokens * self.bytes_per_token
        starts = 1.0
        if not self.is_read_by_all:
            needed /= nodes
            starts = max(_starts(nodes, tokens / self.epoch_tokens), 1.0)
        affordable = min(starts * self.window, DEFAULT_LIMIT + EXTRA_SHARE * needed)
        extra = max(affordable, starts * self.least_window)
        passes = 1 if self.is_kept else max(math.ceil(tokens / self.epoch_tokens), 1)
        return min(needed + extra, passes * self.size)

    def written(self, tokens: float, nodes: int) -> float:
        """Return what such a node writes to its cache: the downloads, their unpacked copies and the tokens."""
        if not self.bytes_per_token:
            return 0.0
        download = self.download(tokens, nodes)
        unpacked = RECOMPRESSED * download if self.file else 0.0
        return download + unpacked + TOKEN_BYTES * download / self.bytes_per_token

    @property
    def is_kept(self) -> bool:
        """Whether the default cache holds all files, so that none is downloaded twice."""
        return (1 + UNPACKED) * self.size <= self.disk

    @property
    def disk(self) -> int:
        """The most space that the default cache takes. The files in use and the next one may exceed its limit."""
        in_use = UNPACKED * self.window + (1 + UNPACKED) * self.file
        return min(max(DEFAULT_LIMIT, in_use), (1 + UNPACKED) * self.size)


def _starts(nodes: int, epochs: float) -> float:
    """Return at how many places in the data a node begins, if the nodes have their own ranges."""
    return STARTS_PER_DOUBLING * math.log2(max(nodes, 2)) * epochs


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
        epochs = units * weight / sum(weights) / source.units
        needed += epochs * source.interleaving.total / nodes
        if source.interleaving.has_large_shards:
            interleavings.append(source.interleaving)
    starts = _starts(nodes, units / epoch_units) if epoch_units else 1
    for megabytes in range(MIX_MB, STEP_MB, -STEP_MB):
        limit = megabytes * 1_000_000
        held = sum(interleaving.window_within(limit) for interleaving in interleavings)
        # Each start costs a window, except of a source that stays in the cache as a whole.
        kept = sum(interleaving.total for interleaving in interleavings if interleaving.total <= limit)
        if held <= MIX_MB * 1_000_000 and kept + starts * (held - kept) <= DEFAULT_LIMIT + EXTRA_SHARE * needed:
            return megabytes
    return STEP_MB
