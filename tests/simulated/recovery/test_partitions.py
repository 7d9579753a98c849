"""A partition that heals ends in one head, within the bound of docs/spec/protocol.md ("After a partition")."""

import asyncio

import pytest

from atoll.protocol.engine.shared.penalties import Role
from atoll.protocol.wire.messages import hash_of

from ..support.anchored import until
from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow

SILENCE, STEPS, STEP, GRACE = 2.0, 20, 0.1, 0.25
GIVEN_UP = 30.0
"""Seconds without an answer after which a connection of the simulated network is given up."""
ROUND_TRIPS = 16
"""To ask for the way to a head, and to fetch what leads there, where the state is small."""


def bound(away: float, latency: float, slower: float) -> float:
    """Seconds from the healing of a partition that lasted ``away`` to one head: C + 2R + 5T + 2F, X being nothing."""
    connected = away if away < GIVEN_UP else SILENCE
    slowest = STEPS * STEP * slower * (1 + GRACE) + 10 * latency
    return connected + 2 * slowest + 5 * SILENCE + 2 * ROUND_TRIPS * 2 * latency


@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    ("sides", "quorum", "seed", "away", "slower", "latency"),
    [
        ((2, 2), 2, 2, 26.4, 1.0, 0.05),
        ((2, 2), 2, 1, 12.0, 1.0, 0.1),
        ((2, 2), 1, 3, 40.0, 1.5, 0.05),
        ((2, 2), 3, 4, 13.0, 1.0, 0.05),
        ((1, 3), 1, 5, 31.0, 1.0, 0.1),
        ((1, 3), 2, 6, 27.0, 3.0, 0.005),
        ((3, 3), 2, 7, 45.0, 1.0, 0.005),
        ((3, 3), 2, 7, 45.0, 1.0, 0.1),
    ],
    ids=lambda value: ":".join(map(str, value)) if isinstance(value, tuple) else None,
)
def test_a_partition_that_heals_ends_in_one_head(
    sides: tuple[int, int], quorum: int, seed: int, away: float, slower: float, latency: float
) -> None:
    """With a quorum on both sides, on one, on none. slower: by how much the steps of the second side take longer."""
    names = [f"p{i}" for i in range(sum(sides))]
    left, right = names[: sides[0]], names[sides[0] :]
    rules = {"quorum": quorum, "silence": SILENCE, "inner_steps": STEPS, "grace": GRACE}
    steps = dict.fromkeys(left, STEP) | dict.fromkeys(right, STEP * slower)
    swarm = Swarm(
        manifest(budget={"rounds": 10**6}, round=rules, state={"checkpoint_every": 10}),
        seed=seed,
        latency=latency,
        steps=steps,
    )
    for name in names:
        swarm.add(name)
    allowed = bound(away, latency, slower)

    def together(since: float) -> bool:
        """Whether peers of both sides have been in a commit."""
        rosters = (
            {swarm.name_of(member.peer) for member in commit.body.roster.members}
            for commit_id, commit in swarm.commits.items()
            if swarm.committed_at[commit_id] > since
        )
        return any(members & {*left} and members & {*right} for members in rosters)

    async def main() -> tuple[float, float]:
        loop = swarm.network.loop
        while len(swarm.commits) < 5:
            await asyncio.sleep(0.1)
        await asyncio.sleep(0.3 * seed)  # at another moment of the round each time
        cut = swarm.network.cut(left, right)
        await asyncio.sleep(away)
        assert (len(set(swarm.heads().values())) > 1) == (quorum <= max(sides)), "the parts have gone their own ways"
        cut.heal()
        healed = loop.time()
        while len(set(swarm.heads().values())) > 1 and loop.time() < healed + 2 * allowed:
            await asyncio.sleep(0.02)
        one = loop.time()
        while not together(one) and loop.time() < healed + allowed + 2 * STEPS * STEP * slower:
            await asyncio.sleep(0.5)
        return healed, one

    healed, one = swarm.network.run(main())
    print(f"one head {one - healed:.1f} s after the partition, {allowed:.1f} s are allowed")
    assert swarm.violations == []
    assert one - healed <= allowed
    assert together(one)
    # And nobody forks again: all that was committed since then is in one chain.
    chain = {hash_of(commit.body) for commit in swarm.chain(swarm.best_head().id)}
    assert {commit for commit, at in swarm.committed_at.items() if at > one} <= chain


def test_a_peer_that_knows_of_the_run_joins_no_round_that_would_restart_it() -> None:
    """Seed 102461 of tests.churn: it did not call, and entered the call of a newcomer that had read nothing."""
    swarm = Swarm(manifest(budget={"rounds": 10**6}))
    swarm.add("a")
    swarm.add("b")

    async def main() -> None:
        await until(swarm, lambda: swarm.best.outer_step >= 2)
        swarm.add("knows")
        await until(swarm, lambda: bool(swarm.lives["knows"]) and swarm.life("knows").peer.directory.runs())
        swarm.add("unaware")
        cut = swarm.network.cut(["a", "b"], ["knows", "unaware"])
        await asyncio.sleep(30)
        assert swarm.life("knows").peer.head.height == swarm.life("unaware").peer.head.height == 0
        assert "sim-unaware" in swarm.life("knows").peer.directory.known
        assert not swarm.life("unaware").peer.directory.runs()
        cut.heal()
        await until(swarm, lambda: all(swarm.life(name).peer.head.outer_step > 2 for name in swarm.lives), 60)

    swarm.network.run(main())
    assert swarm.violations == []


def test_a_peer_that_changes_the_chain_learns_its_last_roster_and_penalises_nobody_for_the_old_one() -> None:
    swarm = Swarm(manifest(budget={"rounds": 10**6}), seed=1)
    left, right = ["p0", "p1", "p2"], ["p3", "p4"]
    for name in left + right:
        swarm.add(name)
    known = []

    def note_switch(name: str, event: str, fields: dict) -> None:
        context = swarm.life("p3").peer._context
        if name == "p3" and event == "digest" and any(who == name for _, who, _ in swarm.named("resync")) and not known:
            known.append({swarm.name_of(member.peer) for member in context.rosters.members})
            known.append(context.penalties.has(swarm.hosts["p4"].peer_id, Role.MEMBER))
        if name == "p3" and event == "state" and fields["state"] == "joining" and len(swarm.commits) > 3:
            context.penalties.miss(swarm.hosts["p4"].peer_id, Role.MEMBER, "it has left for the other chain")

    async def main() -> None:
        await until(swarm, lambda: len(swarm.commits) >= 3)
        cut = swarm.network.cut(left, right)
        await asyncio.sleep(12)
        swarm.hooks.append(note_switch)
        cut.heal()
        await until(swarm, lambda: bool(known))

    swarm.network.run(main())
    assert known == [set(left), False]
