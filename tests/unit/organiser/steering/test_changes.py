"""The settings, the base and the data position that ``atoll run`` proposes."""

import asyncio
import dataclasses
import shutil
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

import atoll
from atoll.organiser.data import pinning
from atoll.organiser.drafts.manifest_defaults import complete
from atoll.organiser.steering import live_run
from atoll.organiser.steering.changes import Change, revise, with_same_budget
from atoll.organiser.steering.live_run import check_owner
from atoll.organiser.steering.proposal import Proposal
from atoll.protocol.archive.restore_points import describe_ranges
from atoll.protocol.base.errors import AtollError, NetworkError, UsageError
from atoll.protocol.phases.base_choice import agreed
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.phase_rows import differences, phase_row, settings_of
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transition import Base
from tests.releases.driver import write_rows
from tests.support.manifests import new_manifest

OWNER, OTHER = (Ed25519Signer.from_seed(bytes([seed]) * 32) for seed in (1, 2))


def folder(path, word):
    path.mkdir()
    (path / "a.txt").write_text("".join(f"{word} number {n}\n" for n in range(5000)))
    return str(path)


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    data = folder(tmp_path_factory.mktemp("run") / "text", "line")
    return lambda **settings: new_manifest(data=data, digest=False, **settings)


def revised(current, *words, **flags):
    return revise(current, Change.read(words, **flags).values(current))


def base(chain, step, digest=b"d"):
    return Base(chain, Head(bytes([step]) * 32, step, step, step, step), digest * 32, 6400 * step, 500 + step)


@pytest.mark.parametrize(
    ("words", "settings"),
    [
        (["inner.batch=4", "round.inner_steps=400"], {"batch": 4, "inner_steps": 400}),
        (["codec.name=sparse"], {"codec": "sparse"}),
        (["round.by=time", "round.every=5m"], {"by": "time", "every": 300}),
        (["round.weights=tokens2/steps"], {"weights": "tokens2/steps"}),
        (["round.average=radial"], {"average": "radial"}),
    ],
)
def test_a_change_gives_the_settings_of_a_new_run_and_can_be_undone(made, words, settings):
    first = made().sign(OWNER)
    changed = revised(first, *words)
    assert settings_of(changed) == settings_of(made(**settings))
    before = settings_of(first)
    back = [f"{key}={before[key]}" for word in words if (key := word.partition("=")[0]) != "round.every"]
    assert settings_of(revised(changed.sign(OWNER), *back)) == before


def test_a_rate_that_was_raised_for_sparse_goes_with_that_codec(made):
    first = made(codec="sparse", outer={"lr": 2.0}).sign(OWNER)
    assert revised(first, "round.quorum=3").outer.lr == 2.0
    assert revised(first, "codec.name=int4").outer == made().outer


def test_the_organisers_own_values_stay(made):
    first = made(outer={"lr": 0.4}, round={"max_lease": 99_999}).sign(OWNER)
    assert differences(settings_of(first), settings_of(revised(first, "round.quorum=3"))).keys() == {"round.quorum"}
    assert revised(first, "codec.name=sparse").outer.lr == 0.4
    assert revised(first, "inner.batch=2", "round.max_lease=777").round.max_lease == 777


def test_the_access_list_can_be_opened_and_closed(made):
    listed = revised(made().sign(OWNER), "access.admit=list", f"access.peers={OWNER.peer_id},{OTHER.peer_id}")
    assert listed.admits(OTHER.peer_id)
    assert revised(listed.sign(OWNER), "access.admit=open").access.peers == ()


@pytest.mark.parametrize(
    ("words", "flags", "message"),
    [
        (["round.fragments=2"], {}, "round.fragments cannot change"),
        (["model.context=32"], {}, "model.context cannot change"),
        (["access.admit=ticket"], {}, "cannot change"),
        (["inner.lr=fast"], {}, "expected a number"),
        (["inner.rl=0.1"], {}, "not a field"),
        (["round.max_lease=60"], {}, "max_lease"),
        ([], {"data": ["private"]}, '"private" cannot change'),
        ([], {"data": ["/no/such/folder"]}, "/no/such/folder"),
        ([], {"peers": ["/ip4/127.0.0.1/tcp/1"]}, "peer's id"),
    ],
)
def test_bad_changes_are_refused(made, words, flags, message):
    with pytest.raises(AtollError, match=message):
        revised(made().sign(OWNER), *words, **flags)


def test_the_wrong_key_is_refused(made):
    with pytest.raises(UsageError, match="only its organiser"):
        check_owner(made().sign(OWNER), OTHER, Path("other.key"))


def test_new_data_is_pinned_and_read_from_its_start_and_old_data_continues(made, tmp_path):
    def after(phase, step, data):
        settings = revised(phase.manifest, data=[data])
        transition = Proposal(phase, "set", "running", [base(phase.id, step)], step, settings).transition(0)
        return phase.followed_by(transition, bytes([step]) * 32)

    first, anneal = Phase.first_of(made().sign(OWNER)), folder(tmp_path / "anneal", "verse")
    second = after(first, 10, anneal)
    assert second.manifest.data == new_manifest(data=anneal, digest=False).data
    assert second.manifest.start.cursor == 0
    assert "new data" in phase_row(second).summary
    assert str(tmp_path) not in phase_row(second).summary
    third = after(second, 20, first.manifest.data["path"])
    assert third.manifest.start.cursor == 64_000 // first.manifest.model["context"]


def outdated_steering(manifest, tmp_path, monkeypatch, protocol=7, **data):
    """Return the steering of a run that an earlier protocol has trained for 10 outer steps."""
    monkeypatch.setattr("atoll.organiser.steering.upgrade.fetch_data_list", AsyncMock())
    monkeypatch.setattr("atoll.organiser.steering.proposer.check_sharing", AsyncMock(return_value=[]))
    first = manifest.replace(protocol=protocol, access={"steerable": True}, data=data).sign(OWNER)
    log = PhaseLog(first, OWNER)
    client = Mock(transport=Mock(wall=lambda: 0.0))
    steering = live_run.Steering(client, Mock(peer_ids=[]), OWNER, log, tmp_path, 1.0)
    steering.look = AsyncMock(return_value=log.newest)
    steering.bases = AsyncMock(return_value=([base(first.run_id, 10)], 10))
    monkeypatch.setattr("atoll.organiser.steering.run_view.await_archive", AsyncMock())
    return steering


@pytest.mark.parametrize(("data", "cursor", "words"), [({"sampling": 3}, 510, "none repeats"), ({}, 0, "begin again")])
def test_an_upgrade_keeps_the_cursor_only_with_the_same_samples(made, tmp_path, monkeypatch, data, cursor, words):
    proposal = asyncio.run(outdated_steering(made(), tmp_path, monkeypatch, **data).upgrade())
    assert proposal.transition(0).bases[0].cursor == cursor
    assert proposal.to_json()["same_samples"] == bool(cursor)
    assert words in proposal.describe()[-1]
    assert not proposal.has_new_data


def test_an_outdated_run_is_extended_on_new_data_without_its_old_files(tmp_path, monkeypatch):
    old = folder(tmp_path / "old", "line")
    steering = outdated_steering(new_manifest(data=old, digest=False), tmp_path, monkeypatch)
    shutil.rmtree(old)
    proposal = asyncio.run(steering.extend(Change.read(data=[folder(tmp_path / "new", "verse")]), rounds=5))
    assert (proposal.has_new_data, proposal.settings.is_outdated) == (True, False)
    assert proposal.transition(0).bases[0].cursor == 0


def outdated_sums(tmp_path, monkeypatch, rounds):
    """Return the steering of a run whose 400 examples have no digest, and of which 10 rounds have trained half."""
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    write_rows(tmp_path / "sums.jsonl", ({"prompt": f"{n}+{n}=", "completion": str(2 * n)} for n in range(400)))
    data = {"source": "files", "path": str(tmp_path / "sums.jsonl"), "packing": "single", "hold_out": False}
    rules = {"by": "tokens", "every": 6400}
    tables = {"name": "sums", "model": {"context": 320}, "data": data, "round": rules, "budget": {"rounds": rounds}}
    pin = pinning.pin_survey
    with monkeypatch.context() as earlier:
        earlier.setattr(
            pinning,
            "pin_survey",
            lambda s, config: pin(dataclasses.replace(s, index=s.index.without_samples()), config),
        )
        first = Manifest.from_dict(complete(tables, digest=False))
    steering = outdated_steering(first, tmp_path, monkeypatch, protocol=14)
    steering.bases.return_value = [replace(base(steering.phase.id, 10), cursor=200)], 10
    return steering


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("is_named_again", [False, True])
@pytest.mark.parametrize(("rounds", "needed"), [(20, 30), (14, 14), (40, 40)])
def test_unconfirmed_samples_get_a_whole_fresh_epoch(tmp_path, monkeypatch, rounds, needed, is_named_again):
    if is_named_again:
        steering = outdated_sums(tmp_path, monkeypatch, rounds - 1)
        moved = (tmp_path / "sums.jsonl").rename(tmp_path / "moved.jsonl")
        proposal = asyncio.run(steering.extend(Change.read(data=[str(moved)]), rounds=1))
    else:
        proposal = asyncio.run(outdated_sums(tmp_path, monkeypatch, rounds).upgrade())
    assert (proposal.transition(0).bases[0].cursor, proposal.scheduled().budget.rounds) == (400, needed)
    preview = " ".join(proposal.describe())
    assert "may be read differently" in preview
    assert ("the budget grows by 10 rounds" in preview) == (needed > rounds)


def test_a_new_pin_does_not_restart_the_schedule_of_a_finished_run(tmp_path, monkeypatch):
    proposal = asyncio.run(outdated_sums(tmp_path, monkeypatch, 10).extend(Change(), rounds=2))
    assert proposal.has_new_data
    assert proposal.scheduled().inner["schedule_done"] == pytest.approx(10 / 12)


@pytest.mark.parametrize(("sampling", "cursor"), [(3, 510), (2, 608)])  # An epoch has 608 units.
def test_a_moved_copy_of_the_data_keeps_the_cursor_of_an_outdated_run(tmp_path, monkeypatch, sampling, cursor):
    old = tmp_path / "old"
    old.mkdir()
    (old / "rows.jsonl").write_text("".join(f'{{"text": "row {number} of the reef"}}\n' for number in range(2000)))
    first = Manifest.from_dict(complete({"name": "reef", "data": {"source": "files", "path": str(old)}}, digest=False))
    steering = outdated_steering(first, tmp_path, monkeypatch, examples=True, reader=4, sampling=sampling)
    moved = shutil.move(old, tmp_path / "moved")
    proposal = asyncio.run(steering.extend(Change.read(data=[str(moved)]), rounds=5))
    assert not proposal.has_new_data
    assert proposal.transition(0).bases[0].cursor == cursor
    assert proposal.to_json()["same_samples"] == (sampling == 3)


def test_robust_merging_brings_its_allowance(made):
    plain = made().replace(round={"robust": False, "allowance": 0})
    assert revise(plain, {"round.robust": True}).round.allowance == 1
    assert revise(plain, {"round.robust": True, "round.allowance": 3}).round.allowance == 3


def test_one_peer_can_neither_invent_the_newest_state_nor_hold_it_back():
    honest = [base(b"c" * 32, step) for step in (4, 5, 6)]
    false = [replace(honest[2], digest=b"x" * 32), base(b"c" * 32, 90)]
    answers = {"a": honest, "b": honest, "c": honest, "slow": honest[:1], "liar": false}
    assert agreed(answers, []) == {one.head.outer_step: one for one in honest}
    assert max(agreed({"archive": honest, "a": honest[:1], "b": honest[:1]}, ["archive"])) == 6
    assert agreed({"archive": honest, "a": honest, "x": false, "y": false}, ["archive"]) == agreed(answers, [])
    assert describe_ranges([(7, 9), (0, 0), (5, 6), (8, 8)]) == "0, 5 to 9"


def test_a_run_with_stages_keeps_its_micro_batch_within_the_batch(made):
    first = made(batch=8, stages={"count": 2, "micro_batch": 4}).sign(OWNER)
    assert revised(first, "inner.batch=4").stages == first.stages
    with pytest.raises(AtollError, match="micro_batch = 4 exceeds"):
        revised(first, "inner.batch=2")


def test_a_run_with_its_own_training_loop_can_be_extended(tmp_path):
    from tests.support.api_models import Net

    first = atoll.create_run(Net(), tmp_path / "run.toml", key=tmp_path / "key")
    settings = revised(first, "budget.rounds=90", "outer.lr=0.5")
    proposal = Proposal(Phase.first_of(first), "extend", "running", [base(first.run_id, 60)], 60, settings)
    proposal.check(0)
    assert (proposal.changes().keys(), proposal.learning_rate()) == ({"budget.rounds", "outer.lr"}, None)
    assert revised(first, "round.inner_steps=500").round.max_lease == 10 * first.round.max_lease
    with pytest.raises(UsageError, match="no data to change"):
        revised(first, data=["stdlib"])


def test_the_current_data_is_handed_over_again_without_a_new_phase(made, monkeypatch, tmp_path):
    log = PhaseLog(made().sign(OWNER), OWNER)
    monkeypatch.setattr(live_run, "check_sharing", AsyncMock(return_value=[]))
    monkeypatch.setattr("atoll.organiser.steering.delivery.hand_over", hand_over := AsyncMock())
    monkeypatch.setattr("atoll.organiser.steering.proposer.fetch_data_list", AsyncMock(side_effect=NetworkError("no")))
    monkeypatch.setattr(live_run.Steering, "look", AsyncMock(return_value=log.newest))
    run = live_run.Steering(Mock(), Mock(peer_ids=["seed"]), OWNER, log, tmp_path, 1.0)
    run.bases = AsyncMock(side_effect=NetworkError("nobody knows the newest state"))
    proposal = asyncio.run(run.set(Change.read(data=[log.first.data["path"]])))
    assert asyncio.run(run.carry_out(proposal, 0.0, print)) == {"signed": False}
    assert (hand_over.call_args.args[2].data, log.newest.number) == (log.first.data, 0)


@pytest.mark.parametrize(
    ("word", "every", "steps", "quorum", "group", "rounds"),
    [
        ("round.inner_steps=20", 2.0, 20, 2, 8, 70),
        ("inner.batch=2", 0.5, 10, 2, 8, 160),
        ("round.nodes=0", 1.0, 10, 3, 8, 100),
        ("round.nodes=12", 3.0, 10, 4, 18, 60),
        ("round.every=10240", 0.5, 5, 2, 8, 160),
    ],
)
def test_a_new_round_length_keeps_the_remaining_tokens(made, word, every, steps, quorum, group, rounds):
    current = made(inner_steps=10, batch=4, round={"nodes": 4}, tokens=100 * 20480)
    assert (current.round.every, current.budget.rounds) == (20480, 100)
    new = with_same_budget(current, revised(current, word), 40)
    rules = new.round
    assert (rules.every, rules.inner_steps, rules.quorum, rules.max_group) == (every * 20480, steps, quorum, group)
    assert new.budget.rounds == rounds
    assert with_same_budget(current, revised(current, word, "budget.rounds=107"), 40).budget.rounds == rounds + 7
