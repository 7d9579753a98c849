"""Members check the reducers: lies are kept out of the chain and proven, and nobody honest is named."""

import asyncio
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from atoll.protocol.averaging import aggregators, checking, evidence, notary
from atoll.protocol.averaging.proofs import Proof, open_proof, proof_limit
from atoll.protocol.averaging.reducer import Reducer
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.base.rates import Caps
from atoll.protocol.engine.matchmaking import coordinator
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.rules.deadline import deadline_seconds
from atoll.protocol.wire.messages import Limit, Pace, Partition, Portion, decode, encode
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..fairness import penalties_of
from ..lanes import StagedRun, staged_manifest
from ..liars import GROSS, RIDES, checked, dishonest
from ..support.device_islands import Hosts, Mixed, swarm_of
from ..support.leaders import lead_in_order
from ..support.small_swarms import run as finish
from ..swarm import Swarm

pytestmark = pytest.mark.slow

ANYBODY = FastSigner("anybody")
KINDS = {
    "int8": {},
    "float32": {"codec": {"name": "float32"}},
    "float16": {"codec": {"name": "float16"}},
    "int4": {"codec": {"name": "int4"}},
    "int2": {"codec": {"name": "int2"}},
    "sparse": {"codec": {"name": "sparse", "density": 256}},
    "lowrank": {"codec": {"name": "lowrank"}, "state": {"chunk": 128}},
    "radial": {"round": {"average": "radial", "fragments": 2}},
    "in flight": {"round": {"fragments": 2, "overlap": 15, "pace": "majority", "allowance": 1}},
}


def run_of(**sections):
    return checked(budget={"rounds": 1000}, **sections)


@pytest.fixture
def thorough(monkeypatch):
    """Make the members check most chunks."""
    monkeypatch.setattr(checking, "SAMPLED", 1.5)


@pytest.fixture
def unsampled(monkeypatch):
    monkeypatch.setattr(checking, "SAMPLED", 0.0)


def contributors(body):
    return [len(members_in(entry.contributors, len(body.roster.members))) for entry in body.chunks]


def reducers(swarm, body):
    return {swarm.name_of(body.roster.members[part.reducer].peer) for part in body.roster.parts}


def blame_by_honest(swarm):
    events = swarm.named("refused")
    return {(swarm.name_of(fields["peer"]), fields["fault"]) for _, name, fields in events if name not in swarm.conduct}


@pytest.mark.long_after(1)
@pytest.mark.parametrize("kind", KINDS)
def test_honest_reducers_pass_their_checks(kind, thorough):
    swarm = dishonest(4, {}, run_of(**KINDS[kind]), steps={"p0": 0.3}).play(3)
    assert swarm.violations == swarm.named("refused") == swarm.named("void") == swarm.named("warning") == []
    assert swarm.blamed() == set()
    assert all(min(contributors(body)) >= 3 for body in swarm.bodies())
    assert sum(len(current.checker._passed) for current in swarm.rounds.values()) > 0


@pytest.mark.long
def test_a_member_that_encodes_on_its_device_checks_and_is_checked(thorough):
    swarms = [swarm_of(kind, round={"robust": True}, budget={"rounds": 3}) for kind in (Hosts, Mixed)]
    for swarm in swarms:
        finish(swarm)
        assert swarm.named("refused") == swarm.named("warning") == []
    assert swarms[0].heads() == swarms[1].heads()


@pytest.mark.long
def test_each_stage_checks_its_own_reducers(thorough, monkeypatch):
    passed, note = set(), checking.Checker._pass
    monkeypatch.setattr(
        checking.Checker, "_pass", lambda self, digest: (passed.add(self._state.roster.run), note(self, digest))
    )
    run = StagedRun(staged_manifest(2, robust=True))
    run.add_lanes(3)
    run.network.run(run.until(lambda: len(run.done) == 6, 200))
    assert (len(run.done), len(passed), run.violations) == (6, 2, [])
    assert [event for event in run.events if event.kind in ("lie", "refused")] == []


def test_evidence_is_served_from_a_scratch_file(thorough, monkeypatch, tmp_path):
    reads, read, make = [], evidence.Shelf.read, evidence.Shelf.__init__
    monkeypatch.setattr(evidence, "IN_MEMORY", 100)
    monkeypatch.setattr(evidence.Shelf, "__init__", lambda self, peers, _, spare: make(self, peers, tmp_path, spare))
    monkeypatch.setattr(evidence.Shelf, "read", lambda self, stored: (reads.append(stored), read(self, stored))[1])
    swarm = dishonest(4, {}).play(2)
    assert reads
    assert swarm.violations == swarm.named("refused") == []
    assert list(tmp_path.iterdir()) == []


def test_evidence_leaves_room_for_the_checkpoint_and_says_if_it_is_dropped(monkeypatch, tmp_path):
    make, disk = evidence.Shelf.__init__, SimpleNamespace(f_bavail=12, f_frsize=1000)
    monkeypatch.setattr(evidence, "IN_MEMORY", 100)
    monkeypatch.setattr(evidence, "available_memory", lambda: 0)
    monkeypatch.setattr(evidence.os, "fstatvfs", lambda descriptor: disk)
    monkeypatch.setattr(evidence.Shelf, "__init__", lambda self, peers, _, spare: make(self, peers, tmp_path, spare))
    swarm = dishonest(4, {}).play(1)
    warned = {name for _, name, fields in swarm.named("warning") if "had room for" in fields["message"]}
    assert (warned, swarm.blamed()) == (swarm.hosts.keys(), set())
    disk.f_bavail = 13
    assert dishonest(4, {}).play(1).named("warning") == []


@pytest.mark.long_after(1)
@pytest.mark.parametrize("codec", ["int2", "float32", "int8", "int4"])
def test_a_reducer_whose_matrix_products_round_differently_is_no_liar(codec, thorough, monkeypatch):
    """Nearly equal contributions magnify the rounding, here that of a dot product of a million values."""
    exact, rng = aggregators.products, np.random.default_rng(0)

    def rounded(codec, payloads, size):
        error = rng.uniform(-5e-7, 5e-7, (len(payloads), len(payloads)))
        return exact(codec, payloads, size) * (1 + error + error.T)

    monkeypatch.setattr(aggregators, "products", rounded)
    run = checked(codec={"name": codec}, budget={"rounds": 2})
    swarm = Swarm(run, targets={"p0": 30.0, "p1": 30.1, "p2": 30.2, "p3": 30.6})
    override(swarm, "_check_mean", lambda *args: None)
    for name in swarm.targets:
        swarm.add(name)
    finish(swarm)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("kind", KINDS)
def test_one_huge_average_is_found_without_sampling_and_averaged_again(kind, unsampled):
    swarm = dishonest(4, {"p1": "huge"}, run_of(**KINDS[kind])).play(3)
    assert swarm.violations == []
    assert swarm.named_after.keys() == swarm.blamed() == {"p1"}
    assert not any(map(swarm.spoiled, swarm.commits.values()))
    assert swarm.named("reassign")
    assert swarm.best.outer_step >= 3
    assert {name for name, _ in blame_by_honest(swarm)} == {"p1"}


@pytest.mark.long_after(1)
@pytest.mark.parametrize("liar", ["p0", "p1", "p2", "p3"])
@pytest.mark.parametrize("conduct", ["drop", "forge"])
def test_a_reducer_cannot_get_rid_of_the_honest_contributions(conduct, liar, unsampled):
    swarm = dishonest(4, {liar: conduct}).play(2)
    assert swarm.largest < 2
    assert swarm.named_after == {liar: 1}
    assert [fields for _, name, fields in swarm.named("void") if name != liar] == []


def test_without_robust_merging_a_reducer_can_drop_the_others(monkeypatch):
    average = Reducer._average
    monkeypatch.setattr(Reducer, "_average", lambda self, i, inside: average(self, i, [3] if self._me == 3 else inside))
    swarm = dishonest(4, {}, run_of(round={"robust": False}), targets={"p3": 1e5}).play(1)
    assert 1 in contributors(swarm.bodies()[0])
    assert swarm.loss("p0") > 1000


@pytest.mark.long
def test_a_small_lie_is_found_by_sampling_and_its_finder_tells_the_others(monkeypatch):
    drawn = checking.Checker._is_drawn
    monkeypatch.setattr(checking, "SAMPLED", 3.0)
    # The finder leads, and ends its sample before it proposes. Otherwise the others might vote before it tells them.
    lead_in_order(monkeypatch, "p0")
    monkeypatch.setattr(checking, "SAMPLE_WAIT", 10.0)
    monkeypatch.setattr(checking.Checker, "_is_drawn", lambda self, digest: self._state.me == 0 and drawn(self, digest))
    swarm = dishonest(4, {"p2": "subtle"}, run_of(chunks=64), bandwidth=1e4).play(2)
    assert {name for _, name, _ in swarm.named("lie")} == {"p0", "p1", "p3"}
    assert not any(map(swarm.spoiled, swarm.commits.values()))


def test_a_push_within_the_error_of_int2_is_proven_to_third_parties(thorough):
    run = run_of(codec={"name": "int2"})
    swarm = dishonest(4, {"p2": "push"}, run).play(2)
    assert swarm.named_after == {"p2": 1}
    assert open_proof(swarm.proofs[0], run, ANYBODY).reason.endswith("is not the merge of its contributions")
    assert "p2" not in reducers(swarm, swarm.bodies()[-1])
    with pytest.raises(PeerMisbehaved):
        open_proof(swarm.proofs[0], run.replace(protocol=9, round={"check": True}), ANYBODY)


def test_a_check_outlasts_its_round(monkeypatch):
    monkeypatch.setattr(checking.Checker, "_is_drawn", lambda self, digest: self._state.me == 0)
    swarm = dishonest(4, {"p2": "subtle"}).play(1)
    assert swarm.spoiled(swarm.commits[swarm.best.id])
    assert swarm.named_after == {"p2": 1}


@pytest.mark.long_after(1)
@pytest.mark.parametrize("conduct", ["withhold", "empty"])
def test_a_reducer_that_leaves_no_proof_loses_its_partitions_without_being_named(conduct, unsampled):
    swarm = dishonest(4, {"p1": conduct}).play(4)
    assert swarm.largest < 2
    assert swarm.blamed() == set()
    later = [body for body in swarm.bodies()[1:] if swarm.name_of(body.roster.coordinator) != "p1"]
    assert later
    assert all("p1" not in reducers(swarm, body) and min(contributors(body)) == 4 for body in later)


def test_a_reducer_that_refuses_its_evidence_does_not_get_the_time_of_a_slow_link(unsampled, monkeypatch):
    monkeypatch.setattr(checking.Checker, "_evidence_seconds", lambda *_: 60.0)
    swarm = dishonest(4, {"p1": "withhold"}).play(1)
    sealed_at = next(at for at, _, fields in swarm.named("seal") if swarm.seals[fields["roster"]].parts)
    reasons = {fields["reason"] for _, name, fields in swarm.named("refused") if name != "p1"}
    assert any("closed every request" in reason for reason in reasons)
    assert swarm.named("reassign")[0][0] - sealed_at < 2 * swarm.manifest.round.silence


@pytest.mark.long
def test_a_member_votes_for_a_replacement_while_its_check_of_the_replaced_average_still_waits(unsampled, monkeypatch):
    fetch = checking.Checker._fetch

    async def slow_unless_leading(self, *args):
        if self._state.me != self._state.leader():
            await asyncio.sleep(60)
        return await fetch(self, *args)

    monkeypatch.setattr(checking.Checker, "_fetch", slow_unless_leading)
    swarm = dishonest(5, {"p2": "withhold"}).play(1)
    coordinators = {swarm.name_of(fields["coordinator"]) for _, _, fields in swarm.named("seal")}
    assert "p2" not in coordinators, "only the leader checks here, so another member must withhold"
    assert swarm.named("reassign")
    assert swarm.named("void") == []


def test_a_false_accusation_costs_the_accuser_and_not_the_accused(unsampled):
    swarm = dishonest(4, {"p1": "accuse"}).play(4)
    assert swarm.named("reassign") == swarm.named("void") == swarm.named("refused") == swarm.violations == []
    assert all(len(reducers(swarm, body)) == 4 for body in swarm.bodies())
    warned = [name for _, name, fields in swarm.named("warning") if "sim-p1 doubts a correct" in fields["message"]]
    assert len(warned) == len(set(warned)) >= 2


def test_a_leader_cannot_propose_an_average_of_a_chunk_that_it_was_not_given(unsampled):
    swarm = dishonest(4, {"p1": "accuse"})
    corrupt = swarm._corrupt

    def usurp(name, current):
        corrupt(name, current)
        propose, gauge = current.voter.propose, current.checker.notary.gauge

        async def proposing():
            averages = current.state.averages
            true = averages.held[averages.chunks[0]]
            core = bytes([true[0] - 4]) + true[1 : len(true) - len(gauge.unpack(0, true).attestation.trailer())]
            data, digest = current.checker.notary.attest(core, current.me, bytes(32))
            swarm.false.add(digest)
            averages.held[digest] = data
            averages.chunks[0] = digest
            averages.attested_by[digest] = current.me
            await propose()

        override(current.voter, "propose", proposing)

    override(swarm, "_corrupt", usurp)
    swarm.play(16)  # A hash decides when it leads.
    assert swarm.false
    assert not any(map(swarm.spoiled, swarm.commits.values()))


@pytest.mark.long
@pytest.mark.parametrize(("peers", "victims"), [(4, ["p3"]), (5, ["p3", "p4"])])
@pytest.mark.parametrize("after", [0.2, 0.5])
def test_members_that_crash_midway_make_nobody_look_guilty(peers, victims, after, monkeypatch):
    monkeypatch.setattr(checking, "SAMPLED", 0.4)
    # On these links, a coordinator needs 3 s to send its commit. With a shorter timeout it would miss the next call.
    swarm = dishonest(peers, {}, run_of(chunks=64, round={"silence": 6.0}), bandwidth=1e4)

    def crash(name, event, fields):
        if event == "seal" and name == "p0" and swarm.rounds and swarm.best.outer_step == 1:
            swarm.hooks.clear()
            for victim in victims:
                swarm.network.loop.kernel_at(swarm.network.loop.time() + after, lambda v=victim: swarm.crash(v))

    swarm.hooks.append(crash)
    swarm.play(4)
    swarm.check_samples()
    assert swarm.violations == []
    assert swarm.best.outer_step >= 4
    assert swarm.blamed() == set()
    assert {name for name, _ in blame_by_honest(swarm)} <= set(victims)
    assert reducers(swarm, swarm.bodies()[-1]) == set(swarm.hosts) - set(victims)


def slow_swarm(conduct, **more):
    """Return seven members, of which three have so slow an upload that they contribute portions."""
    caps = dict.fromkeys(["p4", "p5", "p6"], Caps(3e2))
    return dishonest(7, conduct, run_of(round={"pace": "majority"}), caps=caps, **more)


@pytest.mark.long
def test_slow_members_are_excused_from_the_chunks_outside_their_portions():
    swarm = slow_swarm({}).play(3)
    assert swarm.violations == swarm.named("refused") == []
    assert len(swarm.bodies()[-1].roster.slow) == 3
    assert min(contributors(swarm.bodies()[-1])) == 4


def test_a_correct_merge_of_mostly_dishonest_contributions_gets_no_vote(unsampled):
    swarm = slow_swarm({"p0": "accuse", "p1": "accuse"}, targets={"p0": 1e4, "p1": 1e4})
    swarm.play(2, limit=15.0)
    assert swarm.largest < GROSS
    assert any("does not vote" in fields["message"] for _, _, fields in swarm.named("warning"))
    assert swarm.named_after == {}


@pytest.mark.long
def test_a_coordinator_cannot_thin_out_the_chunks_by_calling_members_slow(monkeypatch):
    make_roster, run = coordinator.make_roster, run_of(round={"pace": "majority"})

    def rigged(*args, **more):
        seal = make_roster(*args, **more)
        if not seal.parts or len(seal.members) < 7:
            return seal
        seconds = deadline_seconds(seal.members, run.layout.wire(0), "int8", 2.0, slow=(4, 5, 6))
        limit = Limit(Pace(seconds, 0.0, [Portion(member, 1) for member in (4, 5, 6)]), 0)
        return msgspec.structs.replace(seal, parts=[Partition(0, 0, run.layout.count)], limit=limit)

    monkeypatch.setattr(coordinator, "make_roster", rigged)
    swarm = dishonest(7, {}, run).play(1, limit=15)
    assert any("most averages were empty" in fields["reason"] for _, _, fields in swarm.named("void"))
    assert not any(body.roster.slow for body in swarm.bodies())


@pytest.fixture(scope="module")
def proven():
    swarm = dishonest(4, {"p1": "huge"}).play(1)
    return swarm, swarm.proofs[0]


def test_a_proof_stands_alone(proven):
    swarm, proof = proven
    lie = open_proof(proof, run_of(), ANYBODY)
    assert (lie.peer, lie.outer_step) == ("sim-p1", 0)
    assert lie.reason.endswith("is not the merge of its contributions")
    assert len(proof) <= proof_limit(swarm.manifest)
    for other in (run_of(round={"quorum": 3}), run_of(round={"robust": False})):
        with pytest.raises(PeerMisbehaved):
            open_proof(proof, other, ANYBODY)


def test_no_proof_can_be_made_of_a_correct_average(proven):
    swarm, proof = proven
    current, false = swarm.rounds["p0"], decode(proof, Proof)
    shelf = swarm.life("p0").peer._runner.checks.evidence._shelves[current.roster_id]
    digest, kept = next(iter(shelf._chunks.items()))
    average = swarm.life("p0").peer.store.chunk(digest)
    signed = [bytes(data) + suffix for data, suffix in kept]
    with pytest.raises(PeerMisbehaved, match="is correct"):
        open_proof(encode(Proof(current.roster, average, signed)), swarm.manifest, ANYBODY)
    other = bytes(swarm.life("p1").peer.replica.codec.encode(np.ones(64, np.float32)))
    second = other + swarm.rounds["p1"].checker.notary.sign(0, checking.blake3(other).digest()) + b"\x20"
    forged = [
        Proof(current.roster, average, [signed[0], second, *signed[2:]]),
        Proof(current.roster, average, signed[:-1]),
        Proof(current.roster, average, signed[::-1]),
        Proof(current.roster, average, false.contributions),
        Proof(current.roster, average[:30] + bytes([average[30] ^ 1]) + average[31:], signed),
        Proof(msgspec.structs.replace(current.roster, round=current.roster.round + 1), average, signed),
        Proof(current.roster, b"", []),
    ]
    for data in [*map(encode, forged), proof[:-1], b"", bytes(proof_limit(swarm.manifest) + 1)]:
        with pytest.raises(PeerMisbehaved):
            open_proof(data, swarm.manifest, ANYBODY)


def test_only_members_get_evidence_and_not_for_ever():
    swarm = dishonest(3, {}).play(6)
    current, shelves = swarm.rounds["p0"], swarm.life("p0").peer._runner.checks.evidence._shelves
    shelf = shelves[current.roster_id]
    digest = next(iter(shelf._chunks))
    assert shelf.take("sim-stranger", digest) == []
    assert 8 < sum(bool(shelf.take("sim-p1", digest)) for _ in range(100)) < 16
    assert len(shelves) <= 3


@pytest.mark.long_after(1)
@pytest.mark.parametrize("codec", ["int8", "int4", "int2", "sparse"])
@pytest.mark.parametrize("conduct", RIDES)
def test_a_free_rider_is_named_and_the_member_that_it_copies_is_not(conduct, codec):
    swarm = dishonest(5, {"p3": conduct}, run_of(**KINDS[codec])).play(5)
    assert swarm.riders() == {"p3": conduct}
    assert swarm.violations == []


@pytest.mark.long
@pytest.mark.parametrize("frozen", [700, 1000], ids=["frozen layers", "no learning rate"])
def test_members_whose_weights_stand_still_together_are_no_free_riders(frozen):
    swarm = dishonest(5, {}, frozen=frozen, steps={"p0": 1000.0}).play(5)
    assert swarm.violations == swarm.named("refused") == swarm.named("warning") == []
    assert not any(body.idle for body in swarm.bodies())


def test_reducers_below_a_third_of_the_roster_cannot_call_a_member_idle(monkeypatch):
    marks_of, slanderers = notary.marks_of, {0}

    def slander(gauge, index, arrived, previous):
        is_false = next(iter(arrived)) in slanderers
        return dict.fromkeys(arrived, notary.Mark.COPY) if is_false else marks_of(gauge, index, arrived, previous)

    monkeypatch.setattr(notary, "marks_of", slander)
    assert dishonest(5, {}).play(3).riders() == {}
    slanderers.add(1)
    assert dishonest(5, {}).play(3).riders() != {}


@pytest.mark.long
def test_a_reducer_answers_the_open_checks_before_it_rests(monkeypatch):
    fetch, checked_late = checking.fetch, []

    async def over_a_slow_link(transport, reducer, *args):
        await asyncio.sleep(0.1 * swarm.manifest.round.silence)
        signed = await fetch(transport, reducer, *args)
        checked_late.append(swarm.name_of(reducer))
        return signed

    def rest_after_the_commit(name, event, fields):
        if name == "p1" and event == "commit" and swarm.life(name).peer.head.outer_step:
            swarm.pause(name, "its hours have ended")

    monkeypatch.setattr(checking, "fetch", over_a_slow_link)
    monkeypatch.setattr(checking.Checker, "_is_drawn", lambda self, digest: self._state.me == 0)
    swarm = dishonest(4, {}, run_of(round={"silence": 10}), rests=True)
    swarm.hooks.append(rest_after_the_commit)
    swarm.play(12)
    assert swarm.rests_taken
    assert "p1" in checked_late
    assert swarm.named("refused") == []
    assert not [reason for _, reason, _ in penalties_of(swarm.life("p0").peer) if "partition" in reason]
