"""An auditor finds the members that have not trained, while the run goes on and keeps its invariants."""

from __future__ import annotations

import asyncio

import pytest

from atoll.protocol.audit import allowance, auditor, keeper
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.audit.records import ShortRecord, TrackRecord
from atoll.protocol.audit.spot_check import PROBES
from atoll.protocol.averaging.evidence import Shelf
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.wire.messages import Span, Trained
from tests.support.patching import override

from ..arithmetic import ArithmeticToy
from ..audited import CONDUCTS, AuditedSwarm, audited, peer_id
from ..learning import Toy

pytestmark = pytest.mark.slow
STEP = 0.1
MEMBERS = [f"p{number}" for number in range(4)]


@pytest.fixture
def eager(monkeypatch):
    monkeypatch.setattr(allowance.Allowance, "chance", lambda *_, is_urgent: 1.0)


def swarm_of(conducts=None, *, auditor="auditor", remove=True, toy=None, **options):
    toy = toy or ArithmeticToy()
    options = {"steps": dict.fromkeys(MEMBERS, STEP), "probe_time": STEP / 20, "checked_means": 5} | options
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


def credit_of(swarm, name):
    tokens = swarm.tokens(swarm.best.id)[peer_id(name)]
    return swarm.records()[name].credited(tokens) / tokens


def members_now(swarm):
    return {swarm.name_of(member.peer) for member in swarm.commits[swarm.best.id].body.seal.members}


@pytest.mark.parametrize(
    "conduct", ["noise", "noise, 8 times the tokens", "last average", pytest.param("near-copy", marks=pytest.mark.long)]
)
def test_a_cheat_is_named_and_removed_and_the_others_go_on(conduct):
    swarm = swarm_of({"p0": conduct})

    async def main():
        await swarm.until(lambda: "p0" in swarm.removals, 600)
        await rounds(swarm, 3)

    play(swarm, main())
    assert "passed" not in swarm.verdicts("p0")
    assert 3 <= len(swarm.verdicts("p0")) <= 12
    assert swarm.failing() == {"p0"}
    assert members_now(swarm) == {"p1", "p2", "p3"}
    assert "GPU" in str(swarm.removals["p0"])
    assert credit_of(swarm, "p0") < 0.25


def test_a_removed_member_that_does_not_leave_is_shut_out(eager):
    swarm = swarm_of({"p0": "noise"})

    async def main():
        await asyncio.sleep(1)
        override(swarm.life("p0").peer.transport.admission, "refuse", lambda reason: None)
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


def test_a_member_that_states_the_samples_of_another_is_named_without_a_probe(monkeypatch):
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


def test_an_error_in_a_check_does_not_end_the_audits(monkeypatch):
    monkeypatch.setattr(auditor, "RETRY", (0.1, 0.1))
    swarm = swarm_of({"p0": "noise"})
    match = swarm.prober.match

    async def fail_once(*arguments):
        swarm.prober.match = match
        raise ValueError("an input that nobody has thought of")

    override(swarm.prober, "match", fail_once)
    play(swarm, swarm.until(swarm.failing, 600))
    assert [fields["message"][-10:] for _, _, event, fields in swarm.events if event == "warning"] == ["thought of"]


def test_the_evidence_survives_restarts_of_the_auditor(eager):
    swarm = swarm_of({"p0": "noise"})

    async def main():
        for _ in range(12):  # No single check is enough for a name.
            before = len(swarm.verdicts("p0"))
            await swarm.until(lambda before=before: len(swarm.verdicts("p0")) > before, 600)
            await asyncio.sleep(0.5)
            if swarm.keepers["auditor"].records().get(peer_id("p0"), TrackRecord("")).is_named:
                return
            swarm.crash("auditor")
            swarm.hosts["auditor"].restart()
            swarm.start("auditor", trains=False)
        pytest.fail("the auditor has forgotten what it had found")

    play(swarm, main())


def test_a_cheat_that_leaves_before_it_is_named_loses_its_credit_and_old_peers_still_get_records(monkeypatch):
    swarm = swarm_of({"p0": "noise"})

    def served(protocol):
        monkeypatch.setattr(keeper, "PROTOCOL", protocol)
        member = swarm.keepers["p1"]
        member.book = AuditBook()
        return member.refresh()

    async def main():
        await swarm.until(lambda: isinstance(swarm.records().get("p0"), ShortRecord), 600)
        swarm.crash("p0")
        await rounds(swarm, 6)
        assert swarm.keepers["p1"].records()[peer_id("p0")] == swarm.records()["p0"]
        await served(keeper.OLD_PROTOCOL)
        assert set(swarm.keepers["p1"].records()) == set(map(peer_id, MEMBERS[1:]))

    play(swarm, main())
    assert credit_of(swarm, "p0") < 0.25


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

        override(evidence, "shelf", withholding)
        await swarm.until(lambda: any(record.is_withholding for record in swarm.records().values()), 600)
        await rounds(swarm, 4)
        assert [name for name, record in swarm.records().items() if record.withheld] == ["p0"]
        assert "p0" in members_now(swarm) - reducers()

        evidence.shelf = shelf
        await swarm.until(lambda: not swarm.records()["p0"].withheld, 150)

    play(swarm, main())
    assert "failed" not in {audit["outcome"] for audit in swarm.audits}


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
        await swarm.until(lambda: len(swarm.audits) >= before + 24, 600)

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
    first_passes = 3 * PROBES[0]
    assert first_passes / 3 < audited_run.prober.units < first_passes + 2 * allowance.TOKEN_SHARE * 30 * 4 * 80
    assert audited_run.commit_times()[-1] <= 1.02 * plain.commit_times()[-1]


@pytest.mark.parametrize(
    "conduct",
    [
        conduct if conduct == "shuffled gradients" else pytest.param(conduct, marks=pytest.mark.long)
        for conduct in (*CONDUCTS, "lazy, 8 times")
    ],
)
def test_with_the_real_learner_only_the_cheat_is_named(tmp_path, conduct):
    toy = Toy(tmp_path, nodes=4, rounds=80)
    swarm = swarm_of({"p0": conduct}, toy=toy, steps={}, log=False, probe_time=AuditedSwarm.probe_time)
    play(swarm, swarm.until(swarm.failing, 6000))
    assert swarm.failing() == {"p0"}
    assert all(credit_of(swarm, name) == 1 for name in swarm.records().keys() - {"p0"})
