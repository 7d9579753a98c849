"""Lets an audit read other members' sample units through a peer's own data feed."""

import asyncio
import time
from collections.abc import Callable

from atoll.node.data.cache import ShardCache
from atoll.node.data.schedule import Part
from atoll.protocol.base.errors import DataError

STALL = 900.0
"""Seconds after which an audit gives up waiting for a part. Its download goes on."""
LOOK_EVERY = 0.05


class AuditFeed:
    """Says which part an audit needs, which :class:`.data_feed.DataFeed` then prepares and keeps in the cache.

    Args:
        cache: The peer's cache.
        on_need: Called when the wanted part is missing.
    """

    def __init__(self, cache: ShardCache, on_need: Callable[[], None]) -> None:
        self._cache = cache
        self._on_need = on_need
        self.wanted: list[Part] = []
        self.error: Exception | None = None
        """Why the wanted part could not be prepared. Nothing more is tried then."""

    async def prepare(self, part: Part) -> None:
        """Wait until a part can be read. Raises :class:`DataError`."""
        self.wanted = [part]
        self._on_need()
        deadline = time.monotonic() + STALL
        while not self._cache.tokens(part).exists():
            if self.error is not None:
                raise DataError(f"the audited samples are not available: {self.error}")
            if time.monotonic() > deadline:
                raise DataError(f"the audited samples have not arrived within {STALL:.0f} s")
            await asyncio.sleep(LOOK_EVERY)

    def next_part(self) -> Part | None:
        """Return the part to prepare, if any."""
        missing = (part for part in self.wanted if not self._cache.tokens(part).exists())
        return next(missing, None) if self.error is None else None
