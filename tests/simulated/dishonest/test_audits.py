"""An auditor finds the members that have not trained, while the run goes on and keeps its invariants."""

from __future__ import annotations

import asyncio

import pytest

from atoll.protocol.audit import allowance, auditor
from atoll.protocol.audit.replay import Replay, Verdict
from atoll.protocol.averaging.evidence import Shelf
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.wire.messages import Span, Trained

from ..arithmetic import ArithmeticToy
from ..audited import CONDUCTS, AuditedSwarm, audited, peer_id
from ..learning import Toy

pytestmark = pytest.mark.slow
STEP = 0.1
MEMBERS = [f"p{number}" for number in range(4)]


@pytest.fixture
def eager(monkeypatch):
    monkeypatch.setattr(allowance, "SHARE", 1.0)


def swarm_of(conducts=None, *, auditor="auditor", remove=True, toy=None, **options):
    toy = toy or ArithmeticToy()
    options = {"steps": dict.fromkeys(MEMBERS, STEP), "auditor_speed": 100.0, "checked_means": 5} | options
    swarm = AuditedSwarm(audited(toy.manifest, auditor, remove=remove), toy=toy, conducts=conducts or {}, **options)
    for name in dict.fromkeys([*MEMBERS, auditor]):
        swarm.add(name, trains=name in MEMBERS)
    return swarm


def play(swarm, main):
    swarm.network.run(main)
    swarm.check_samples()
    assert swarm.violations == []


async def rounds(swarm, count):
    goal = swarm.best.outer_step + count
    await swarm.until(lambda: swarm.best.outer_step >= goal, 600)


def members_now(swarm):
    return {swarm.name_of(member.peer) for member in swarm.commits[swarm.best.id].body.seal.members}


@pytest.mark.parametrize(
    "conduct", ["noise", "noise, 8 times the tokens", "last average", pytest.param("near-copy", marks=pytest.mark.long)]
)
def test_a_cheat_is_named_and_removed_after_three_audits_and_the_others_go_on(eager, conduct):
    swarm = swarm_of({"p0": conduct})

    async def main():
        await swarm.until(lambda: "p0" in swarm.removals, 600)
        await rounds(swarm, 3)

    play(swarm, main())
    assert swarm.verdicts("p0") == ["failed"] * 3
    assert swarm.failing() == {"p0"}
    assert members_now(swarm) == {"p1", "p2", "p3"}
    assert "GPU" in str(swarm.removals["p0"])
    assert swarm.records()["p0"].credited(swarm.tokens(swarm.best.id)[peer_id("p0")]) == 0


def test_a_removed_member_that_does_not_leave_is_shut_out(eager):
    swarm = swarm_of({"p0": "noise"})

    async def main():
        await asyncio.sleep(1)
        swarm.life("p0").peer.transport.admission.refuse = lambda reason: None
        await swarm.until(swarm.failing, 600)
        await rounds(swarm, 5)
        assert swarm.life("p0").running

    play(swarm, main())
    assert members_now(swarm) == {"p1", "p2", "p3"}


def test_without_the_permission_a_cheat_is_only_named_and_a_node_can_audit(eager):
    swarm = swarm_of({"p0": "noise"}, auditor="p3", remove=False)

    async def main():
        await swarm.until(swarm.failing, 600)
        await rounds(swarm, 3)

    play(swarm, main())
    assert swarm.failing() == {"p0"}
    assert members_now(swarm) == set(MEMBERS)
    assert swarm.verdicts("p3") == []
    assert not any(record.withheld for record in swarm.records().values())


def test_a_member_that_states_the_samples_of_another_is_named_without_a_replay(monkeypatch):
    statement = IslandControl._statement

    def stolen(control, snapshot, fragment):
        trained = statement(control, snapshot, fragment)
        if control._context.me != peer_id("p0"):
            return trained
        return Trained(trained.steps, tuple(Span(span.start + 10_000, span.count) for span in trained.spans))

    monkeypatch.setattr(IslandControl, "_statement", stolen)
    swarm = swarm_of()
    play(swarm, swarm.until(swarm.failing, 600))
    assert [failure.cause for failure in swarm.records()["p0"].failed] == ["foreign"] * 3
    assert swarm.failing() == {"p0"}


@pytest.mark.parametrize("evasion", ["no verdict", "no evidence", "an error"])
def test_a_member_that_fails_once_and_then_evades_does_not_end_the_audits_of_the_others(monkeypatch, evasion):
    swarm = swarm_of()
    evader = []

    def peer_of(number):
        return swarm.auditors["auditor"]._rounds[-1].body.seal.peers[number]

    async def judge(replay, trainer, calibration, *, is_decisive):
        replay.units = 80
        if not evader:
            evader.append(peer_of(replay._member))
            return Verdict("failed")
        if peer_of(replay._member) not in evader:
            return Verdict("passed")
        if evasion == "an error":
            raise ValueError("an input that nobody has thought of")
        return Verdict("skipped")

    monkeypatch.setattr(Replay, "judge", judge)
    monkeypatch.setattr(auditor, "RETRY", (0.1, 0.1))
    if evasion == "no evidence":
        monkeypatch.setattr(auditor, "can_judge", lambda number, start: peer_of(number) not in evader)
        monkeypatch.setattr(allowance, "MOST_ROUNDS", 0.01)  # A failure then pays for only one more audit.

    def have_others_passed():
        return [audit["outcome"] for audit in swarm.audits].count("passed") >= 2

    play(swarm, swarm.until(have_others_passed, 60))


def test_withheld_evidence_costs_its_reducer_the_partition_for_a_while_and_no_member_anything(eager):
    swarm = swarm_of()

    class Withholding(Shelf):
        def take(self, peer, digest):
            return [] if peer == peer_id("auditor") else super().take(peer, digest)

    def reducers():
        roster = swarm.commits[swarm.best.id].body.seal
        return {swarm.name_of(roster.peers[part.reducer]) for part in roster.parts}

    async def main():
        await asyncio.sleep(1)
        evidence = swarm.life("p0").peer._runner.checks.evidence
        shelf = evidence.shelf

        def withholding(*arguments):
            made = shelf(*arguments)
            made.__class__ = Withholding
            return made

        evidence.shelf = withholding
        await swarm.until(lambda: any(record.is_withholding for record in swarm.records().values()), 600)
        await rounds(swarm, 4)
        assert [name for name, record in swarm.records().items() if record.withheld] == ["p0"]
        assert "p0" in members_now(swarm) - reducers()

        evidence.shelf = shelf
        await swarm.until(lambda: not swarm.records()["p0"].withheld, 150)

    play(swarm, main())
    assert {audit["outcome"] for audit in swarm.audits} == {"passed"}


def test_honest_members_pass_through_restarts_and_splits_and_a_run_outlasts_its_auditor(eager):
    swarm = swarm_of(keep_every=0.5, steps={"p0": STEP / 4, "p1": STEP, "p2": STEP, "p3": 2 * STEP})

    async def main():
        await rounds(swarm, 3)
        swarm.restart("p1")
        cut = swarm.network.cut("p2", [name for name in swarm.network.hosts if name != "p2"])
        await rounds(swarm, 2)
        cut.heal()
        swarm.crash("auditor")
        await rounds(swarm, 3)
        swarm.hosts["auditor"].restart()
        swarm.start("auditor", trains=False)
        before = len(swarm.audits)
        await swarm.until(lambda: len(swarm.audits) >= before + 6, 600)

    play(swarm, main())
    assert "failed" not in {audit["outcome"] for audit in swarm.audits}
    assert sum(record.passed for record in swarm.records().values()) >= 5


def test_a_short_run_of_few_nodes_has_the_audits_to_name_a_cheat():
    swarm = swarm_of({"p3": "noise"}, toy=ArithmeticToy(nodes=4, rounds=15))
    play(swarm, swarm.until(swarm.failing, 600))
    assert swarm.failing() == {"p3"}


@pytest.mark.long
def test_audits_keep_to_their_share_and_leave_the_rounds_as_they_are():
    audited_run, plain = (
        swarm_of(toy=ArithmeticToy(nodes=4, rounds=30)),
        swarm_of(toy=ArithmeticToy(nodes=4, rounds=30)),
    )
    plain.crash("auditor")
    for swarm in audited_run, plain:
        play(swarm, swarm.until(lambda: False, 600))
    earned = allowance.replays_per_round(4) * 30 + 4 * allowance.MOST_ROUNDS
    assert earned / 3 <= len(audited_run.audits)
    assert audited_run.trainer.units / 80 <= earned + 4  # An audit may overdraw, and a member's round has 80 units.
    assert audited_run.commit_times()[-1] <= 1.02 * plain.commit_times()[-1]


@pytest.mark.parametrize(
    "conduct",
    [
        conduct if conduct == "shuffled gradients" else pytest.param(conduct, marks=pytest.mark.long)
        for conduct in (*CONDUCTS, "lazy, 8 times")
    ],
)
def test_with_the_real_learner_only_the_cheat_is_named(eager, tmp_path, conduct):
    rounds = 80 if conduct.startswith("lazy") else 40  # Partial work passes most audits of the first 25 rounds.
    swarm = swarm_of({"p0": conduct}, toy=Toy(tmp_path, nodes=4, rounds=rounds), steps={}, log=False)
    play(swarm, swarm.until(swarm.failing, 6000))
    assert swarm.failing() == {"p0"}
    assert not any(audit["outcome"] == "failed" for audit in swarm.audits if audit["name"] != "p0")
