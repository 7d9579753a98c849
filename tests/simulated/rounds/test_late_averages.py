"""A member that lacks some averages when the others commit gets them from the other members afterwards."""

import asyncio
from functools import partial

import pytest

from ...straggler import Straggler
from ..support.leaders import lead_in_order
from ..support.slow_links import LINK, shaped
from ..swarm import Swarm, manifest

NAMES = ["p0", "p1", "p2"]
T = 2.0


def applied_at(swarm, straggler):
    """Return when each peer applied the commit of the straggler's round."""
    return {
        name: at
        for at, name, fields in swarm.named("commit")
        if swarm.commit_rosters.get(bytes.fromhex(fields["id"])) == straggler.roster
    }


@pytest.mark.parametrize("streams", [True, False])
def test_a_straggler_gets_its_averages_after_the_commit(streams: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """streams: over the streams that its reducers keep open for T; else by hash, from whoever has committed."""
    swarm = Swarm(manifest(budget={"rounds": 3}), seed=3)
    for name in NAMES:
        swarm.add(name)

    async def main() -> None:
        straggler = Straggler({host.peer_id for host in swarm.hosts.values()}, monkeypatch)
        loop = swarm.network.loop
        applied = partial(applied_at, swarm, straggler)

        while len(applied()) < 2:
            await asyncio.sleep(0.05)
        late = swarm.name_of(straggler.peer)
        assert late not in applied()
        assert straggler.held
        given = sum(swarm.life(name).peer.state_server.bytes_given for name in NAMES)
        assert given == 0
        if streams:
            loop.call_later(0.25 * T, straggler.go_on.set)
        while len(applied()) < 3:
            await asyncio.sleep(0.05)
        waited = applied()[late] - min(applied().values())
        assert 0.25 * T <= waited <= T
        given = sum(swarm.life(name).peer.state_server.bytes_given for name in NAMES)
        assert (given == 0) is streams
        straggler.go_on.set()
        while not all(swarm.life(name).done for name in NAMES):
            await asyncio.sleep(0.5)
        body = next(c.body for i, c in swarm.commits.items() if swarm.commit_rosters[i] == straggler.roster)
        # It is in the average, and stayed in its round: nothing was void, nothing was started anew.
        event = next(f for _, n, f in swarm.named("commit") if n == late and f["round"] == body.round)
        assert event["contributors"][straggler.peer] == 1.0

    swarm.network.run(main(), limit=120.0)
    assert swarm.violations == []
    assert swarm.named("void") == swarm.named("resync") == []
    assert swarm.named("refused") == []
    assert swarm.best_head().outer_step == 3


def test_a_straggler_fetches_its_averages_from_members_that_have_finished_the_next_round(monkeypatch):
    lead_in_order(monkeypatch, "p0")  # The others would wait for the straggler's call.
    names = [*NAMES, "p3"]
    swarm = Swarm(manifest(budget={"rounds": 1000}, round={"quorum": 3}), seed=1, steps=dict.fromkeys(names, 0.01))
    for name in names:
        swarm.add(name)

    async def main():
        while len(swarm.commits) < 8:
            await asyncio.sleep(0.05)
        straggler = Straggler({host.peer_id for host in swarm.hosts.values()}, monkeypatch)
        while len(applied_at(swarm, straggler)) < len(names) and not swarm.named("void"):
            await asyncio.sleep(0.05)
        assert swarm.named("void") == swarm.named("resync") == []
        applied = applied_at(swarm, straggler)
        first, last = min(applied.values()), applied[swarm.name_of(straggler.peer)]
        assert len({fields["id"] for at, _, fields in swarm.named("commit") if first <= at < last}) > 1
        assert last - first <= T

    swarm.network.run(main(), limit=120.0)
    assert swarm.violations == []


def test_a_straggler_does_not_fetch_its_averages_through_a_slow_uplink(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = shaped((LINK / 8, LINK), is_declared=True)

    def bytes_given(name: str) -> int:
        return swarm.life(name).peer.state_server.bytes_given

    async def main() -> None:
        straggler = Straggler({swarm.hosts[name].peer_id for name in "abc"}, monkeypatch)
        while not straggler.peer:
            await asyncio.sleep(0.05)
        assert swarm.seals[straggler.roster.hex()].slow.keys() == {3}
        while not swarm.life(swarm.name_of(straggler.peer)).peer.head.outer_step:
            await asyncio.sleep(0.05)
        assert sum(map(bytes_given, "abc")) > 0
        assert bytes_given("d") == 0

    swarm.network.run(main(), limit=120.0)
    assert swarm.violations == []
