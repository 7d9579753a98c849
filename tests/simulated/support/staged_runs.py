"""Drives runs with stages."""

import math

ONE_LANE = {"quorum": 1, "rounds": 1000}


def play(run, scenario):
    run.network.run(scenario(), limit=3000)
    assert run.violations == []


async def reach(run, outer_step, within=120):
    assert await run.until(lambda: min(run.outer_steps()) >= outer_step, within) < math.inf, run.outer_steps()
