"""Finished rounds give their memory back without help from the cyclic garbage collector."""

import asyncio
import gc
import weakref

import pytest

from atoll.protocol.averaging.reducer import Reducer
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.averaging.round import Round
from atoll.protocol.base.errors import TransportError
from tests.support.patching import override

from ..swarm import Swarm, manifest

PEERS = ["p0", "p1", "p2", "p3"]
RULES = {"one at a time": {}, "several in flight": {"fragments": 3, "overlap": 15}}


@pytest.fixture(autouse=True)
def no_collector():
    gc.disable()
    yield
    gc.enable()


def track(monkeypatch, cls):
    """Return a list that receives a weak reference to every new instance of ``cls``."""
    made, init = [], cls.__init__

    def tracked(self, *args, **kwargs):
        made.append(weakref.ref(self))
        init(self, *args, **kwargs)

    monkeypatch.setattr(cls, "__init__", tracked)
    return made


def alive(references):
    return [found for reference in references if (found := reference()) is not None]


@pytest.mark.long_after(2)
@pytest.mark.slow_after(1)
@pytest.mark.parametrize("rules", RULES)
@pytest.mark.parametrize("aborts", [False, True])
def test_finished_rounds_are_freed(monkeypatch, rules, aborts):
    rounds, reducers = track(monkeypatch, Round), track(monkeypatch, Reducer)
    swarm = Swarm(manifest(round=RULES[rules], budget={"rounds": 8}))
    for name in PEERS:
        swarm.add(name)
    loop = swarm.network.loop

    def split_the_roster(name, event, fields):
        if aborts and (name, event) == ("p0", "seal") and fields["round"] in (3, 7):
            loop.kernel_at(loop.time() + 5.0, swarm.network.cut(PEERS[:2], PEERS[2:]).heal)

    swarm.hooks.append(split_the_roster)

    async def main():
        async with asyncio.timeout(300):
            while not all(swarm.life(name).peer.finished for name in PEERS):
                await asyncio.sleep(0.5)
        await asyncio.sleep(4 * swarm.manifest.round.silence)
        return alive(rounds), alive(reducers)

    left_rounds, left_reducers = swarm.network.run(main())
    assert swarm.violations == []
    assert len(rounds) > 8 * len(PEERS)
    assert bool(swarm.named("void")) == aborts
    assert [len(current.state.averages.held) for current in left_rounds] == []
    assert left_reducers == []


def test_a_failed_catch_up_frees_the_state_that_it_built(monkeypatch):
    replicas = track(monkeypatch, Replica)
    swarm = Swarm(manifest(state={"checkpoint_every": 10}, budget={"rounds": 14}))
    for name in PEERS[:2]:
        swarm.add(name, trains=True)
    failures = []

    async def main():
        await asyncio.sleep(1)
        while swarm.life("p0").peer.head.outer_step < 13:
            await asyncio.sleep(0.1)
        swarm.add("late")
        await asyncio.sleep(0.01)
        download = swarm.life("late").peer._catch_up._download
        fetch = download._fetch

        async def fail_once(plan, steps):
            if not failures and plan.checkpoint is not None and steps[0] is not plan.steps[0]:
                failures.append(steps[0].position.head)
                raise TransportError("the link broke")
            return await fetch(plan, steps[:1])

        override(download, "_fetch", fail_once)
        await asyncio.sleep(15)
        return len(alive(replicas))

    assert swarm.network.run(main()) == len(swarm.lives)
    assert failures
