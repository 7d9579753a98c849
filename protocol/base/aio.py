"""Waiting for news, with a limit: cheaper than ``asyncio.timeout`` around an ``asyncio.Event``, without exceptions.

The tasks of one peer: the first that fails ends all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any


class Wakeup:
    """Wakes the tasks that wait for it. :meth:`set` is remembered until :meth:`clear`, :meth:`pulse` is not."""

    __slots__ = ("_flag", "_waiters")

    def __init__(self) -> None:
        self._flag = False
        self._waiters: list[asyncio.Future[bool]] = []

    def set(self) -> None:
        """Wake all who wait, and whoever waits before it is cleared."""
        self._flag = True
        self.pulse()

    def clear(self) -> None:
        self._flag = False

    def pulse(self) -> None:
        """Wake all who wait now."""
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(True)

    async def wait(self, seconds: float) -> bool:
        """Until woken, at most ``seconds``; whether it was."""
        if self._flag:
            return True
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[bool] = asyncio.Future(loop=loop)
        timer = loop.call_later(seconds, _expire, waiter)
        self._waiters.append(waiter)
        try:
            return await waiter
        finally:
            timer.cancel()
            self._waiters.remove(waiter)


def _expire(waiter: asyncio.Future[bool]) -> None:
    if not waiter.done():
        waiter.set_result(False)


class Agenda:
    """When a task looks again: what changes by news wakes it, what comes due by time alone is noted as it looks.

    now: the clock.
    """

    __slots__ = ("_now", "look_at", "wake")

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.wake = Wakeup()
        self.look_at = float("-inf")
        """When it looks again, unless woken earlier."""

    def begin(self, seconds: float) -> None:
        """It looks now, and in so many seconds at the latest."""
        self.wake.clear()
        self.look_at = self._now() + seconds

    def reached(self, moment: float) -> bool:
        """Whether that moment has come; if not, it looks again then."""
        if self._now() >= moment:
            return True
        if moment < self.look_at:
            self.look_at = moment
        return False

    def wait(self) -> Awaitable[bool]:
        """Until it is to look again."""
        return self.wake.wait(max(self.look_at - self._now(), 0.001))


class Tasks:
    """Tasks that live as long as their peer at most."""

    def __init__(self) -> None:
        self._all: dict[asyncio.Task[None], None] = {}
        self.failure: BaseException | None = None
        """What the first of them failed with: a defect, or something that the peer cannot go on with."""

    def spawn(self, work: Coroutine[Any, Any, None], name: str | None = None) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._all[task] = None
        task.add_done_callback(self._reaped)
        return task

    def _reaped(self, task: asyncio.Task[None]) -> None:
        self._all.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None and self.failure is None:
            self.failure = error
            for other in list(self._all):
                other.cancel()

    async def end(self) -> None:
        """Cancel all, and what they start meanwhile."""
        while tasks := list(self._all):
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
