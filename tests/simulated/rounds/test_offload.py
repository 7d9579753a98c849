"""Offloading a peer's vectors to disk does not change a single bit of the run."""

import asyncio

import pytest

from atoll.protocol.base import vectors
from atoll.protocol.base.vectors import ROLES, Vectors, is_on_disk
from atoll.protocol.storage.store import Store

from .. import swarm as swarms
from ..swarm import Swarm, manifest

RULES = {
    "plain": {},
    "overlap": {"round": {"overlap": 5, "fragments": 2}},
    "lowrank": {"codec": {"name": "lowrank"}},
}


@pytest.mark.slow
@pytest.mark.long_after(2)
@pytest.mark.parametrize(("rules", "on_disk"), [*((rules, ROLES) for rules in RULES), ("plain", ())])
def test_offloading_peers_agree_and_stay_offloaded_after_a_restart_and_a_late_join(
    tmp_path, monkeypatch, rules, on_disk
):
    def store(disk, *arguments, **options):
        made = Store(disk, *arguments, **options)
        if disk is not swarm.disks["in ram"]:
            made.vectors = Vectors(tmp_path, on_disk)
        return made

    monkeypatch.setattr(vectors, "SMALL", 0)
    monkeypatch.setattr(vectors, "PIECE", 300)
    monkeypatch.setattr(swarms, "Store", store)
    swarm = Swarm(manifest(**RULES[rules], state={"checkpoint_every": 2}, budget={"rounds": 14}), keep_every=0.5)
    for name in ("in ram", "stays", "crashes"):
        swarm.add(name)

    async def reach(step):
        while swarm.best.outer_step < step:
            await asyncio.sleep(0.1)

    async def main():
        async with asyncio.timeout(600):
            await reach(4)
            await asyncio.sleep(1.2)
            swarm.crash("crashes")
            swarm.restart("crashes")
            await reach(7)
            swarm.add("late")
            await asyncio.sleep(0.1)
            while not all(swarm.life(name).peer.finished for name in swarm.lives):
                await asyncio.sleep(0.5)

    swarm.network.run(main())
    assert swarm.violations == []
    assert swarm.named("resumed")
    assert swarm.named("resync")
    replicas = {name: swarm.life(name).peer.replica for name in swarm.lives}
    assert len({(one.params.tobytes(), one.state.momentum.tobytes()) for one in replicas.values()}) == 1
    for name, replica in replicas.items():
        places = {is_on_disk(vector) for vector in (replica.params, replica.state.momentum, replica.residual)}
        assert places == {bool(on_disk) and name != "in ram"}, name
