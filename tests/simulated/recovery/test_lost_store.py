"""A peer whose store is deleted while it runs goes on, and can be restarted from it after its next checkpoint."""

import asyncio

from ..support.small_swarms import build


def test_a_peer_trains_on_and_saves_its_state_again():
    swarm = build(2, budget={"rounds": 1000})

    async def main():
        await asyncio.sleep(16.0)
        before = swarm.life("p0").peer.head.outer_step
        for name in ("p0", "p1"):
            swarm.disks[name].files.clear()
        swarm.add("late")
        await asyncio.sleep(45.0)
        assert swarm.life("late").peer.head.outer_step > before + 5
        for name in swarm.lives:
            swarm.crash(name)
        await asyncio.sleep(1.0)
        for name in ("p0", "p1"):
            swarm.restart(name)
        await asyncio.sleep(10.0)
        assert swarm.life("p0").peer.head.outer_step > before + 10

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    assert any("has disappeared" in fields["message"] for _, _, fields in swarm.named("warning"))
