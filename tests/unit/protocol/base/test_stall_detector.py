"""Noticing that the own process did not run."""

import asyncio

from atoll.protocol.base.stall_detector import StallDetector
from tests.sim.loop import SimLoop, run


def test_a_process_that_was_stopped_is_told_for_how_long_once_each_time() -> None:
    loop, told = SimLoop(), []
    process = loop.process("p")
    watch = StallDetector(loop.time, lambda late: told.append((loop.time(), late)), every=1.0, most=2.5)

    async def main() -> None:
        process.create_task(begin())
        for stopped in (2.0, 5.0, 7.0):  # the first is short enough
            await asyncio.sleep(3.25)
            process.freeze()
            await asyncio.sleep(stopped)
            process.thaw()
        await asyncio.sleep(10)
        watch.stop()
        process.freeze()
        await asyncio.sleep(20)
        process.thaw()
        await asyncio.sleep(5)

    async def begin() -> None:
        watch.start()

    run(main(), loop)
    assert [round(at, 9) for at, _ in told] == [13.5, 23.75]
    assert all(2.5 < late <= stopped for (_, late), stopped in zip(told, (5.0, 7.0), strict=True))


def test_who_decides_by_how_much_time_has_passed_hears_of_it_first() -> None:
    """Its own timer, due before the next look, runs first when the process goes on."""
    loop, order = SimLoop(), []
    process = loop.process("p")
    watch = StallDetector(loop.time, lambda late: order.append("told"), every=1.0, most=2.5)

    async def main() -> None:
        process.create_task(decide())
        await asyncio.sleep(1.25)
        process.freeze()
        await asyncio.sleep(10)
        process.thaw()
        await asyncio.sleep(5)
        watch.stop()
        assert not watch.just_ended()

    async def decide() -> None:
        watch.start()
        assert not watch.just_ended()
        await asyncio.sleep(1.5)
        while watch.just_ended():  # noqa: ASYNC110
            await asyncio.sleep(0)
        order.append("decided")

    run(main(), loop)
    assert order == ["told", "decided"]
