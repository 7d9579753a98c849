"""Drives steered runs."""

NAMES = "a", "b", "c"


def play(run, main):
    async def whole():
        await reach(run, 3)
        await main()
        run.check()

    run.network.run(whole())
    assert run.violations == []


async def reach(run, outer_step, without=()):
    assert await run.until(lambda: not {*run.stragglers(outer_step)} - {*without}, 120), run.stragglers(outer_step)
