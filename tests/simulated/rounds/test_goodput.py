"""Ways in which a swarm of honest peers can waste their time. The harness must find nothing wrong with any of them."""

import asyncio
import functools
from dataclasses import replace
from statistics import median

import pytest

from atoll.protocol.base.rates import Caps
from atoll.protocol.membership import seats, uplink_probe
from atoll.protocol.rules.counting.contributions import contributed
from atoll.protocol.wire.messages import hash_of

from ...churn import parse
from ...churn.scenarios import MBIT, Card, Scenario, world_of
from ...churn.trial import ScenarioTrial
from ..ideal import Ideal
from ..support.leaders import lead_in_order
from ..time_ledger import shares

pytestmark = pytest.mark.slow

USUAL = Card("rtx3060", up=100 * MBIT, down=500 * MBIT)
PLAN = {"preset": "60m", "fragments": 1, "codec": "int8", "inner_steps": 40}
"""An update has 60 MB, which a usual uplink carries in five seconds."""
OVERLAPPED = ("round.overlap=40",)
ROUND_SECONDS = 60


@functools.cache
def usual_batch():
    """Return the batch with which a round takes about :data:`ROUND_SECONDS`, however fast the planner deems a card."""
    world = world_of(Scenario("", PLAN, (USUAL,) * 6, (USUAL,)), 1)
    return round(world.batch * ROUND_SECONDS / PLAN["inner_steps"] / world.machines.steps["p0"])


def world_with(cards, rounds, planned=None, settings=()):
    """Return a run whose nodes train through its rounds."""
    scenario = Scenario("", PLAN | {"batch": usual_batch()}, (USUAL,) * (planned or len(cards)), tuple(cards))
    return world_of(scenario, rounds, (*OVERLAPPED, *settings))


def trial_of(cards, *, planned=None, rounds=12, settings=(), **changes):
    world = world_with(cards, rounds, planned, settings)
    server = replace(world.server, upload=1000 * MBIT, download=1000 * MBIT, relay=1000 * MBIT)
    return ScenarioTrial(parse(["--faults="]), 1, replace(world, server=server, **changes))


def findings(trial, *words):
    """Run a trial, and return its violations and remarks that contain one of these words."""
    result = trial.run()
    print(result.progress, *result.violations, *result.remarks, sep="\n")
    if result.progress.whole is None:
        pytest.fail("the run was too short to be judged")
    return [text for text in result.violations + result.remarks if any(word in text for word in words)]


def update_bytes():
    world = world_with([USUAL] * 6, 1)
    return world.machines.scale.factor * world.manifest.state.parameters * 33 / 32


def downloading_for(share):
    """Return a card whose downlink needs this share of a round for the averages."""
    world = world_with([USUAL] * 6, 1)
    period = Ideal(world.manifest, world.machines.volunteers(), world.batch).period(world.machines.steps)
    return replace(USUAL, down=update_bytes() / (share * period))


@pytest.mark.long
def test_a_roster_without_late_members_is_not_rejected():
    late = downloading_for(0.9)
    trial = trial_of([USUAL, USUAL, USUAL, late, late, late])
    trial.swarm.caps = dict.fromkeys(["p3", "p4", "p5"], Caps(download=late.down / trial.swarm.scale.factor))
    assert findings(trial, "aborted", "penalised") == []


@pytest.mark.long
@pytest.mark.xfail(reason="a downlink far below its uplink is not believed while every commit waits for it")
def test_members_whose_slow_downlinks_the_votes_need_get_no_large_partition(monkeypatch):
    lead_in_order(monkeypatch, "p4")
    late = downloading_for(0.9)
    assert findings(trial_of([USUAL, USUAL, USUAL, late, late, late], rounds=6), "aborted", "penalised") == []


@pytest.mark.long
def test_a_third_of_slow_members_does_not_make_the_coordinator_unfair():
    slow = replace(USUAL, up=4 * MBIT)
    assert findings(trial_of([USUAL] * 4 + [slow] * 2), "penalised") == []


@pytest.mark.long
@pytest.mark.parametrize("share", [0.45, 0.7])
def test_a_peer_whose_download_takes_much_of_a_round_contributes_after_an_absence(share):
    # The others need more than half of a round to average, so a download that starts at the commit ends too late.
    usual = replace(USUAL, up=18 * MBIT)
    trial = trial_of([usual] * 5 + [replace(downloading_for(share), up=usual.up)], rounds=20)
    network, length = trial.swarm.network, trial.length
    network.at(2.5 * length, lambda: trial.swarm.crash("p5"))
    network.at(3.5 * length, lambda: trial.swarm.restart("p5"))
    assert findings(trial, "p5 reaches") == []
    # After a restart, the simulated weights differ enough from the others' to be clipped for a few rounds.
    time = trial.result.progress.peer_time["p5"]
    assert time["merged"] + time["clipped"] > 0.85


def test_a_fast_card_on_a_slow_link_does_not_cut_the_budget():
    fast = Card("rtx4090", up=2 * MBIT, down=500 * MBIT)
    assert findings(trial_of([USUAL] * 3 + [fast]), "budget") == []


@pytest.mark.long
def test_a_node_that_restarts_after_clipped_members_have_left_trains_as_much_as_the_others():
    trial = trial_of([USUAL] * 8, rounds=26)
    swarm = trial.swarm
    swarm.targets = {"p0": -30.0, "p1": -30.0}

    async def restart_p2():
        for outer_step, names in ((9, ["p0", "p1"]), (11, ["p2"])):
            while swarm.best.outer_step < outer_step:
                await asyncio.sleep(1)
            for name in names:
                swarm.crash(name)
        swarm.restart("p2")

    swarm.network.host("owner").run(lambda _: restart_p2())
    findings(trial)
    ledger, back = trial.ledger, swarm.life("p2").headed_at + 3 * trial.length
    later = [look for look in ledger.looks if look.name == "p2" and look.at > back]
    assert shares(later, {"p2": 1.0})["no_samples"] < 0.02


@pytest.mark.long
def test_a_round_that_waits_for_slow_links_does_not_make_fast_ones_look_slow():
    slow = replace(USUAL, up=4 * MBIT, down=20 * MBIT)
    assert findings(trial_of([USUAL] * 4 + [slow] * 2), "the run reaches", "rounds from", "does not train") == []


@pytest.mark.long
def test_the_only_open_port_does_not_coordinate_if_its_uplink_is_slow():
    trial = trial_of([USUAL] * 4 + [replace(USUAL, up=4 * MBIT, is_open=True)])
    assert findings(trial, "p4 reaches") == []
    assert [seal.coordinator for seal in trial.swarm.seals.values()].count("sim-p4") <= 3


@pytest.mark.long
def test_a_seat_that_was_yielded_is_taken_at_once(monkeypatch):
    monkeypatch.setattr(seats, "ROTATION", 3)
    trial = trial_of([USUAL] * 5, planned=3, rounds=20, settings=("round.max_group=3",))
    findings(trial)
    assert trial.result.progress.time["behind"] < 0.2
    assert trial.result.progress.vacant < 0.01


def first_rounds(cards, *, has_helper, rounds=3):
    """Return the remarks on a short run, and the roster and the seconds of each round that has averaged."""
    trial = trial_of(cards, rounds=rounds)
    swarm = trial.swarm
    trial.server.caps = replace(trial.server.caps, is_helper=has_helper)
    result = trial.run()
    assert result.violations == []
    bodies = [commit.body for commit in swarm.chain(swarm.best.id) if commit.body.chunks]
    assert bool(bodies[0].roster.helpers) == has_helper
    seconds = [swarm.committed_at[hash_of(body)] - swarm.sealed_at[hash_of(body.roster)] for body in bodies]
    return result.remarks, [body.roster for body in bodies], seconds


def with_unmeasured_slow_link(monkeypatch, *, has_helper, is_coordinator):
    """Return :func:`first_rounds` of six peers, of which one needs two minutes for an update."""
    monkeypatch.setattr(uplink_probe, "TRIES", 0)
    lead_in_order(monkeypatch, "p0" if is_coordinator else "p1")
    return first_rounds([replace(USUAL, up=4 * MBIT)] + [USUAL] * 5, has_helper=has_helper)


@pytest.mark.long
@pytest.mark.parametrize(("has_helper", "most"), [(True, 75), (False, 90)], ids=["it contributes", "it also reduces"])
def test_a_link_that_proves_slow_does_not_set_the_length_of_the_first_round(has_helper, most, monkeypatch):
    remarks, _, seconds = with_unmeasured_slow_link(monkeypatch, has_helper=has_helper, is_coordinator=False)
    assert [text for text in remarks if "penalised" in text] == []
    assert seconds[0] < most


@pytest.mark.long
def test_an_unmeasured_slow_leader_holds_up_only_the_first_round(monkeypatch):
    _, seals, seconds = with_unmeasured_slow_link(monkeypatch, has_helper=False, is_coordinator=True)
    # Nobody reassigns a leader's partition. Five members get its averages, and fetch them again with its proposal.
    own, *others = (part.count for part in seals[0].parts)
    updates = (sum(others) + 2 * 5 * own) / (sum(others) + own)
    assert seconds[0] < 1.05 * updates * update_bytes() / (4 * MBIT)
    assert max(seconds[1:]) < 75
    assert seals[0].coordinator not in {seal.peers[part.reducer] for seal in seals[1:] for part in seal.parts}


@pytest.mark.long
@pytest.mark.parametrize("megabits", [15, 25])
def test_a_reducer_states_a_downlink_that_has_held_up_one_round(megabits, monkeypatch):
    lead_in_order(monkeypatch, last=["p5"])  # A round always waits for its coordinator's link.
    cards = [USUAL] * 5 + [replace(USUAL, down=megabits * MBIT)]
    remarks, seals, seconds = first_rounds(cards, has_helper=False, rounds=6)
    # One clipped contribution is already 3 % of so short a budget.
    assert [text for text in remarks if "budget" not in text] == []
    slow = seals[1].members[5]
    assert slow.download / slow.upload == pytest.approx(megabits / 100, rel=0.25)
    assert median(seconds[1:]) < seconds[0] / 2


def test_the_first_roster_knows_a_slow_uplink():
    trial = trial_of([USUAL] * 5 + [replace(USUAL, up=4 * MBIT)], rounds=2)
    trial.run()
    first = next(commit.body.roster for commit in trial.swarm.chain(trial.swarm.best.id) if commit.body.chunks)
    assert [first.peers[number] for number in first.slow] == ["sim-p5"]


@pytest.mark.parametrize("tries", [0, uplink_probe.TRIES], ids=["unmeasured", "measured"])
def test_a_link_that_is_little_slower_than_the_others_delivers_all_of_its_first_round(tries, monkeypatch):
    monkeypatch.setattr(uplink_probe, "TRIES", tries)
    trial = trial_of([replace(USUAL, up=6 * MBIT)] * 3 + [replace(USUAL, up=4 * MBIT)], rounds=3)
    trial.run()
    first = next(commit.body for commit in trial.swarm.chain(trial.swarm.best.id) if commit.body.chunks)
    assert contributed(first.roster, first.chunks, trial.swarm.layout) == [1.0] * 4


@pytest.mark.long
def test_an_open_port_whose_uplink_just_fits_into_a_round_does_not_coordinate():
    trial = trial_of([USUAL] * 4 + [replace(USUAL, up=15 * MBIT, is_open=True)])
    assert findings(trial, "penalised") == []
    seals = list(trial.swarm.seals.values())[3:]
    assert not any(seal.slow for seal in seals)
    # Near its target, the toy model's updates are a few shared noises, so any peer may be an outlier in some round.
    time = trial.result.progress.peer_time["p4"]
    assert time["merged"] > 0.85
    assert time["merged"] + time["clipped"] > 0.99
    assert "sim-p4" not in {seal.coordinator for seal in seals}
