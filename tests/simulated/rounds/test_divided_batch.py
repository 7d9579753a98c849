"""The nodes of a run with ``round.nodes`` divide one batch by speed, keep its budget, and stand by if they are many."""

import asyncio
import re
from dataclasses import replace

import numpy as np
import pytest

from atoll.protocol.engine.trigger import leader_election
from atoll.protocol.membership import seats
from atoll.protocol.rules.counting.budget import STRETCH
from atoll.protocol.rules.counting.work import OPEN_SPEED, work_of
from atoll.protocol.rules.shares import merged_shares_of
from tests.support.patching import override

from ..lanes import SHAPE, FakeStage, StagedRun, staged_manifest
from ..swarm import Swarm, manifest

pytestmark = pytest.mark.slow

STEPS, BATCH, TOKENS = 20, 4, 10


def planned(nodes=4, rounds=12, batch=BATCH, **rules):
    each = STEPS * batch
    rules = {
        "nodes": nodes,
        "max_group": 3 * nodes,
        "by": "tokens",
        "every": nodes * each * TOKENS,
        "grace": 0.0,
        "robust": True,
        "allowance": 1,
        "pace": "majority",
        "stale": "shorten",
        "weight_cap": 8 * nodes * each * TOKENS,
        "first_lease": 2 * each,
        "max_lease": 2 * nodes * each,
    } | rules
    return manifest(
        round=rules, model={"context": TOKENS}, inner={"batch": batch}, budget={"rounds": rounds}, state={"chunk": 512}
    )


def started(run, steps, kind=Swarm, **options):
    swarm = kind(run, steps={f"p{number}": step for number, step in enumerate(steps)}, **options)
    for name in swarm.steps:
        swarm.add(name)
    return swarm


async def reach(swarm, outer_step):
    while swarm.best.outer_step < outer_step:
        await asyncio.sleep(0.2)


def play(swarm, main=None):
    swarm.network.run(main or reach(swarm, swarm.manifest.outer_steps), limit=2000)
    assert swarm.violations == []
    return [commit.body for commit in swarm.chain(swarm.best.id) if commit.body.chunks]


def warned_of_overshoot(swarm):
    return [name for _, name, fields in swarm.named("warning") if "more tokens than its budget" in fields["message"]]


def batches(swarm, body):
    return {swarm.name_of(one.peer): one.weight / one.steps / TOKENS for one in body.roster.members if one.weight}


@pytest.mark.long_after(1)
@pytest.mark.parametrize("rules", [{}, {"overlap": 4}, {"by": "steps", "every": 0, "grace": 0.25}])
def test_all_take_the_same_steps_and_follow_a_card_that_slows_down(rules):
    swarm = started(planned(rounds=10, batch=7, **rules), [0.1, 0.4, 0.4, 0.4], log=False)

    async def main():
        await reach(swarm, 5)
        swarm.life("p0").island.step_time *= 4
        await reach(swarm, 10)

    bodies = play(swarm, main())
    assert batches(swarm, bodies[3]) == pytest.approx({"p0": 16, "p1": 4, "p2": 4, "p3": 4}, rel=0.25)
    assert list(batches(swarm, bodies[8]).values()) == pytest.approx([7] * 4, rel=0.25)
    for body in bodies[3], bodies[8]:
        assert [member.steps for member in body.roster.members] == pytest.approx([STEPS] * 4, rel=0.3)
        assert min(one.share for one in merged_shares_of(body, swarm.manifest).values()) > 0.7


@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    ("present", "rules"),
    [(2, {}), (8, {}), (4, {"fragments": 2, "overlap": 5})],
)
def test_the_budget_holds_for_any_number_of_nodes(present, rules):
    run = planned(2, rounds=16, max_group=8, **rules).replace(outer={"group_scaling": True})
    swarm = started(run, [0.2] * present)
    assert play(swarm)[-1].tokens == pytest.approx(16 * run.round.every, rel=0.03)
    assert warned_of_overshoot(swarm) == []


@pytest.mark.long
def test_groups_that_take_turns_stay_near_a_fixed_budget_and_warn_of_an_excess():
    run = planned(2, rounds=16).replace(round={"nodes": 0, "max_group": 3}, outer={"group_scaling": True})
    swarm = started(run, [0.8] * 6)
    share = play(swarm)[-1].tokens / (16 * run.round.every)
    assert 0.97 < share < 1.1
    assert bool(warned_of_overshoot(swarm)) == (share > 1.03)


@pytest.mark.long
@pytest.mark.parametrize("rules", [{}, {"fragments": 2, "overlap": 5}])
def test_the_budget_holds_if_nodes_train_a_round_before_its_call_reaches_them(rules):
    run = planned(2, rounds=100, robust=False, allowance=0, **rules).replace(budget={"by": "tokens"})
    swarm = started(run, [0.002] * 3, log=False)
    assert play(swarm)[-1].tokens == pytest.approx(100 * run.round.every, rel=0.03)
    assert warned_of_overshoot(swarm) == []


@pytest.mark.long
def test_every_node_logs_a_warning_if_too_few_rounds_remain_to_return_to_the_budget():
    run = planned(2, rounds=4, robust=False, allowance=0)
    swarm = started(run, [0.002] * 3)

    async def main():
        await reach(swarm, 4)
        await asyncio.sleep(5)

    excess = play(swarm, main())[-1].tokens / (4 * run.round.every) - 1
    assert sorted(warned_of_overshoot(swarm)) == sorted(swarm.hosts)
    assert all(f"trained {excess:.0%} more" in fields["message"] for _, _, fields in swarm.named("warning"))


@pytest.mark.long
@pytest.mark.parametrize("fragments", [1, 2])
def test_a_node_beyond_the_open_limit_keeps_training_and_is_told_what_counts(fragments):
    swarm = started(planned(rounds=8, fragments=fragments), [0.01, 0.8, 0.8, 0.8])
    for body in play(swarm)[4 * fragments : 8 * fragments]:
        *others, fast = sorted(work.allowed for work in work_of(body, swarm.manifest))
        assert fast == OPEN_SPEED * max(others) < max(member.weight for member in body.roster.members)
    assert merged_shares_of(body, swarm.manifest)[swarm.hosts["p0"].peer_id].limit == "speed"


@pytest.mark.long
def test_a_node_is_told_the_remedy_if_most_members_are_too_slow_for_a_batch_of_one():
    swarm = started(planned(rounds=8, batch=1), [0.07, 0.4, 0.4, 0.4])
    play(swarm)
    ((_, name, fields),) = swarm.named("warning")
    assert name == "p0"
    assert "should take equally many steps" in fields["message"]


@pytest.mark.long
def test_clipped_members_cannot_use_up_the_budget():
    swarm = started(planned(8, rounds=12, quorum=3), [0.1] * 2 + [0.4] * 6, targets={"p0": -30.0, "p1": -30.0})
    liars = {swarm.hosts[name].peer_id for name in ("p0", "p1")}
    honest = sum(one.weight for body in play(swarm) for one in body.roster.members if one.peer not in liars)
    assert honest > 0.85 * 12 * swarm.manifest.round.every
    assert warned_of_overshoot(swarm) == []  # The chain does not count their tokens.


def test_members_leave_a_roster_that_omits_most_of_them():
    swarm = started(planned(6, rounds=8), [0.2] * 6)

    async def main():
        await reach(swarm, 1)
        # Members would refuse a recent coordinator's call out of turn, before they see its roster.
        have_led = {swarm.name_of(seal.coordinator) for seal in swarm.seals.values()}
        liar = swarm.life(min(swarm.steps.keys() - have_led)).peer._loop.coordinator
        invite, everyone = liar._invite, dict.fromkeys(liar._directory.candidates())

        def invite_one(chosen, live, *, leases):
            if leases:  # Nobody objects to a roster that averages nothing.
                return invite(chosen, live, leases=True)
            return invite(chosen[:1], everyone, leases=False)

        def rank_liar_first(peer):
            return b"" if peer == liar._me else peer.encode()

        override(liar, "_invite", invite_one)
        override(liar, "_would_be_rejected", lambda members: False)
        override(liar._election, "_rank", rank_liar_first)
        with pytest.MonkeyPatch.context() as patch:  # The liar has one turn, so that no earlier call displaces its own.
            patch.setattr(leader_election, "rank", lambda run, base, peer: rank_liar_first(peer))
            await reach(swarm, 3)
        await reach(swarm, 8)

    bodies = play(swarm, main())
    assert any("leaves out most" in fields["reason"] for _, _, fields in swarm.named("void"))
    assert min(len(body.roster.members) for body in bodies[1:]) > 3


@pytest.mark.long
def test_members_that_have_restarted_and_bring_nothing_do_not_count_as_omitted():
    swarm = started(planned(6, rounds=100, silence=10.0), [1.6] * 3 + [0.4] * 3, keep_every=0.0)

    async def main():
        await reach(swarm, 2)
        await asyncio.sleep(1)
        for name in ("p0", "p1", "p2"):
            swarm.crash(name)
            swarm.restart(name)
        await reach(swarm, 4)

    play(swarm, main())
    assert [fields for _, _, fields in swarm.named("void") if "leaves out most" in fields["reason"]] == []


@pytest.mark.long
def test_a_crowd_stands_by_and_takes_over_and_the_fast_ones_stay(monkeypatch):
    monkeypatch.setattr(seats, "ROTATION", 6)
    monkeypatch.setattr(seats, "STARTS_IN", 20.0)
    swarm = started(planned(2, rounds=1000, batch=8, max_group=3), [0.8] * 4, rests=True)

    def seated():
        return {swarm.name_of(member.peer) for member in swarm.commits[swarm.best.id].body.roster.members}

    async def main():
        await reach(swarm, 4)
        assert swarm.standing_by.keys() == swarm.hosts.keys() - seated()
        assert all("3 nodes train" in reason for reason in swarm.standing_by.values())
        swarm.steps["fast"] = 0.2
        swarm.add("fast")
        while "fast" not in swarm.standing_by:
            await asyncio.sleep(1)
        while "fast" not in seated():
            await asyncio.sleep(1)
        await reach(swarm, swarm.best.outer_step + 2 * seats.ROTATION + 1)
        assert len(swarm.lives["fast"]) == 2
        swarm.crash("fast")
        while "fast" in seated() or len(seated()) < 3:
            await asyncio.sleep(1)

    swarm.log = False  # The bound on the time between commits does not know of peers that stand by.
    play(swarm, main())


def test_those_who_stand_by_do_not_train_a_finished_run_again():
    swarm = started(planned(2, rounds=5, max_group=2), [0.4] * 4, rests=True, log=False)

    async def main():
        await reach(swarm, 5)
        assert len(swarm.standing_by) == 2
        await asyncio.sleep(60)

    play(swarm, main())
    assert (swarm.standing_by, [len(lives) for lives in swarm.lives.values()]) == ({}, [1] * 4)


@pytest.mark.long
def test_newcomers_to_groups_that_take_turns_start_together():
    run = manifest(round={"max_group": 4, "helpers": True}, outer={"group_scaling": True}, budget={"rounds": 4})
    swarm = started(run, [0.1] * 12)
    play(swarm)
    assert all(swarm.life(name).island.used for name in swarm.hosts)


@pytest.mark.long
def test_a_single_lane_makes_up_for_rounding_to_micro_batches():
    rules = {"inner_steps": 4, "first_lease": 72, "max_lease": 512, "quorum": 1}
    run = staged_manifest(2, rounds=16, batch=3, **rules)
    run = run.replace(model={"context": SHAPE.context}, inner={"batch": 3}, round={"nodes": 3})
    swarm = StagedRun(run, shape=replace(SHAPE, batch=10, micro_batch=2, is_divided=True), pass_seconds=0.05)
    swarm.add("a0", 0)
    swarm.add("a1", 1)

    async def main():
        while len(swarm.done) < 2:
            await asyncio.sleep(0.5)

    swarm.network.run(main(), limit=600)
    assert sum(len(swarm.units[attempt]) for attempt in swarm.applied[0]) == pytest.approx(16 * 4 * 9, rel=0.04)


def test_lanes_divide_the_batch_by_speed():
    rules = {"nodes": 2, "inner_steps": 8, "first_lease": 128, "max_lease": 512}
    run = staged_manifest(2, rounds=8, batch=6, **{**rules, "nodes": 0})
    run = run.replace(model={"context": SHAPE.context}, inner={"batch": 6}, round=rules)
    swarm = StagedRun(run, shape=replace(SHAPE, batch=12, is_divided=True), pass_seconds=0.05)
    for name, stage in {"a0": 0, "a1": 1, "b0": 0, "b1": 1}.items():
        swarm.add(name, stage)
    swarm.slowness["b0"] = 4

    async def main():
        while len(swarm.done) < 4:
            await asyncio.sleep(0.5)

    swarm.network.run(main(), limit=600)
    assert swarm.violations == []
    assert swarm.repeated_units() == []
    last = {name: len(swarm.units[attempt]) for attempt, name in swarm.applied[0].items()}
    assert last["a0"] >= 2 * last["b0"]
    least, most = (12 * factor for factor in STRETCH)  # The batch is scaled to return to the budget.
    assert least - 1 < last["a0"] + last["b0"] < most + 1


def divided_lanes(lanes, rounds, pass_seconds, **rules):
    """Return a run of two stages that is planned for ``lanes`` lanes and counts its rounds in tokens."""
    run = staged_manifest(2, rounds=rounds, batch=6, inner_steps=8, first_lease=96, max_lease=384)
    rules |= {"nodes": lanes, "by": "tokens", "every": lanes * 6 * 8 * SHAPE.context, "grace": 0.0}
    run = run.replace(model={"context": SHAPE.context}, inner={"batch": 6}, round=rules)
    return StagedRun(run, shape=replace(SHAPE, batch=6 * lanes, is_divided=True), pass_seconds=pass_seconds)


@pytest.mark.long
def test_boxes_warn_if_their_lanes_train_a_round_before_its_call_reaches_them():
    """A run with stages has a fixed number of rounds, and nobody idles to keep a budget."""
    swarm = divided_lanes(2, 100, 0.0005)
    for name in "abc":
        swarm.add_box(name, 2)
    swarm.network.run(swarm.until(lambda: len(swarm.done) == 6, 600))
    assert swarm.violations == []
    warnings = [event.fields["message"] for event in swarm.named("warning")]
    assert len(warnings) == 6
    excess = sum(len(swarm.units[attempt]) for attempt in swarm.applied[0]) / (100 * 2 * 6 * 8) - 1
    for message in warnings:
        assert int(re.search(r"trained (\d+)% more", message)[1]) == pytest.approx(100 * excess, abs=5)


@pytest.mark.long
def test_a_reversed_update_is_removed_from_its_own_stage_only(monkeypatch):
    update = FakeStage.update

    async def reversing(self, *arguments):
        before = self.local.copy()
        await update(self, *arguments)
        # Without noise, all updates lie on one line. If most then coincide, the clipping radius is nearly 0.
        self.local += np.random.default_rng(self.attempt).normal(0, 0.04, len(before))
        if self.name == "a1":
            self.local[:] = 2 * before - self.local

    monkeypatch.setattr(FakeStage, "update", reversing)
    swarm = divided_lanes(5, 3, 0.05, robust=True, allowance=1, quorum=5)
    swarm.add_lanes(5)
    swarm.network.run(swarm.until(lambda: len(swarm.done) == 10, 600))
    assert swarm.violations == []
    last = {event.name: event.fields for event in swarm.named("commit") if event.fields["averaged"]}
    assert last.pop("a1")["counted"] < 0.05
    assert len(last) == 9
    # A lane with more steps than the median counts less too, so the others are judged by their clipping alone.
    clipped = {peer: share for fields in last.values() for peer, share in fields["clipped"].items()}
    assert [peer[-2:] for peer, share in clipped.items() if share >= 0.3] == ["a1"]


@pytest.mark.long_after(1)
@pytest.mark.parametrize(("places", "present"), [(1, 2), (1, 4), (2, 4)])
def test_a_run_finishes_if_more_nodes_start_at_once_than_it_has_seats(places, present):
    run = planned(places, rounds=4, max_group=places, quorum=places)
    bodies = play(started(run, [0.2] * present))
    assert [len(body.roster.members) for body in bodies] == [places] * 4


@pytest.mark.parametrize("seconds", [6, 25], ids=["within a round", "for several rounds"])
def test_a_node_that_has_rested_keeps_its_batch(seconds):
    """A round takes 8 s, and the pause begins 1 s into one."""
    swarm = started(planned(rounds=9), [0.4] * 4, log=False, rests=True)

    async def main():
        await reach(swarm, 3)
        await asyncio.sleep(1)
        swarm.pause("p0", "a game")
        await asyncio.sleep(seconds)
        swarm.pause("p0", "")
        await reach(swarm, 8)

    own = [batches(swarm, body).get("p0") for body in play(swarm, main())[4:]]
    assert len(list(filter(None, own))) >= 2
    assert min(filter(None, own)) >= 0.9 * BATCH
