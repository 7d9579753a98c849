"""A run whose nodes train through rounds does not depend on the one node with an open port, nor on its relay."""

import asyncio

import pytest

from atoll.protocol.engine.trigger.who_calls import Due

from ..support.elastic_swarms import BATCH, STEPS, TOKENS, contributors, play, until
from ..support.home_links import homes

pytestmark = pytest.mark.slow

EACH = STEPS * BATCH * TOKENS
RULES = {
    "nodes": 3, "quorum": 2, "max_group": 8, "by": "tokens", "every": 3 * EACH, "grace": 0.0, "stale": "shorten",
    "weight_cap": 32 * EACH, "inner_steps": STEPS, "overlap": STEPS,
}  # fmt: skip


def swarm_with_one_port():
    """Return five peers, of which p4 has the open port."""
    budget = {"rounds": 1000, "by": "tokens"}
    return homes(5, 1, rules=RULES, budget=budget, model={"context": TOKENS}, inner={"batch": BATCH})


def rosters_with_work(swarm, count):
    def so_far():
        return [commit.body.roster for commit in swarm.chain(swarm.best.id) if commit.body.chunks]

    async def main():
        await until(lambda: swarm.best.outer_step >= count and len(so_far()) >= count)

    play(swarm, main())
    return so_far()


@pytest.mark.long
def test_a_newcomer_that_cannot_reach_it_contributes_to_most_rounds():
    swarm = swarm_with_one_port()
    swarm.network.cut("p4", ["p0"])
    seals = rosters_with_work(swarm, 16)[8:]
    assert 2 * sum("p0" in contributors(swarm, seal) for seal in seals) > len(seals)


@pytest.mark.long
def test_it_coordinates_most_rounds_if_it_reaches_everybody():
    seals = rosters_with_work(swarm_with_one_port(), 8)
    assert 2 * sum(seal.coordinator == "sim-p4" for seal in seals) > len(seals)


@pytest.mark.long
@pytest.mark.parametrize("height", [9, 5], ids=["in the turn of another", "in its turn"])
def test_nobody_is_left_out_after_the_relay_has_died(height):
    swarm = swarm_with_one_port()

    async def main():
        await until(lambda: swarm.best.height == height)
        await asyncio.sleep(0.1)
        swarm.server.host.crash()
        await until(lambda: swarm.best.height >= height + 5)

    seals = [seal for seal in play(swarm, main()) if seal.parts]
    assert {len(contributors(swarm, seal)) for seal in seals} == {5}


@pytest.mark.long_after(1)
@pytest.mark.parametrize(("calls", "coordinator"), [(1, "sim-p4"), (2, "sim-p0")], ids=["it calls", "it never does"])
def test_a_caller_that_has_passed_and_reaches_only_the_open_port_yields_to_it_once(monkeypatch, calls, coordinator):
    swarm = swarm_with_one_port()

    async def main():
        await until(lambda: swarm.best.outer_step >= 1)
        caller, open_port = swarm.life("p0").peer, swarm.life("p4").peer
        await until(lambda: caller.head == open_port.head == swarm.best)
        outer_step, to_call = swarm.best.outer_step, [Due.ROUND] * calls
        with monkeypatch.context() as patched:
            for name in swarm.steps:
                patched.setattr(swarm.life(name).peer._coordination.trigger, "due", lambda: None)
            await until(lambda: open_port._coordination.peer_progress.own().ready)
            swarm.network.cut("p0", ["p1", "p2", "p3"])
            caller._coordination.election.step_down()
            patched.setattr(caller._coordination.trigger, "due", lambda: to_call.pop() if to_call else None)
            caller._context.agenda.wake.set()
            await until(lambda: open_port._coordination.call_state.coordinator == "sim-p0")
            await until(lambda: calls == 1 or swarm.best.outer_step > outer_step or swarm.network.loop.time() > 60)
        await until(lambda: swarm.best.outer_step > outer_step)

    last = play(swarm, main())[-1]
    assert last.coordinator == coordinator
    assert len(last.members) == (5 if calls == 1 else 2)
