"""Small asyncio tools: a wake-up signal, a polling schedule, and a task group in which one failure cancels all."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any


class Wakeup:
    """A signal that wakes waiting tasks. :meth:`set` stays in effect until :meth:`clear`; :meth:`pulse` does not.

    Waiting with a timeout is cheaper than ``asyncio.timeout`` around an ``asyncio.Event`` and raises no exception.
    """

    __slots__ = ("_flag", "_waiters")

    def __init__(self) -> None:
        self._flag = False
        self._waiters: list[asyncio.Future[bool]] = []

    def set(self) -> None:
        """Wake all waiting tasks, and let later waits return at once until :meth:`clear` is called."""
        self._flag = True
        self.pulse()

    def clear(self) -> None:
        self._flag = False

    def pulse(self) -> None:
        """Wake the tasks that are waiting now."""
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(True)

    async def wait(self, seconds: float) -> bool:
        """Wait for at most ``seconds``. Return True if the task was woken and False if the wait timed out."""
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
    """Decides when a polling loop runs its next pass.

    An event wakes the loop through ``wake``. During a pass, the loop registers its deadlines with :meth:`reached`.

    Args:
        now: Returns the current time in seconds.
    """

    __slots__ = ("_now", "look_at", "wake")

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.wake = Wakeup()
        self.look_at = float("-inf")
        """The time of the next pass, unless an event wakes the loop first."""

    def begin(self, seconds: float) -> None:
        """Start a pass, and schedule the next one for at most ``seconds`` from now."""
        self.wake.clear()
        self.look_at = self._now() + seconds

    def reached(self, moment: float) -> bool:
        """Return whether ``moment`` has passed. If it has not, schedule a pass for that time or sooner."""
        if self._now() >= moment:
            return True
        if moment < self.look_at:
            self.look_at = moment
        return False

    def wait(self) -> Awaitable[bool]:
        """Wait until the next pass is due or the loop is woken."""
        return self.wake.wait(max(self.look_at - self._now(), 0.001))


class Tasks:
    """The background tasks of one peer. When one task fails, all the others are cancelled."""

    def __init__(self) -> None:
        self._all: dict[asyncio.Task[None], None] = {}
        self.failure: BaseException | None = None
        """The first exception that a task raised: a bug, or an error that the peer cannot recover from."""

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
        """Cancel all tasks and wait for them, including any that they spawn while they end."""
        while tasks := list(self._all):
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            for task in tasks:  # If all had ended already, gather returns before their callbacks have run.
                self._reaped(task)
