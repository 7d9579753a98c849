"""Every member learns from the bootstrap peer that a reducer has lied."""

import asyncio
from collections import Counter

import pytest

from atoll.protocol.watch import lies

from ...churn import parse
from ...churn.trial import prepare
from ..liars import Dishonest, checked

QUIET = "--faults= --speeds 1 --punches 0 --overlap 0 --fragments 1 --set codec.name=int8 --step-time 0.5"


def served(peers, conduct, **rules):
    swarm = Dishonest(checked(budget={"rounds": 1000}, round=rules), conduct=conduct)
    swarm.network.host("bootstrap")
    for number in range(peers):
        swarm.add(f"p{number}")
    return swarm


@pytest.mark.slow
def test_a_proven_liar_reduces_no_more():
    options = f"{QUIET} --peers 8 --planned 8 --open 8 --averaging 10 --rounds 6 --helper 0 --dishonest subtle"
    trial = prepare(parse(options.split()), 1)
    assert trial.run().violations == []
    swarm = trial.swarm
    assert len(swarm.bodies()) >= 4
    # The round after the proof may have begun already.
    assert swarm.lied[trial.liar][swarm.named_after[trial.liar] + 1 :] == []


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
    assert "sim-p3" in swarm.life("new").peer._rounds.checks.liars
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
