"""Peers behind NAT take part in rounds as long as at least one peer can be dialled."""

import asyncio
from itertools import pairwise
from statistics import median

import pytest

from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow

SILENCE = 2.0


def hidden(count: int, reachable: int, seed: int) -> Swarm:
    """A swarm of which only the last peers can be dialled."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}), seed=seed)
    for index in range(count):
        swarm.add(f"p{index}", reachable=index >= count - reachable)
    return swarm


@pytest.mark.long_after(1)
@pytest.mark.parametrize("reachable", [1, 2])
def test_all_peers_join_every_round_although_few_are_reachable(reachable: int) -> None:
    """Led by one of them, a round was without all others of their kind: half of what a swarm trained came late, and
    where one peer alone could be dialled, half was never averaged."""
    swarm = hidden(6, reachable, seed=3)

    async def main() -> None:
        await asyncio.sleep(60)

    swarm.network.run(main())
    commits = [fields for _, _, fields in swarm.named("commit") if fields["outer_step"] > 1 and fields["averaged"]]
    assert len(commits) > 20
    assert {len(fields["members"]) for fields in commits} == {6}
    assert swarm.violations == []


@pytest.mark.long
@pytest.mark.parametrize("seed", [0, 11])
def test_no_round_is_aborted_when_one_of_two_reachable_coordinators_dies(seed: int) -> None:
    swarm = hidden(5, 2, seed)

    async def main() -> None:
        await asyncio.sleep(30)
        at = len(swarm.named("seal"))
        while len(swarm.named("seal")) == at:
            await asyncio.sleep(0.001)
        _, _, seal = swarm.named("seal")[-1]
        leader = swarm.name_of(seal["coordinator"])
        assert leader in ("p3", "p4")
        swarm.crash(leader)
        await asyncio.sleep(20)

    swarm.network.run(main())
    assert [fields for _, _, fields in swarm.named("void") if fields["roster"]] == []
    assert swarm.violations == []


@pytest.mark.long
def test_a_peer_that_becomes_unreachable_does_not_stall_matchmaking() -> None:
    """It put itself last at once, while the others still thought that it led: each waited for the other to call, for 3T
    and grace. Now one T is lost at most, for some others have read the news sooner."""
    swarm = hidden(4, 4, seed=5)

    async def main() -> None:
        await asyncio.sleep(30)
        for name in ("p0", "p1", "p2"):
            swarm.hosts[name].reachable = False
            swarm.life(name).peer.set_reachable(False)
            await asyncio.sleep(15)
        await asyncio.sleep(15)

    swarm.network.run(main())
    times = swarm.commit_times()
    gaps = [later - at for at, later in pairwise(times) if at > 25]
    assert max(gaps) < median(gaps) + 1.5 * SILENCE
    last = [fields for at, _, fields in swarm.named("commit") if at > 80]
    assert last
    assert {len(fields["members"]) for fields in last} == {4}
    assert swarm.violations == []
