"""An asyncio event loop with a virtual clock, on which simulated peers run.

Ordinary asyncio code (tasks, timeouts, queues, task groups) runs unchanged. When no callback is ready, the clock jumps
to the next timer, so hours pass in seconds. Execution is deterministic. ``asyncio.wait`` and ``TaskGroup`` iterate over
sets of tasks, which normally hash by memory address, so this loop's tasks and futures hash by serial number.

A :class:`SimProcess` is a group of callbacks that stop and die together. A context variable identifies a callback's
process, and every task and timer that the process creates inherits it. The callbacks of a frozen process wait, as with
SIGSTOP. Those of a killed process never run again, not even ``finally`` blocks, as with SIGKILL.
"""

import asyncio
import contextlib
import gc
import heapq
import math
import sys
import warnings
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any

import msgspec

from .errors import SimulationError

RUNNING, FROZEN, DEAD = 0, 1, 2
_PROCESS: ContextVar[SimProcess | None] = ContextVar("atoll_sim_process", default=None)
_SPIN_LIMIT = 1_000_000
_CLOSE_LIMIT = 1_000
_GOODBYE = 60.0


class _Gone(GeneratorExit):
    """Raised when a killed process's coroutine, while being closed, tries to use the loop."""


def _never() -> bool:
    return False


def current_process() -> SimProcess | None:
    """Return the simulated process whose code is running, or None in the test's or the network's own code."""
    return _PROCESS.get()


class SimHandle(msgspec.Struct, eq=False):
    """A callback that runs immediately or at a virtual time.

    A ``context`` of None marks a callback of the network itself, which is never frozen. The class offers the interface
    of asyncio's handles without subclassing them, for speed: a simulated hour creates hundreds of thousands.
    """

    callback: Callable[..., object] | None
    arguments: tuple[Any, ...]
    context: Context | None
    time: float = -math.inf
    """The virtual time at which a timer is due."""
    loop: SimLoop | None = None
    """The loop of a timer that is still pending, otherwise None."""
    is_cancelled: bool = False

    def cancel(self) -> None:
        if not self.is_cancelled:
            self.is_cancelled = True
            self.callback = None
            self.arguments = ()
            if self.loop is not None:
                self.loop._timer_cancelled()

    def cancelled(self) -> bool:
        return self.is_cancelled

    def when(self) -> float:
        """The virtual time of a timer."""
        return self.time

    def __repr__(self) -> str:
        when = f" at {self.time:.6f}" if self.time > -math.inf else ""
        return f"<SimHandle {'cancelled' if self.is_cancelled else self.callback!r}{when}>"


class SimTask(asyncio.Task[Any]):
    """A task that hashes by its serial number in its loop."""

    __slots__ = ("context", "process", "serial")

    def __init__(
        self, coroutine: Any, loop: SimLoop, name: object, context: Context | None, serial: int, **options: Any
    ) -> None:
        self.serial = serial
        self.context = context = copy_context() if context is None else context
        self.process = context.get(_PROCESS)
        super().__init__(
            coroutine, loop=loop, name=f"task-{serial}" if name is None else str(name), context=context, **options
        )

    def __hash__(self) -> int:
        return self.serial


class SimFuture(asyncio.Future[Any]):
    """A future that hashes by its serial number in its loop."""

    __slots__ = ("serial",)
    serial: int

    def __hash__(self) -> int:
        return self.serial


class SimProcess:
    """A group of callbacks that run, freeze and die together."""

    __slots__ = ("_loop", "backlog", "context", "name", "state")

    def __init__(self, loop: SimLoop, name: str) -> None:
        self._loop = loop
        self.name = name
        self.state = RUNNING
        self.backlog: list[SimHandle] = []
        self.context = loop.base_context.copy()
        self.context.run(_PROCESS.set, self)

    def create_task[T](self, coroutine: Coroutine[Any, Any, T], *, name: str | None = None) -> asyncio.Task[T]:
        """Start a coroutine in this process, regardless of which process calls."""
        return self._loop.create_task(coroutine, name=name, context=self.context.copy())

    def freeze(self) -> None:
        """Hold back the process's callbacks until :meth:`thaw`, like SIGSTOP. A running callback finishes first."""
        if self.state == RUNNING:
            self.state = FROZEN

    def thaw(self) -> None:
        """Resume the process, like SIGCONT. Callbacks that became due meanwhile run first, in order."""
        if self.state == FROZEN:
            self.state = RUNNING
            self._loop._prepend(self.backlog)
            self.backlog = []

    def kill(self) -> None:
        """End the process, like SIGKILL. None of its callbacks run again.

        If the process's own code triggers the kill through an event hook, that code runs until it next suspends.
        """
        if self.state != DEAD:
            self.state = DEAD
            self._loop._bury(self)
            self.backlog = []

    def __repr__(self) -> str:
        return f"<SimProcess {self.name} {('running', 'frozen', 'dead')[self.state]}>"


class SimLoop(asyncio.AbstractEventLoop):
    """The virtual-time event loop. It serves one run, after which :func:`run` closes it.

    Args:
        start: The initial virtual time in seconds.
    """

    def __init__(self, *, start: float = 0.0) -> None:
        self.clock = start
        """The virtual time in seconds, which :meth:`time` returns."""
        self.base_context = copy_context()
        self.base_context.run(_PROCESS.set, None)
        self.callbacks = 0
        """The number of callbacks run so far."""
        self.defects: list[BaseException] = []
        """Unhandled exceptions; :func:`run` raises them at its end."""
        self._ready: deque[SimHandle] = deque()
        self._timers: list[tuple[float, int, SimHandle]] = []
        self._cancelled_timers = 0
        self._sequence = 0
        self._serial = 0
        self._spins = 0
        self._processes: list[SimProcess] = []
        self._graveyard: list[SimTask] = []
        self._watched: list[asyncio.Task[Any]] = []
        self._muted = False
        self._closing = False
        self._closed = False
        self._running = False
        self._stopping = False
        self._debug = False
        self._exception_handler: Callable[[asyncio.AbstractEventLoop, dict[str, Any]], object] | None = None

    # -- scheduling

    def time(self) -> float:
        return self.clock

    # These methods return a SimHandle instead of an asyncio.Handle. asyncio only ever cancels the result.

    def call_soon[*Ts](  # type: ignore[override]
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> SimHandle:
        if self._muted:
            raise _Gone
        handle = SimHandle(callback, args, copy_context() if context is None else context)
        self._ready.append(handle)
        return handle

    def call_soon_threadsafe[*Ts](  # type: ignore[override]
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> SimHandle:
        """Same as :meth:`call_soon`, since the loop never sleeps. The order between threads is not deterministic."""
        return self.call_soon(callback, *args, context=context)

    def call_later[*Ts](  # type: ignore[override]
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> SimHandle:
        return self._schedule(self.clock + delay, callback, args, copy_context() if context is None else context)

    def call_at[*Ts](  # type: ignore[override]
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> SimHandle:
        return self._schedule(when, callback, args, copy_context() if context is None else context)

    def kernel_at[*Ts](self, when: float, callback: Callable[[*Ts], object], *args: *Ts) -> SimHandle:
        """Like :meth:`call_at`, but the callback belongs to the simulation itself instead of the calling process."""
        if self._muted:
            raise _Gone
        handle = SimHandle(callback, args, None, when, self)
        self._sequence = sequence = self._sequence + 1
        heapq.heappush(self._timers, (when, sequence, handle))
        return handle

    def _schedule(
        self, when: float, callback: Callable[..., object], arguments: tuple[Any, ...], context: Context | None
    ) -> SimHandle:
        if self._muted:
            raise _Gone
        handle = SimHandle(callback, arguments, context, when, self)
        self._sequence = sequence = self._sequence + 1
        heapq.heappush(self._timers, (when, sequence, handle))
        return handle

    def _timer_cancelled(self) -> None:
        self._cancelled_timers += 1
        if self._cancelled_timers > 1000 and self._cancelled_timers * 2 > len(self._timers):
            # Most timers are timeouts that never fire. Compact the heap in place, because _turn() holds a reference.
            self._timers[:] = [entry for entry in self._timers if not entry[2].is_cancelled]
            heapq.heapify(self._timers)
            self._cancelled_timers = 0

    def _prepend(self, handles: list[SimHandle]) -> None:
        self._ready.extendleft(reversed(handles))

    # -- processes

    def process(self, name: str) -> SimProcess:
        """Create a process. Start code in it with :meth:`SimProcess.create_task`."""
        process = SimProcess(self, name)
        self._processes.append(process)
        return process

    def watch(self, task: asyncio.Task[Any]) -> None:
        """Report the task's exception at the end of the run, unless it has been retrieved by then."""
        self._watched.append(task)

    def _bury(self, process: SimProcess) -> None:
        # Garbage-collecting a coroutine runs its ``finally`` blocks, which must not happen in a killed process. Keep
        # its tasks alive until the run ends.
        self._graveyard.extend(sorted(self._pending(process), key=hash))
        if process in self._processes:
            self._processes.remove(process)

    def tasks_of(self, process: SimProcess) -> list[asyncio.Task[Any]]:
        """Return the unfinished tasks of a process, oldest first."""
        return sorted(self._pending(process), key=hash)

    def _pending(self, process: SimProcess | None) -> list[SimTask]:
        return [task for task in asyncio.all_tasks(self) if isinstance(task, SimTask) and task.process is process]

    # -- futures and tasks

    def create_future(self) -> asyncio.Future[Any]:
        if self._muted:
            raise _Gone
        future = SimFuture(loop=self)
        self._serial = future.serial = self._serial + 1
        return future

    def create_task[T](  # asyncio passes further options from 3.13 on
        self,
        coro: Generator[Any, None, T] | Coroutine[Any, Any, T],
        *,
        name: object = None,
        context: Context | None = None,
        **options: Any,
    ) -> asyncio.Task[T]:
        if self._muted:
            coro.close()
            raise _Gone
        self._serial += 1
        task = SimTask(coro, self, name, context, self._serial, **options)
        if task.process is not None and task.process.state == DEAD:
            self._graveyard.append(task)
        return task

    def run_in_executor[T, *Ts](self, executor: Any, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Run ``func`` immediately in the calling thread, and return a completed future."""
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    def set_task_factory(self, factory: Any) -> None:
        if factory is not None:
            raise SimulationError("the simulated loop makes its own tasks; leave the task factory unset")

    def get_task_factory(self) -> None:
        return None

    # -- running

    def run_forever(self) -> None:
        self._run(None)

    def run_until_complete(self, future: Any) -> Any:
        self._check_open()
        main = asyncio.ensure_future(future, loop=self)
        self._run(main)
        return main.result()

    def _run(self, main: asyncio.Future[Any] | None, limit: float | None = None) -> None:
        """Run until ``main`` is done or :meth:`stop` is called. Passing the virtual time ``limit`` is an error."""
        self._check_open()
        if events._get_running_loop() is not None:
            raise RuntimeError("a simulated loop cannot run inside a running event loop")
        self._running = True
        self._stopping = False
        hooks = sys.get_asyncgen_hooks()
        events._set_running_loop(self)
        sys.set_asyncgen_hooks(finalizer=self._finalize_generator)
        try:
            self._turn(main, limit)
        finally:
            sys.set_asyncgen_hooks(*hooks)
            events._set_running_loop(None)
            self._running = False

    def _turn(self, main: asyncio.Future[Any] | None, limit: float | None) -> None:
        """Run ready callbacks, and jump to the next timer whenever none is ready.

        This is the hot loop of every simulation, so it is kept in one function.
        """
        ready, timers, pop, owner = self._ready, self._timers, heapq.heappop, _PROCESS
        take, put = ready.popleft, ready.append
        done = _never if main is None else main.done
        while not self._stopping and not done():
            if not ready:
                while timers and timers[0][2].is_cancelled:
                    pop(timers)
                    self._cancelled_timers -= 1
                if not timers:
                    waiting = self._report(main)
                    raise SimulationError(f"deadlock at {self.clock:.6f} s: nothing is due any more{waiting}")
                when = timers[0][0]
                if when > self.clock:
                    if limit is not None and when > limit:
                        raise SimulationError(f"not done after {limit:g} virtual seconds{self._report(main)}")
                    self.clock = when
                    self._spins = 0
            self._spins += 1
            if self._spins > _SPIN_LIMIT:
                raise SimulationError(
                    f"the clock stands still at {self.clock:.6f} s: some task spins (sleep(0) in a loop?)"
                    f"{self._report(main)}"
                )
            clock = self.clock
            while timers and timers[0][0] <= clock:
                handle = pop(timers)[2]
                if handle.is_cancelled:
                    self._cancelled_timers -= 1
                else:
                    handle.loop = None
                    put(handle)
            count = len(ready)
            self.callbacks += count
            for _ in range(count):
                handle = take()
                if handle.is_cancelled:
                    continue
                context = handle.context
                try:
                    if context is None:
                        handle.callback(*handle.arguments)  # type: ignore[misc]
                        continue
                    process = context.get(owner)
                    if process is not None and process.state != RUNNING:
                        if process.state == FROZEN:
                            process.backlog.append(handle)
                        continue
                    context.run(handle.callback, *handle.arguments)  # type: ignore[arg-type]
                except SystemExit, KeyboardInterrupt:
                    raise
                except BaseException as error:
                    message = f"exception in callback {handle.callback!r}"
                    self.call_exception_handler({"message": message, "exception": error, "handle": handle})

    def _report(self, main: asyncio.Future[Any] | None) -> str:
        lines = []
        tasks = [task for task in asyncio.all_tasks(self) if isinstance(task, SimTask)]
        buried = set(self._graveyard)
        tasks = [task for task in sorted(tasks, key=hash) if task not in buried]
        for task in tasks[:12]:
            frames = task.get_stack(limit=1)
            where = f"{frames[-1].f_code.co_filename}:{frames[-1].f_lineno}" if frames else "not started"
            process = "" if task.process is None else f" of {task.process.name}"
            lines.append(f"  {'main, ' if task is main else ''}{task.get_name()}{process}: waits in {where}")
        if len(tasks) > 12:
            lines.append(f"  and {len(tasks) - 12} more")
        for frozen in self._processes:
            if frozen.state == FROZEN:
                lines.append(f"  {frozen.name} is frozen with {len(frozen.backlog)} callbacks waiting")
        return "".join("\n" + line for line in lines)

    def _finalize_generator(self, generator: Any) -> None:
        if not (self._muted or self._closed):
            self.create_task(generator.aclose())
            return
        closing = generator.aclose()
        with contextlib.suppress(BaseException):
            closing.send(None)

    def stop(self) -> None:
        self._stopping = True

    def is_running(self) -> bool:
        return self._running

    def is_closing(self) -> bool:
        """Return whether the run is over and the remaining tasks are being cleaned up."""
        return self._closing

    def is_closed(self) -> bool:
        return self._closed

    def _check_open(self) -> None:
        if self._closed:
            raise RuntimeError("the simulated loop is closed; make a new one for every run")

    def close(self) -> None:
        """Kill all processes, cancel all other tasks, and close the loop. Safe to call repeatedly."""
        if self._closed:
            return
        self._closing = True
        try:
            self._end()
        finally:
            self._closed = self._muted = True
            self._ready.clear()
            self._timers.clear()

    def _end(self) -> None:
        for process in list(self._processes):
            process.kill()
        loose = sorted(self._pending(None), key=hash)
        for task in loose:
            task.cancel()
        if loose:
            with contextlib.suppress(SimulationError):
                self._run(asyncio.gather(*loose, return_exceptions=True), limit=self.clock + _GOODBYE)
        self._graveyard.extend(task for task in loose if not task.done())
        for watched in self._watched:
            # The flag stays set until the task's exception is retrieved.
            if watched.done() and getattr(watched, "_log_traceback", False):
                error = watched.exception()
                assert error is not None
                self.defects.append(error)
        self._watched.clear()
        self._empty_graveyard()
        # asyncio reports an unretrieved exception only when its task is collected.
        gc.collect()

    def _empty_graveyard(self) -> None:
        """Close the coroutines of killed processes at the end of the run.

        Python always runs the ``finally`` blocks of a suspended coroutine before freeing it. To keep them from
        scheduling or awaiting anything, the loop raises :class:`_Gone`, which ``except Exception`` does not catch.
        """
        for task in self._graveyard:
            asyncio.Future.cancel(task)  # mark it done, so that a ``finally`` block that awaits it does not block
        self._muted = True
        events._set_running_loop(self)
        try:
            with warnings.catch_warnings():
                # A closed frame may have created a coroutine without awaiting it yet.
                warnings.filterwarnings("ignore", message="coroutine .* was never awaited", category=RuntimeWarning)
                while self._graveyard:
                    self._close_coroutine(self._graveyard.pop())
        finally:
            events._set_running_loop(None)
            self._muted = False
            self._ready.clear()

    def _close_coroutine(self, task: SimTask) -> None:
        coroutine: Any = task.get_coro()
        asyncio.tasks._enter_task(self, task)
        try:
            for _ in range(_CLOSE_LIMIT):
                try:
                    task.context.run(coroutine.close)
                    break
                except RuntimeError as error:
                    if "ignored GeneratorExit" not in str(error):
                        break
                except BaseException:
                    break
        finally:
            asyncio.tasks._leave_task(self, task)

    # -- the rest of the interface

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self._exception_handler is not None:
            self._exception_handler(self, context)
            return
        if self._muted:
            return
        task = context.get("task") or context.get("future")
        if isinstance(task, SimTask) and task.process is not None and task.process.state == DEAD and not self._closed:
            return  # the code that would have retrieved the exception was killed
        error = context.get("exception")
        if not isinstance(error, BaseException):
            error = SimulationError(f"{context.get('message')}: {task!r}")
        self.defects.append(error)

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        self.call_exception_handler(context)

    def set_exception_handler(self, handler: Any) -> None:
        self._exception_handler = handler

    def get_exception_handler(self) -> Any:
        return self._exception_handler

    async def shutdown_asyncgens(self) -> None:
        """Nothing to do: generators are closed as they are collected."""

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Nothing to do: there is no executor."""

    def set_default_executor(self, executor: Any) -> None:
        """Ignore the executor, because :meth:`run_in_executor` runs functions inline."""

    def get_debug(self) -> bool:
        return self._debug

    def set_debug(self, enabled: bool) -> None:
        self._debug = enabled

    if TYPE_CHECKING:  # no files, sockets, signals or processes: these raise NotImplementedError
        add_reader: Any
        remove_reader: Any
        add_writer: Any
        remove_writer: Any
        sock_recv: Any
        sock_recv_into: Any
        sock_sendall: Any
        sock_connect: Any
        sock_accept: Any
        sock_recvfrom: Any
        sock_recvfrom_into: Any
        sock_sendto: Any
        sock_sendfile: Any
        add_signal_handler: Any
        remove_signal_handler: Any
        create_connection: Any
        create_server: Any
        create_unix_connection: Any
        create_unix_server: Any
        create_datagram_endpoint: Any
        connect_read_pipe: Any
        connect_write_pipe: Any
        subprocess_shell: Any
        subprocess_exec: Any
        getaddrinfo: Any
        getnameinfo: Any
        start_tls: Any
        sendfile: Any
        connect_accepted_socket: Any


def run[T](main: Coroutine[Any, Any, T], loop: SimLoop | None = None, *, limit: float | None = None) -> T:
    """Run ``main`` to completion, close the loop, and return the result.

    An exception from ``main`` propagates. Otherwise, any exceptions that went unhandled during the run are raised: a
    single one as it is, and several as a group.

    Args:
        main: The coroutine to run.
        loop: The loop to use. By default a new one is created.
        limit: The maximum duration of the run in virtual seconds.

    Raises:
        SimulationError: The run deadlocked, spun without advancing the clock, or exceeded ``limit``.
    """
    loop = SimLoop() if loop is None else loop
    failure: BaseException | None = None
    result: Any = None
    task = loop.create_task(main, name="main", context=loop.base_context.copy())
    try:
        loop._run(task, limit=None if limit is None else loop.clock + limit)
        result = task.result()
    except BaseException as error:
        failure = error
    del task
    loop.close()
    defects = loop.defects
    if failure is not None:
        for defect in defects:
            if defect is not failure:
                failure.add_note(f"unhandled during the run: {defect!r}")
        try:
            raise failure
        finally:
            failure = None
    if len(defects) == 1:
        raise defects[0]
    if defects:
        raise BaseExceptionGroup("unhandled exceptions in the simulated run", defects)
    return result  # type: ignore[no-any-return]
