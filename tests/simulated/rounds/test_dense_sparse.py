"""Runs with a higher ``codec.density``, in which nodes, latecomers and archives must agree on the bytes."""

import pytest

from ..archive import Archived
from ..support.archived import play, step, swarm_of


@pytest.mark.long_after(1)
@pytest.mark.slow
@pytest.mark.parametrize(("density", "rules"), [(128, {}), (256, {"robust": True})])
def test_every_kind_of_peer_follows_the_run(density, rules):
    swarm = swarm_of(3, codec={"name": "sparse", "density": density}, round=rules)
    archived = Archived(swarm)

    async def main():
        await step(swarm, 3)
        swarm.add("late")
        await step(swarm, 12)
        assert await archived.judge() == []
        assert swarm.life("late").peer.head.outer_step > 9
        assert swarm.life("p0").peer.replica.codec.density == density

    play(swarm, main)
