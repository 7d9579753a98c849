"""Every member learns from the bootstrap peer that a reducer has lied."""

import asyncio
from collections import Counter

import pytest

from atoll.protocol.watch import lies

from ..liars import Dishonest, checked


def served(peers, conduct, **rules):
    swarm = Dishonest(checked(budget={"rounds": 1000}, round=rules), conduct=conduct)
    swarm.network.host("bootstrap")
    for number in range(peers):
        swarm.add(f"p{number}")
    return swarm


@pytest.mark.slow
def test_a_proven_liar_reduces_no_more():
    """The groups take turns, so most coordinators have not seen the lie."""
    swarm = served(9, {"p1": "huge"}, max_group=4, quorum=3).play(10)
    assert (swarm.violations, swarm.best.outer_step >= 10) == ([], True)
    # The round after the proof may have begun already.
    assert swarm.lied["p1"][swarm.named_after["p1"] + 1 :] == []


@pytest.mark.slow
def test_newcomers_and_restarted_peers_know_of_a_liar():
    swarm = served(4, {"p3": "huge"})

    async def main():
        await asyncio.sleep(8)
        lied, reached = len(swarm.lied["p3"]), swarm.best.outer_step
        for name in ("p0", "p1", "p2"):
            swarm.restart(name)
        swarm.add("new")
        while swarm.best.outer_step < reached + 4:
            await asyncio.sleep(1)
        assert len(swarm.lied["p3"]) == lied > 0

    swarm.network.run(main())
    assert "sim-p3" in swarm.life("new").peer._runner.checks.liars
    assert swarm.violations == []


def test_idle_peers_ask_rarely_unless_they_would_coordinate(monkeypatch):
    asks, ask_lies = Counter(), lies.ask_lies

    async def counted(transport, bootstrap):
        asks[transport.peer_id] += 1
        return await ask_lies(transport, bootstrap)

    monkeypatch.setattr(lies, "ask_lies", counted)
    swarm = served(6, {}, quorum=7)

    async def main():
        await asyncio.sleep(40)
        asks.clear()
        await asyncio.sleep(40)

    swarm.network.run(main())
    counts = sorted(asks[host.peer_id] for host in swarm.hosts.values())
    assert counts[2] <= 1
    assert counts[3] >= 30
