"""A peer that has no samples gets a lease soon, and a restarted member does not hold up its former round."""

from __future__ import annotations

import asyncio

import pytest

from .swarm import Swarm, manifest

SILENCE = 8.0
PEERS = ["p0", "p1", "p2", "p3"]


def build():
    """Four peers whose rounds take 14 s, which is less than two failure timeouts."""
    rules = {"silence": SILENCE, "inner_steps": 140, "first_lease": 1120, "max_lease": 4480, "grace": 0.0}
    swarm = Swarm(manifest(round=rules, budget={"rounds": 10**6}))
    for name in PEERS:
        swarm.add(name)
    return swarm


async def until(condition):
    async with asyncio.timeout(200):
        while not condition():
            await asyncio.sleep(0.01)


def test_a_restarted_peer_gets_a_lease_before_the_next_round():
    swarm = build()

    async def main():
        await until(lambda: swarm.best.outer_step == 2)
        await asyncio.sleep(1)
        swarm.restart("p1")
        await asyncio.sleep(0.1)
        await until(lambda: swarm.life("p1").island.progress().leased)
        return swarm.best.outer_step

    assert swarm.network.run(main()) == 2
    assert swarm.violations == []


@pytest.mark.parametrize("victim", ["coordinator", "member"])
def test_a_round_does_not_wait_for_a_member_that_restarted(victim):
    """The new process keeps sending messages, so the failure timeout never declares the old one dead."""
    swarm, sealed = build(), []
    loop = swarm.network.loop

    def restart_at_the_seal(name, event, fields):
        if event != "seal" or fields["round"] != 3 or sealed:
            return
        if (name == swarm.name_of(fields["coordinator"])) == (victim == "coordinator"):
            sealed.append(loop.time())
            loop.kernel_at(loop.time() + 0.025, swarm.restart, name)

    swarm.hooks.append(restart_at_the_seal)

    async def main():
        await until(lambda: swarm.best.outer_step == 2)
        return loop.time() - sealed[0]

    assert swarm.network.run(main()) < 1.3 * SILENCE
    assert swarm.violations == []
