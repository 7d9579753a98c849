"""Schedules of faults do not depend on the code that meets them, and their splits can take the server away."""

import asyncio
from itertools import islice

import pytest

from ...churn import parse
from ...churn.scenarios import MBIT, world_named
from ...churn.trial import prepare
from ..faults import Chaos, Faults
from ..schedules import KINDS, LASTING, NAMED, Planned, draw_schedule
from ..swarm import Swarm, manifest

NAMES = [f"p{number}" for number in range(5)]


def test_a_schedule_keeps_its_limits():
    schedule = draw_schedule(NAMES, 1, kinds=(*KINDS, *NAMED), every=1, back=(1, 8), split=(5, 20), down=2)
    faults = list(islice(schedule, 400))
    assert {fault.kind for fault in faults} == {*KINDS, *NAMED}
    assert {fault.is_without_server for fault in faults if fault.kind == "split"} == {False, True}
    for fault in faults:
        lasting = [other for other in faults if other.at <= fault.at < other.until]
        gone = [other.victims for other in lasting if other.kind not in (*LASTING, "split")]
        assert len(set(gone)) == len(gone) <= 2
        assert sum(other.kind == "split" for other in lasting) <= 1


@pytest.mark.parametrize(("names", "kinds"), [(NAMES, ()), (NAMES[:1], KINDS), (NAMES[:3], ("split",))])
def test_a_schedule_is_empty_if_no_fault_can_strike(names, kinds):
    assert list(draw_schedule(names, 1, kinds=kinds, every=1, back=(1, 2))) == []


@pytest.mark.slow
def test_runs_that_behave_differently_meet_the_same_faults():
    def faults_with(silence):
        swarm = Swarm(manifest(round={"silence": silence}, budget={"rounds": 1000}), log=False)
        for name in NAMES:
            swarm.add(name)
        kinds = "crash", "hang", "lost-disk", "corrupt-disk", "cut"
        chaos = Chaos(swarm, 2, every=2.0, back=(1.0, 4.0), down=2, kinds=kinds)
        swarm.network.run(asyncio.sleep(40))
        # A hang lasts until the peer notices it, and needs a trainer.
        return len(swarm.commits), [strike for strike in chaos.log if strike.kind != "hang"]

    (commits, faults), (other_commits, other_faults) = faults_with(1.0), faults_with(4.0)
    assert commits != other_commits
    assert len(faults) > 8
    assert faults == other_faults


@pytest.mark.slow
@pytest.mark.parametrize("is_without_server", [False, True])
def test_peers_behind_nat_commit_during_a_split_only_if_they_reach_the_server(is_without_server):
    options = "--peers 4 --planned 4 --quorum 2 --open 0 --punches 0 --speeds 1 --step-time 0.25 --faults="
    trial = prepare(parse(options.split()), 1)
    swarm = trial.swarm
    Faults(swarm, [Planned(12.0, "split", ("p0", "p1"), 60.0, is_without_server=is_without_server)])
    with trial.machines.scale.applied():
        swarm.network.run(asyncio.sleep(70))
    during = [commit for key, commit in swarm.commits.items() if swarm.committed_at[key] > 15]
    members = {swarm.name_of(member.peer) for commit in during for member in commit.body.roster.members}
    assert members == ({"p2", "p3"} if is_without_server else {"p0", "p1", "p2", "p3"})


@pytest.mark.slow
def test_ordinary_runs_have_mixed_cards_and_faults_that_the_plan_does_not_change():
    worlds = [world_named("ordinary", seed, 10) for seed in range(1, 7)]
    slow = [sum(host["upload"] < 20 * MBIT for host in world.machines.hosts.values()) for world in worlds]
    sizes = [len(world.machines.hosts) for world in worlds]
    assert sorted(zip(sizes, slow, strict=True)) == [(10, 0), (10, 3), (11, 0), (11, 4), (12, 0), (12, 4)]
    assert {"leave", "crash", "freeze", "slow"} <= {fault.kind for world in worlds for fault in world.faults}
    longer = world_named("ordinary", 1, 10, ("round.inner_steps=400",))
    assert longer.round_seconds > 2 * worlds[0].round_seconds
    assert longer.faults == worlds[0].faults
