"""Members behind NAT that have no relay never hear each other, and must not take that for a crash."""

import asyncio
from itertools import pairwise

import pytest

from atoll.protocol.base.rates import Caps

from ..support.home_links import homes, rounds, told
from ..swarm import Swarm, manifest

RATE = 20_000.0


def swarm_of(reachable, hidden, quorum):
    """Return a swarm whose rounds last longer than two failure timeouts."""
    rules = {"robust": True, "allowance": 1, "quorum": quorum, "silence": 1.0}
    run = manifest(parameters=4096, round=rules, codec={"name": "float32"}, state={"chunk": 256})
    names = [f"p{number}" for number in range(reachable + hidden)]
    swarm = Swarm(run, bandwidth=RATE, caps=dict.fromkeys(names, Caps(RATE, RATE)))
    for number, name in enumerate(names):
        swarm.add(name, reachable=number < reachable)
    return swarm


async def until(swarm, condition, seconds=60.0):
    while not condition() and swarm.network.loop.time() < seconds:
        await asyncio.sleep(0.1)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("reachable", "hidden", "quorum"), [(1, 2, 3), (1, 4, 3)], ids=["bare quorum", "majority"])
def test_a_long_round_commits_although_its_voters_do_not_hear_each_other(reachable, hidden, quorum):
    swarm = swarm_of(reachable, hidden, quorum)
    swarm.network.run(until(swarm, lambda: swarm.best.outer_step >= 2))
    assert swarm.best.outer_step >= 2
    assert max(fields["seconds"] for _, _, fields in swarm.named("commit")) > 2.0
    assert swarm.violations == swarm.named("void") == []


def test_a_hidden_member_gives_up_with_the_last_reachable_one():
    swarm = swarm_of(1, 4, 3)

    async def main():
        await until(swarm, lambda: len({fields["round"] for _, _, fields in swarm.named("seal")}) == 2)
        await asyncio.sleep(0.3)
        for name in ("p2", "p3", "p4"):
            swarm.crash(name)
        await until(swarm, lambda: len(swarm.named("void")) == 2)

    swarm.network.run(main())
    (first, one, _), (second, other, _) = swarm.named("void")
    assert (one, other) == ("p0", "p1")
    assert second - first < swarm.manifest.round.silence


@pytest.mark.long_after(1)
@pytest.mark.slow
@pytest.mark.parametrize("ports", [0, 1])
def test_nobody_waits_for_a_hidden_peer_whose_record_is_unreadable(ports):
    swarm = homes(4, ports, codec={"name": "int8"})
    swarm.hosts["p0"].clock_offset = 600.0
    rounds(swarm, 8)
    assert any("in the future" in fields["reason"] for fields in told(swarm, "refused"))
    times = sorted(swarm.committed_at.values())[-7:]
    assert max(after - before for before, after in pairwise(times)) < 10 * 0.5 + 2 * swarm.manifest.round.silence
