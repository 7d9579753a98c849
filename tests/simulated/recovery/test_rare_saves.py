"""A node that spares its disk saves no progress and few checkpoints. A crash must still lose no commit."""

import asyncio

import pytest

from atoll.protocol.storage.store import PROGRESS_FILE, RESIDUAL_FILE

from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow

NAMES = ("p0", "p1", "p2")
EVERY = 12


@pytest.mark.long_after(2)
@pytest.mark.parametrize("step", [EVERY - 1, EVERY, 2 * EVERY - 1])
@pytest.mark.parametrize("fragments", [1, 2])
def test_a_power_cut_of_all_nodes_loses_no_commit(step: int, fragments: int) -> None:
    """It comes before the first checkpoint, at its head, or with a whole interval of commits to replay."""
    run = manifest(
        codec={"name": "int4"},
        round={"fragments": fragments},
        state={"checkpoint_every": EVERY},
        budget={"rounds": 30 // fragments},
    )
    swarm = Swarm(run, seed=step, keep_every=3600.0)
    for name in NAMES:
        swarm.add(name)

    async def main() -> None:
        async with asyncio.timeout(1200):
            while min(swarm.life(name).peer.head.outer_step for name in NAMES) < step:
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.3)
            head = swarm.life("p0").peer.head
            assert head.outer_step == step
            for name in NAMES:
                swarm.crash(name, power_cut=True)
                assert not {PROGRESS_FILE, RESIDUAL_FILE} & swarm.disks[name].files.keys()
            await asyncio.sleep(5.0)
            for name in NAMES:
                swarm.restart(name)
            while not all(swarm.life(name).done for name in NAMES):
                await asyncio.sleep(0.5)
        for name in NAMES:
            assert swarm.life(name).peer.finished
        assert [fields["height"] for _, _, fields in swarm.named("resumed")] == [head.height] * len(NAMES)
        assert len({swarm.life(name).peer.head for name in NAMES}) == 1

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
