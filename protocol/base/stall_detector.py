"""Detects process stalls: periods in which this process was suspended, stopped or starved of CPU."""

import asyncio
from collections.abc import Callable


class StallDetector:
    """Detects stalls by checking how late a periodic timer fires. A timer costs half as much as a task.

    Args:
        now: A clock that keeps running during a stall.
        told: Called after a stall with the seconds by which the timer was late.
        every: The seconds between two checks.
        most: The largest delay, in seconds, that does not count as a stall.
    """

    def __init__(self, now: Callable[[], float], told: Callable[[float], None], *, every: float, most: float) -> None:
        self._now = now
        self._told = told
        self._every = every
        self._most = most
        self._last = 0.0
        self._timer: asyncio.Handle | None = None
        self._telling = False

    def start(self) -> None:
        self._last = self._now()
        self._timer = asyncio.get_running_loop().call_later(self._every, self._look)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _look(self) -> None:
        before, self._last = self._last, self._now()
        late = self._last - before - self._every
        loop = asyncio.get_running_loop()
        if late > self._most:
            # Report after the callbacks that are already due, which may deliver messages from other peers.
            self._timer, self._telling = loop.call_soon(self._late, late), True
        else:
            self._timer = loop.call_later(self._every, self._look)

    def just_ended(self) -> bool:
        """Return whether a stall has just ended and is about to be reported.

        Code that acts on elapsed time must wait for that report. This method checks the clock itself, because other
        timers may fire before the detector's own.
        """
        if self._timer is None:
            return False
        if not self._telling and self._now() - self._last - self._every > self._most:
            self._timer.cancel()
            self._look()
        return self._telling

    def _late(self, seconds: float) -> None:
        self._telling = False
        self._told(seconds)
        self.start()
