"""Runs a command's main coroutine and turns signals into an orderly shutdown that leaves no process behind.

SIGINT (Ctrl-C) and SIGHUP (a closed terminal) give exit code 130. SIGTERM is the normal way to stop a service, so a
service then exits with code 0.
"""

import asyncio
import contextlib
import signal
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from typing import Any

INTERRUPTED = 130


class Ending:
    """Records the first signal that asked this process to exit."""

    def __init__(self, *, service: bool) -> None:
        self.signal: int | None = None
        self._service = service
        self.stoppers: list[Callable[[], None]] = []
        """The callbacks of the open :func:`on_signals` blocks, outermost first."""

    @property
    def code(self) -> int:
        """The exit code after an orderly shutdown: 130 if the process was interrupted, otherwise 0."""
        return 0 if self.signal is None or (self._service and self.signal == signal.SIGTERM) else INTERRUPTED

    @property
    def reason(self) -> str:
        if self.signal is None:
            return "done"
        return "interrupted" if self.code else "asked to end"

    def heard(self, number: int) -> bool:
        """Record a signal and return whether it is the first one."""
        first = self.signal is None
        if first:
            self.signal = number
        return first


_ending: ContextVar[Ending] = ContextVar("ending")


def ending() -> Ending:
    """Return the :class:`Ending` of the enclosing :func:`run_to_end`, or a fresh one outside of it."""
    try:
        return _ending.get()
    except LookupError:
        return Ending(service=True)


def run_to_end(work: Coroutine[Any, Any, int], *, service: bool = False) -> int:
    """Run ``work`` like ``asyncio.run`` and cancel it on the first signal. Later signals are ignored.

    Work that must not be cancelled handles the signals itself with :func:`on_signals`.

    Args:
        work: The coroutine, which returns an exit code.
        service: The work runs until it is stopped, so SIGTERM gives exit code 0.

    Returns:
        The exit code of ``work``, or that of the signal that cancelled it.
    """
    return asyncio.run(_guarded(work, Ending(service=service)))


async def _guarded(work: Coroutine[Any, Any, int], now: Ending) -> int:
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    _ending.set(now)

    def cancel(number: int) -> None:
        if now.heard(number):
            task.cancel()

    with contextlib.suppress(NotImplementedError, ValueError, RuntimeError):
        for number in signals():
            loop.add_signal_handler(number, cancel, number)
    try:
        return await work
    except asyncio.CancelledError:
        if now.signal is not None:
            return now.code
        raise


@contextlib.contextmanager
def on_signals(stop: Callable[[], None]) -> Iterator[None]:
    """Call ``stop`` on the first signal instead of cancelling the work. :func:`ending` tells which signal it was.

    Blocks may be nested, and the innermost one is called. Signals are ignored after the outermost block, because the
    process then always exits within a bounded time. Only the main thread receives signals, so elsewhere this does
    nothing.
    """
    loop, now = asyncio.get_running_loop(), ending()

    def heard(number: int) -> None:
        if now.stoppers and now.heard(number):
            now.stoppers[-1]()

    for number in signals() if threading.current_thread() is threading.main_thread() else ():
        with contextlib.suppress(NotImplementedError):  # The simulation's loop has no signals.
            loop.add_signal_handler(number, heard, number)
    now.stoppers.append(stop)
    try:
        yield
    finally:
        now.stoppers.remove(stop)


def signals() -> list[int]:
    """Return the signals that trigger a shutdown. SIGHUP is excluded if it is ignored, as it is under ``nohup``."""
    hangup = signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN
    return [signal.SIGINT, signal.SIGTERM, *([signal.SIGHUP] if hangup else [])]


async def run_in_thread[T](function: Callable[[], T]) -> T:
    """Run a slow function, such as an import or an evaluation, in a daemon thread that does not delay exit.

    Use ``asyncio.to_thread`` instead for work that must finish: the loop and the process wait for that.
    """
    loop = asyncio.get_running_loop()
    result: asyncio.Future[T] = loop.create_future()

    def tell(set_it: Callable[[Any], None], value: Any) -> None:
        if not result.done():
            set_it(value)

    def work() -> None:
        told: tuple[Callable[[Any], None], Any]
        try:
            told = result.set_result, function()
        except BaseException as error:
            told = result.set_exception, error
        with contextlib.suppress(RuntimeError):  # The loop may have closed in the meantime.
            loop.call_soon_threadsafe(tell, *told)

    threading.Thread(target=work, daemon=True, name="atoll aside").start()
    return await result
