"""Swarms with an archive."""

from .anchored import build, until

ENDLESS = {"rounds": 10**6}


def swarm_of(count=2, **changes):
    swarm = build([f"p{i}" for i in range(count)], **{"budget": ENDLESS, **changes})
    swarm.log = False
    return swarm


def play(swarm, main):
    swarm.network.run(main())
    assert swarm.violations == []


async def step(swarm, number):
    await until(swarm, lambda: swarm.best.outer_step >= number)
