"""Limits the rate of all streams in one direction, and shares that rate fairly among them.

Streams move their data in small pieces, and wait for a turn for each. Turns are given in the order of fair queueing,
in which a piece is due earlier the smaller it is. A control message therefore overtakes the bulk data that is waiting,
and no stream can starve another.
"""

import asyncio
import heapq
import itertools
import math
from weakref import WeakKeyDictionary

_TURN = 0.02
"""Seconds for which one piece occupies the rate."""
_BURST = 0.1
"""Seconds of unused rate that can be saved up. They make up for an event loop that wakes late."""
_PIECE = 1 << 10, 1 << 18
"""The range of the size of a piece in bytes."""


class Limiter:
    """A token bucket with a fair queue, in which each task counts as one stream.

    Args:
        rate: The limit in bytes per second.
    """

    def __init__(self, rate: float) -> None:
        self.rate = rate
        self.piece = int(min(max(rate * _TURN, _PIECE[0]), _PIECE[1]))
        """The most bytes that a stream should move in one turn."""
        self._free_at = -math.inf
        """The loop time at which all bytes granted so far are paid for."""
        self._served = 0.0
        """The virtual time: the bytes that each busy stream would have moved if all shared the rate equally."""
        self._waiting: list[tuple[float, int, int, asyncio.Future[None]]] = []
        """A heap of (tag, order of arrival, size, future)."""
        self._tags: WeakKeyDictionary[object, float] = WeakKeyDictionary()
        """The virtual time at which each task's latest piece is due."""
        self._arrivals = itertools.count()
        self._timer: asyncio.TimerHandle | None = None

    async def take(self, size: int) -> None:
        """Wait for a turn to move ``size`` bytes. They count against the rate even if the wait is cancelled."""
        loop = asyncio.get_running_loop()
        if not self._waiting and self._free_at <= loop.time():
            self._charge(size, loop.time())
            return
        turn: asyncio.Future[None] = loop.create_future()
        task = asyncio.current_task()
        self._tags[task] = tag = max(self._tags.get(task, 0.0), self._served) + size
        heapq.heappush(self._waiting, (tag, next(self._arrivals), size, turn))
        if self._timer is None:
            self._timer = loop.call_at(self._free_at, self._serve)
        await turn

    def _charge(self, size: int, now: float) -> None:
        self._free_at = max(self._free_at, now - _BURST) + size / self.rate

    def _serve(self) -> None:
        loop = asyncio.get_running_loop()
        now = max(loop.time(), self._free_at)  # A timer may fire slightly early.
        while self._waiting and self._free_at <= now:
            tag, _, size, turn = heapq.heappop(self._waiting)
            self._served = min(max(self._served + size / (len(self._waiting) + 1), tag - self.piece), tag)
            self._charge(size, now)
            if not turn.done():
                turn.set_result(None)
        self._timer = loop.call_at(self._free_at, self._serve) if self._waiting else None


def limiter_for(rate: float) -> Limiter | None:
    """Return a limiter for ``rate`` bytes per second, or None if the rate is infinite."""
    return Limiter(rate) if rate < math.inf else None
