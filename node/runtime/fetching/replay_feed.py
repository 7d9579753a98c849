"""Lets an audit read another member's sample units through a node's own data feed."""

from __future__ import annotations

from collections.abc import Callable

from atoll.node.data.cache import ShardCache
from atoll.node.data.mixture import Mixture
from atoll.node.data.schedule import Part, Schedule
from atoll.node.islands.trainer.lease_gate import Spans


class ReplayFeed:
    """The feed of an audit's trainer. It only says what it needs, and :class:`.data_feed.DataFeed` prepares that.

    Args:
        schedule: The order of the data.
        cache: The node's cache.
        parts_ahead: How many parts to ask for at once, unless the next steps need more.
        on_need: Called when a wanted part is missing.
    """

    def __init__(
        self, schedule: Schedule | Mixture, cache: ShardCache, parts_ahead: int, on_need: Callable[[], None]
    ) -> None:
        self._schedule = schedule
        self._cache = cache
        self._parts_ahead = parts_ahead
        self._on_need = on_need
        self.wanted: dict[Part, None] = {}
        """The parts of the next units, in their order. They stay in the cache."""
        self.error: Exception | None = None
        """Why a wanted part could not be prepared. Nothing more is tried then."""
        self.on_ready: Callable[[], None] = lambda: None

    def assign(self, spans: Spans) -> Spans:
        return spans

    def ready(self, spans: Spans, at_least: int) -> int:
        """Ask for the first units of ``spans``, at least so many, and return how many of them can be read now."""
        wanted: dict[Part, None] = {}
        units = 0
        ready = 0
        for count, parts in self._schedule.needs(spans):
            new = [part for part in parts if part not in wanted]
            if new and units >= at_least and len(wanted) >= self._parts_ahead:
                break
            wanted |= dict.fromkeys(new)
            if ready == units and all(map(self._is_prepared, new)):
                ready += count
            units += count
        self.wanted = wanted
        if ready < units:
            self._on_need()
        return ready

    def next_part(self) -> Part | None:
        """Return the part to prepare next, if any."""
        missing = (part for part in self.wanted if not self._is_prepared(part))
        return next(missing, None) if self.error is None else None

    def _is_prepared(self, part: Part) -> bool:
        return self._cache.tokens(part).exists()
