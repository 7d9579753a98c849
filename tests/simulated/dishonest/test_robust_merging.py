"""Robust merging and group scaling in a swarm. The swarm recomputes every merged chunk and every group's share."""

import asyncio
from statistics import median

import pytest

from atoll.cli.output.status import render
from atoll.node.lookup.snapshot import Snapshot
from atoll.protocol.rules.counting.work import credited
from atoll.protocol.rules.offenders import clipped_of, standings
from atoll.protocol.status.follower import Follower
from atoll.protocol.wire.address import RunAddress

from ...sim.signer import FastSigner
from ..support.peer_records import SEED, records_of
from ..support.small_swarms import run
from ..swarm import Swarm, manifest


def swarm_of(peers, *, targets=None, steps=None, **sections):
    swarm = Swarm(manifest(**sections), targets=targets or {}, steps=steps or {})
    for number in range(peers):
        swarm.add(f"p{number}")
    return swarm


def offenders_of(swarm):
    found = standings(clipped_of(commit.body) for commit in swarm.chain(swarm.best_head().id))
    return {swarm.name_of(peer) for peer, standing in found.items() if standing.is_offender}


@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    ("codec", "rules"),
    [("int8", {}), ("sparse", {}), ("lowrank", {}), ("int8", {"average": "radial", "fragments": 2})],
)
def test_a_poisoning_peer_is_clipped_and_named(codec, rules):
    swarm = swarm_of(
        4, targets={"p3": -30.0}, codec={"name": codec}, round={"robust": True, **rules}, budget={"rounds": 5}
    )
    run(swarm)
    assert swarm.named("void") == swarm.named("refused") == []
    assert offenders_of(swarm) == {"p3"}
    event = [fields for _, _, kind, fields in swarm.events if kind == "commit"][-1]
    assert swarm.name_of(max(event["clipped"], key=event["clipped"].get)) == "p3"


@pytest.mark.slow
def test_the_run_learns_only_if_it_clips():
    losses = {}
    for robust in (False, True):
        swarm = swarm_of(4, targets={"p3": -30.0}, round={"robust": robust}, budget={"rounds": 6})
        run(swarm)
        losses[robust] = swarm.loss("p0")
    assert losses[True] < 0.2 < 10 < losses[False]


@pytest.mark.slow
def test_honest_peers_of_unequal_speed_are_no_offenders():
    steps = {"p2": 0.4, "p3": 0.4, "p4": 0.4}
    swarm = swarm_of(5, steps=steps, round={"robust": True}, budget={"rounds": 5})
    run(swarm)
    assert offenders_of(swarm) == set()


def test_status_names_an_offender_from_the_commit_log():
    swarm = swarm_of(3, targets={"p2": -30.0}, round={"robust": True}, budget={"rounds": 100})
    found = []

    async def program(transport):
        clipping = Follower(transport, swarm.manifest, FastSigner("visitor"))
        for step in (1, 4):
            while (head := swarm.life("p0").peer.head).outer_step < step:
                await asyncio.sleep(0.1)
            found.append(await clipping.offenders(head, records_of(swarm.manifest, head, "sim-nobody", "sim-p0"), 1.0))

    async def main():
        await swarm.network.host("visitor").run(program)

    swarm.network.run(main())
    assert [[row["peer"] for row in rows] for rows in found] == [[], ["sim-p2"]]
    snapshot = Snapshot(RunAddress(swarm.manifest.run_id, (SEED,)), (), 0, offenders=found[1])
    assert snapshot.to_json(0.0)["offenders"] == found[1]
    *_, offenders, _, command = render(snapshot, 0.0).notes
    assert "sim-p2: heavily in " in offenders.plain
    assert command.plain == "atoll run ban ADDRESS --key owner.key sim-p2"


@pytest.mark.long
@pytest.mark.parametrize("rules", [{}, {"fragments": 2, "overlap": 15}])
def test_groups_share_the_step_and_a_joiner_and_a_restart_keep_up(rules):
    rounds = 70 // rules.get("fragments", 1)
    swarm = swarm_of(
        9, outer={"group_scaling": True}, round={"max_group": 3, "robust": True, **rules}, budget={"rounds": rounds}
    )

    async def reached(step):
        while swarm.best_head().outer_step < step and swarm.network.loop.time() < 600:
            await asyncio.sleep(0.2)

    async def main():
        await reached(20)
        swarm.add("late")
        await reached(35)
        swarm.crash("p0")
        await asyncio.sleep(1.0)
        swarm.restart("p0")
        await reached(70)
        await asyncio.sleep(20.0)

    swarm.network.run(main())
    assert swarm.violations == []
    assert {(fields["peer"], fields["fault"]) for _, _, fields in swarm.named("refused")} <= {("sim-p0", "gone")}
    assert len({swarm.life(name).peer.replica.position for name in swarm.hosts}) == 1
    shares = [fields["group_share"] for _, _, kind, fields in swarm.events if kind == "commit" and fields["averaged"]]
    assert 0.2 < median(shares) < 0.5


def with_two_fast(codec, rules, targets=None):
    """Return a finished strict run of eight peers, of which two are four times as fast and have that allowance."""
    swarm = swarm_of(
        8,
        targets=targets,
        steps={"p0": 0.025, "p1": 0.025},
        codec={"name": codec},
        inner={"batch": 4},
        round={"robust": True, "allowance": 4, **rules},
        budget={"rounds": 5},
    )
    run(swarm)
    return swarm


@pytest.mark.slow
@pytest.mark.long_after(1)
@pytest.mark.parametrize("rules", [{"nodes": 8}, {}], ids=str)
def test_a_quarter_with_a_granted_speed_takes_neither_the_averages_nor_the_budget(rules):
    swarm = with_two_fast("int8", rules, targets={"p0": -1.0, "p1": -1.0})
    assert swarm.loss("p2") < 0.1
    assert offenders_of(swarm) == {"p0", "p1"}
    last = swarm.chain(swarm.best_head().id)[-1].body
    tokens = dict(zip(map(swarm.name_of, last.roster.peers), credited(last, swarm.manifest), strict=True))
    assert tokens["p0"] + tokens["p1"] < 0.15 * sum(tokens.values())


@pytest.mark.long
def test_radial_merging_learns_although_it_names_no_reversed_update():
    swarm = with_two_fast("int8", {"nodes": 8, "average": "radial"}, targets={"p0": -1.0, "p1": -1.0})
    assert swarm.loss("p2") < 0.1


@pytest.mark.long
@pytest.mark.parametrize(("codec", "rules"), [("int8", {"nodes": 8}), ("int8", {}), ("sparse", {"nodes": 8})], ids=str)
def test_honest_members_with_a_granted_speed_are_no_offenders(codec, rules):
    assert offenders_of(with_two_fast(codec, rules)) == set()
