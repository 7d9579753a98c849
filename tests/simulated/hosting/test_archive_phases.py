"""A bootstrap peer in a steered run: the history that it keeps, the states that it restores, and its pause."""

import asyncio
import shutil
from functools import partial
from itertools import pairwise

import msgspec
import pytest

from atoll.bootstrap.hosting.needs import archive_size
from atoll.bootstrap.peer.archive import DELEGATION_FILE, ArchiveOptions, parse_size
from atoll.organiser import verify
from atoll.protocol.archive.quota import checkpoints_within, kept_steps, least_needed
from atoll.protocol.archive.reader import Reader, ReadOnlyDisk
from atoll.protocol.chains.census import read_records
from atoll.protocol.chains.transports import chain_transports
from atoll.protocol.phases.gossip import fetch_phases
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.sync.anchor_gossip import exchange
from atoll.protocol.wire.anchor import Anchor, sign_anchor
from atoll.protocol.wire.delegation import Delegation, grant, grant_to_text
from tests.sim.host import EPOCH

from ..lanes import staged_manifest
from ..steered import SIGNER
from ..support.elastic_swarms import elastic_manifest
from ..support.served_run import (
    ENDLESS,
    ServedRun,
    simulated_signatures,  # noqa: F401
)
from ..swarm import manifest


def steps_of(found):
    return [step for first, last in found.ranges for step in range(first, last + 1)]


@pytest.mark.slow
def test_a_rewind_into_an_earlier_phase_and_what_verify_credits(tmp_path):
    run, reports = ServedRun(tmp_path), []

    async def main():
        await run.train(9)
        await run.change("set", codec={"name": "float32"})
        await run.train(4)
        await run.change("set", outer={"lr": 0.3})
        await run.train(2)
        found = await run.points(2)  # No node has this state any more.
        assert steps_of(found) == list(range(found.ranges[-1][1] + 1))
        await run.stop_archive()
        run.restart("archive")
        await run.start_from("rewind", (await run.points(2)).bases)
        await run.train(3)
        assert max(steps_of(await run.points())) < 9
        await run.change("pause")
        await asyncio.sleep(30)
        reports.append(await run.verify_remotely())

    run.play(main)
    run.check()
    base = run.log.newest.bases[0]
    for verified in (*reports, run.verified()):
        report, fields = verified.report, verified.to_json()
        assert (report.problems, report.is_complete, report.digest) == ([], True, base.digest.hex())
        assert report.contributors.total() == report.tokens == base.tokens
        assert [(one["phase"], one["first_step"]) for one in fields["phases"]] == [(0, 0), (3, 2)]
        assert fields["run_id"] == run.manifest.run_id.hex()
        text = verify.render(verified, replay=True)
        assert "change 3     from outer step 2 to" in text
        assert "history      signed by the change that has paused or stopped the run, and this copy agrees" in text
    abandoned = tmp_path / run.log.phases[1].manifest.subfolder
    assert Reader([ReadOnlyDisk(abandoned / "history")], b"").below(10**6).height >= 4
    assert [path.suffix for path in tmp_path.glob("history/lineage/*")] == [".pack"]
    assert not (abandoned / "store").exists()

    damaged = run.verified()
    damaged.report.problems.append(verify.Problem.at(verify.START, "transition", "a test"))
    assert "but this copy does not confirm all of it" in verify.render(damaged, replay=True)

    records = tmp_path / "phases" / "records"
    records.write_bytes(records.read_bytes().replace(b"rewind", b"resume"))
    assert "transition" in {problem.part for problem in run.verified().report.problems}


@pytest.mark.slow
def test_a_rewind_to_a_skipped_outer_step_continues_from_the_state_before(tmp_path):
    run = ServedRun(tmp_path, elastic_manifest())

    async def train_a_long_round():
        cut = run.network.cut("p0", "p1")
        await asyncio.sleep(8)
        before = run.outer_step()
        cut.heal()
        await run.train(1)
        assert run.outer_step() > before + 1
        await run.train(2)
        return before

    async def main():
        await run.train(2)
        before = await train_a_long_round()
        await run.change("set", outer={"lr": 0.3})
        await run.train(2)
        await train_a_long_round()
        found = await run.points(before + 1)
        assert before in steps_of(found)
        assert before + 1 not in steps_of(found)
        assert [base.head.outer_step for base in found.bases] == [before]
        await run.start_from("rewind", found.bases)
        await run.train(2)

    run.play(main)
    run.check()
    assert run.verified().report.problems == []


@pytest.mark.parametrize("field", ["digest", "tokens"])
def test_verify_finds_a_base_that_the_chain_does_not_lead_to(tmp_path, field):
    run = ServedRun(tmp_path)

    async def main():
        await run.train(2)
        (base,) = (await run.points()).bases
        await run.start_from("pause", [msgspec.structs.replace(base, **{field: bytes(32) if field == "digest" else 7})])
        await asyncio.sleep(5)

    run.play(main)
    verified = run.verified()
    assert [problem.part for problem in verified.report.problems] == ["transition"]
    assert verified.exit_code(complete=False) == verify.FAILED


@pytest.mark.long
def test_an_archive_that_was_down_at_a_change_fetches_the_end_of_the_old_phase(tmp_path):
    run = ServedRun(tmp_path)

    async def main():
        await run.train(2)
        await run.stop_archive()
        await run.train(3)
        await run.change("set", outer={"lr": 0.3})
        await run.train(1)
        run.restart("archive")
        await run.train(4)

    run.play(main)
    report = run.verified().report
    assert (report.problems, report.is_complete) == ([], True)
    assert report.phases[0].report.digest == run.log.newest.bases[0].digest.hex()
    assert report.contributors.total() == report.tokens


@pytest.mark.long
def test_old_states_stay_restorable_within_a_small_budget(tmp_path):
    first = manifest(budget=ENDLESS, state={"checkpoint_every": 2})
    budget = 9 * 8 * first.state.parameters
    run = ServedRun(tmp_path, first, ArchiveOptions(budget, 5.0))

    async def main():
        for lr in (0.3, 0.4):
            await run.train(14)
            await run.change("set", outer={"lr": lr})
        await run.train(6)
        files = [*tmp_path.glob("**/history/log/*"), *tmp_path.glob("**/history/checkpoints/*.safetensors")]
        assert budget / 2 < sum(file.stat().st_size for file in files) <= budget
        steps = steps_of(await run.points())
        assert len(steps) < steps[-1]
        assert steps[1] < run.log.newest.outer_step
        await run.start_from("rewind", (await run.points(steps[1])).bases)
        await run.train(2)

    run.play(main)
    run.check()


@pytest.mark.parametrize("count", [3, 8])
def test_few_checkpoints_cover_every_age_of_a_long_run(count):
    kept = []
    for step in range(10, 50_001, 10):
        kept.append(step)
        if len(kept) > count:
            del kept[least_needed(kept, 10)]
    ages = [step - one + 10 for one in (0, *kept)]
    assert ages[-1] == 10
    assert max(older / newer for older, newer in pairwise(ages)) < 2 * 5000 ** (2 / (count + 1))


@pytest.mark.long
def test_stages_are_rewound_to_one_outer_step(tmp_path):
    run = ServedRun(tmp_path, staged_manifest(2, rounds=10**6, quorum=1))

    async def main():
        await run.train(10)
        bases = (await run.points(1)).bases
        assert [base.head.outer_step for base in bases] == [1, 1]
        await run.start_from("rewind", bases)
        await run.train(2)
        await asyncio.sleep(3)
        await run.start_from("stop", (await run.points()).bases)
        await asyncio.sleep(10)

    run.play(main)
    verified, last = run.verified(), run.log.newest
    assert verified.exit_code(complete=True) == 0
    assert verified.digest == last.manifest.whole_digest(last.outer_step, [base.digest for base in last.bases]).hex()


@pytest.mark.long
def test_the_archive_anchors_in_every_phase_and_pauses_only_if_it_may_and_most_nodes_diverge(tmp_path):
    run = ServedRun(tmp_path, nodes=3)

    def delegate(pausing):
        delegation = Delegation(run.manifest.run_id, run.peer, int(EPOCH), int(EPOCH) + 10**6)
        (tmp_path / DELEGATION_FILE).write_text(grant_to_text(grant(delegation, SIGNER, pausing=pausing)))

    def is_paused():
        return all(follower.phase.state == "paused" for follower in run.followers.values())

    async def main():
        delegate(pausing=False)
        await run.train(1)
        await run.change("set", outer={"lr": 0.3})
        await run.train(2)
        run.diverged = {"p0", "p1", "p2"}
        assert not await run.until(is_paused, 30)
        assert run.peers["p0"][0].anchor_tracker.newest.run == run.log.newest.id
        run.diverged = {"p0"}
        delegate(pausing=True)
        assert not await run.until(is_paused, 30)
        run.diverged = {"p0", "p1", "p2"}
        assert await run.until(is_paused, 30)
        await run.visit(lambda transport: fetch_phases(transport, run.log, [run.peer]))
        pause = run.log.newest
        assert (pause.delegate, "the loss is 99" in pause.transition.reason) == (run.peer, True)
        run.diverged = set()
        await run.start_from("rewind", (await run.points(1)).bases)
        await run.train(2)

    run.play(main)


def test_a_plain_bootstrap_peer_keeps_changes_and_each_phases_anchor_over_a_restart(tmp_path):
    run = ServedRun(tmp_path, options=None)

    async def ask(sealed, transport):
        log = PhaseLog(run.manifest, SIGNER)
        await fetch_phases(transport, log, [run.peer])
        assert log.newest.id == run.log.newest.id
        assert run.peer in {record.peer for record in (await read_records(transport, SIGNER, log.newest.id))[0]}
        return await exchange(chain_transports(transport, log.newest.manifest)[0], run.peer, sealed)

    async def main():
        await run.train(1)
        phase = await run.change("set", outer={"lr": 0.3})
        await run.train(1)
        sealed = sign_anchor(Anchor(phase.id, 1, run.peers["p0"][0].head), SIGNER)
        assert await run.visit(partial(ask, sealed)) == sealed
        for name in ("p0", "p1"):
            run.crash(name)
        await run.stop_archive()
        run.restart("archive")
        await asyncio.sleep(1)
        assert await run.visit(partial(ask, b"")) == sealed

    run.play(main)
    assert [event["phase"] for event in run.logged if event["event"] == "phase"] == [1, 1]


@pytest.mark.long
def test_a_run_with_tickets_is_archived_and_rewound(tmp_path):
    run = ServedRun(tmp_path, manifest(budget=ENDLESS, access={"admit": "ticket"}))

    async def main():
        await run.train(3)
        await run.start_from("rewind", (await run.roles.archive.restore_points(1)).bases)
        await run.train(3)

    run.play(main)
    report = run.verified().report
    assert (report.problems, report.is_complete, len(report.phases)) == ([], True, 2)


@pytest.mark.parametrize(("spare", "count"), [(10**12, 8), (55 * 10**9, 6), (28 * 10**9, 3)])
def test_the_archive_of_a_1b_model_can_undo_a_night(spare, count):
    assert checkpoints_within(parse_size(archive_size(spare, 10**9)), 8 * 10**9 + 1000) == count
    for now in range(170, 2000, 70):  # A checkpoint every 10 outer steps is one every two hours.
        ages = [now - step for step in kept_steps(count, now, 10)]
        assert max(ages) >= 50
        assert count < 6 or min(age for age in ages if age >= 50) <= 250


def test_the_steps_after_a_change_stay_restorable_when_its_base_is_thinned(tmp_path):
    run = ServedRun(tmp_path)

    async def main():
        await run.train(2)
        for lr in (0.3, 0.4):
            await run.change("set", outer={"lr": lr})
            await run.train(2)
        await run.stop_archive()
        middle = run.log.phases[1]
        for path in (tmp_path / middle.manifest.subfolder).glob("history/checkpoints/*"):
            path.unlink()
        shutil.rmtree(tmp_path / middle.manifest.subfolder / "store")
        run.restart("archive")
        found = await run.points(middle.outer_step + 1)
        assert steps_of(found) == list(range(found.ranges[-1][1] + 1))
        assert run.roles.archive._recover(middle.manifest, found.bases[0]).digest() == found.bases[0].digest

    run.play(main)
