"""A fault delays the next commit only once, by about one failure timeout."""

import asyncio

import pytest

from atoll.protocol.membership.messenger import Messenger

from ..island import SimulatedIsland
from ..support.elastic_swarms import LONG_ROUNDS, contributors, elastic_swarm, entry, play, until
from ..support.small_swarms import SILENCE

pytestmark = pytest.mark.slow


def now(swarm):
    return swarm.network.loop.time()


async def all_at(swarm, outer_step):
    await until(lambda: all(swarm.life(name).peer.head.outer_step >= outer_step for name in swarm.steps))


def candidates(swarm):
    return [swarm.name_of(peer) for peer in swarm.life("p0").peer._coordination.election.ordered()]


async def seconds_to_next_step(swarm):
    began, outer_step = now(swarm), swarm.best.outer_step
    await until(lambda: swarm.best.outer_step > outer_step)
    return now(swarm) - began


async def next_seal(swarm):
    known = set(swarm.seals)
    await until(lambda: any(seal.parts for roster, seal in swarm.seals.items() if roster not in known))
    return list(swarm.seals.values())[-1]


def test_a_first_candidate_that_hears_only_half_of_the_roster_lets_the_next_one_call():
    swarm, sealed = elastic_swarm([0.3] * 4, rules={"every": 8000}), []

    async def main():
        await until(lambda: swarm.best.outer_step >= 1)
        await all_at(swarm, 2)
        await asyncio.sleep(0.1)
        first, _, *cut_off = candidates(swarm)
        swarm.network.cut(first, cut_off)
        sealed.append(await next_seal(swarm))

    play(swarm, main())
    assert len(sealed[0].members) == 4


def test_a_first_candidate_that_hears_nobody_is_not_waited_for():
    swarm = elastic_swarm([0.1] * 5)

    async def main():
        await until(lambda: swarm.best.outer_step >= 1)
        await all_at(swarm, 3)
        await asyncio.sleep(0.1)
        deaf, *others = candidates(swarm)
        swarm.network.cut(others, deaf, one_way=True)
        assert await seconds_to_next_step(swarm) < 1.0 + 2.5 * SILENCE

    play(swarm, main())


def test_a_member_that_fell_silent_in_a_round_is_not_waited_for_in_the_next_ones():
    swarm = elastic_swarm([0.4] * 5, **LONG_ROUNDS)

    async def main():
        await until(lambda: swarm.best.outer_step >= 2)
        seal = await next_seal(swarm)
        await asyncio.sleep(SILENCE / 2)
        victim = next(name for name in swarm.steps if f"sim-{name}" != seal.coordinator)
        swarm.hosts[victim].freeze()
        await seconds_to_next_step(swarm)
        await asyncio.sleep(0.5)
        leader = swarm.life(swarm.name_of(seal.coordinator)).peer
        assert leader._coordination.election.ordered()[-1] == f"sim-{victim}"
        assert leader.messenger.failing(f"sim-{victim}")
        assert not leader.messenger.has_failed(f"sim-{victim}"), "a roster is judged as if it were still there"
        swarm.hosts[victim].thaw()
        await until(lambda: f"sim-{victim}" in list(swarm.seals.values())[-1].peers[: len(swarm.steps)])
        await all_at(swarm, swarm.best.outer_step + 2)

    play(swarm, main())


def slow_down(monkeypatch, order, seconds):
    """Make an order take ``seconds(island)``, as the copy of a large model does."""
    plain = getattr(SimulatedIsland, order)

    async def slowly(island, *args, **kwargs):
        await asyncio.sleep(seconds(island))
        return await plain(island, *args, **kwargs)

    monkeypatch.setattr(SimulatedIsland, order, slowly)


@pytest.mark.long
def test_short_rounds_wait_for_a_node_that_is_always_a_little_late(monkeypatch):
    swarm = elastic_swarm([0.1] * 6, nodes=3)
    slow_down(monkeypatch, "snapshot", lambda island: 0.65 * SILENCE * (island is swarm.life("p5").island))
    seals = [seal for seal in play(swarm, until(lambda: swarm.best.height >= 10)) if seal.parts]
    assert all("p5" in contributors(swarm, seal) for seal in seals[1:])


def test_a_node_that_pauses_joins_no_round_after_the_one_that_took_its_work(monkeypatch):
    monkeypatch.setattr("atoll.node.runtime.rest.LOOK_EVERY", 2.0)  # The next call comes between two looks.
    swarm = elastic_swarm([0.1] * 4, rests=True, **LONG_ROUNDS)

    paused_at = []

    async def main():
        await until(lambda: swarm.best.outer_step >= 2)
        swarm.pause("p3", "its owner needs it")
        paused_at.append(swarm.best.height)
        await until(lambda: swarm.best.height >= 9)

    last, *later = [entry(seal, "p3") for seal in play(swarm, main())[paused_at[0] :]]
    assert last.weight > 0, "although the commit in progress has skipped outer steps"
    assert set(later) == {None}


def test_a_round_that_has_outwaited_the_objections_is_not_preceded_by_one_for_leases(monkeypatch):
    swarm = elastic_swarm([0.1] * 6, nodes=4, rules={"quorum": 2})
    # The lost peers still seem present, as those behind NAT do.
    monkeypatch.setattr(Messenger, "has_failed", lambda messenger, peer: False)

    async def main():
        await until(lambda: swarm.best.outer_step >= 1)
        await all_at(swarm, 3)
        swarm.network.cut(["p0", "p1", "p2"], ["p3", "p4", "p5"])
        for name in ("p3", "p4", "p5"):
            swarm.life(name).island.park()
        await asyncio.sleep(3 * SILENCE)
        swarm.crash("p2")
        swarm.restart("p2")
        height = swarm.life("p0").peer.head.height
        await until(lambda: swarm.life("p0").peer.head.height > height)
        assert swarm.commits[swarm.life("p0").peer.head.id].body.chunks

    play(swarm, main())


def test_trainers_that_hang_before_their_first_samples_do_not_delay_the_leases():
    swarm = elastic_swarm([0.1] * 3, keep_every=0.5)

    async def main():
        await asyncio.sleep(0.2)
        for name in swarm.steps:
            swarm.life(name).island.hang()
        await until(lambda: swarm.best.height)
        assert now(swarm) < 2 * SILENCE

    play(swarm, main())
