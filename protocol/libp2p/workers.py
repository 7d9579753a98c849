"""The threads behind the transport's ``offload``."""

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from atoll.protocol.base.process_limits import schedule_as_batch

_LINGER = 0.05
"""Seconds for which a thread waits for the next job before it returns to the executor."""


class Workers:
    """Runs jobs in up to ``count`` threads, and starts them in order.

    A round has hundreds of short jobs, and ``run_in_executor`` chains two futures for each. That bookkeeping takes a
    tenth of the event loop's time, so a thread of the executor takes jobs from a plain queue for as long as they come.
    """

    def __init__(self, count: int) -> None:
        self._idle = max(count, 1)
        """The number of threads that are not taking jobs from the queue."""
        self._executor = ThreadPoolExecutor(self._idle, "atoll-offload", initializer=schedule_as_batch)
        self._jobs: deque[tuple[asyncio.Future[Any], Callable[[], Any]]] = deque()
        self._arrived = threading.Condition()
        self._is_closed = False

    def submit[R](self, job: Callable[[], R]) -> asyncio.Future[R]:
        """Return a future for the result of ``job``. Cancelling it skips a job that has not started."""
        if self._is_closed:
            raise RuntimeError("cannot run a job after the transport has been closed")
        future: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        with self._arrived:
            self._jobs.append((future, job))
            self._arrived.notify()
            if self._idle:
                self._executor.submit(self._serve)
                self._idle -= 1
        return future

    def close(self, *, cancel: bool) -> None:
        """Take no more jobs, and let the threads end. With ``cancel``, jobs that have not started are cancelled."""
        self._is_closed = True
        with self._arrived:
            while cancel and self._jobs:
                self._jobs.popleft()[0].cancel()
        self._executor.shutdown(wait=False)

    def _serve(self) -> None:
        while True:
            with self._arrived:
                if not self._jobs:
                    self._arrived.wait(_LINGER)
                if not self._jobs:
                    self._idle += 1
                    return
                future, job = self._jobs.popleft()
            if not future.cancelled():
                with contextlib.suppress(RuntimeError):  # The loop has been closed.
                    future.get_loop().call_soon_threadsafe(_settle, future, *_outcome(job))
            del future, job  # Otherwise their buffers stay in memory during the wait.


def _outcome[R](job: Callable[[], R]) -> tuple[R | None, BaseException | None]:
    try:
        return job(), None
    except BaseException as error:
        return None, error


def _settle(future: asyncio.Future[Any], result: object, error: BaseException | None) -> None:
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)
