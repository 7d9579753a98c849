"""The threads behind ``offload`` behave like ``run_in_executor``."""

import asyncio
import gc
import random
import threading
import time
import weakref
from functools import partial

import pytest

from atoll.protocol.libp2p import workers as module
from atoll.protocol.libp2p.workers import Workers


def play(test, count=1):
    async def bounded():
        workers = Workers(count)
        try:
            async with asyncio.timeout(20):
                await test(workers)
        finally:
            workers.close(cancel=True)

    asyncio.run(bounded())


async def occupy(workers):
    """Block a thread. Return the job's future and the event that ends it."""
    started, gate = threading.Event(), threading.Event()
    future = workers.submit(lambda: started.set() or gate.wait(20))
    assert await asyncio.to_thread(started.wait, 20)
    return future, gate


def throw(error, *held):
    raise error()


@pytest.mark.parametrize("error", [ValueError, RuntimeError, SystemExit])
def test_an_error_reaches_the_caller_and_the_thread_goes_on(error):
    async def test(workers):
        with pytest.raises(error):
            await workers.submit(partial(throw, error))
        assert await workers.submit(lambda: 3) == 3

    play(test)


def test_no_job_is_lost_while_threads_come_and_go(monkeypatch):
    monkeypatch.setattr(module, "_LINGER", 1e-4)
    pauses = random.Random(1)

    async def test(workers):
        for number in range(500):
            time.sleep(pauses.uniform(0, 3e-4))  # noqa: ASYNC251 (the loop cannot sleep so briefly)
            assert await workers.submit(partial(int, number)) == number

    play(test)


def test_only_so_many_jobs_run_at_once_and_a_cancelled_one_never_starts():
    async def test(workers):
        (first, gate), (second, other), ran = await occupy(workers), await occupy(workers), []
        waiting = [workers.submit(partial(ran.append, number)) for number in range(3)]
        await asyncio.sleep(0.02)
        assert not ran
        waiting[1].cancel()
        first.cancel()
        gate.set()
        await waiting[2]
        assert ran == [0, 2]
        other.set()
        assert await second

    play(test, count=2)


@pytest.mark.parametrize("cancel", [False, True])
def test_closing_finishes_the_running_job_and_ends_the_thread(cancel):
    async def test(workers):
        thread = await workers.submit(threading.current_thread)
        running, gate = await occupy(workers)
        waiting = workers.submit(int)
        workers.close(cancel=cancel)
        with pytest.raises(RuntimeError):
            workers.submit(int)
        gate.set()
        assert await running
        await asyncio.wait([waiting])
        assert waiting.cancelled() == cancel
        await asyncio.to_thread(thread.join)

    play(test)


@pytest.mark.parametrize("function", [id, partial(throw, ValueError)])
def test_a_finished_job_is_freed_without_the_garbage_collector(function, monkeypatch):
    monkeypatch.setattr(module, "_LINGER", 0.5)

    async def test(workers):
        buffer = memoryview(b"chunk")
        alive = weakref.ref(buffer)
        try:
            await workers.submit(partial(function, buffer))
        except ValueError:
            pass
        del buffer
        for _ in range(30):
            await asyncio.sleep(0.01 if alive() is not None else 0)
        assert alive() is None

    gc.disable()
    try:
        play(test)
    finally:
        gc.enable()
