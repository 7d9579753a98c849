"""``--publish``, against a local imitation of the Hub. The export runs in this process, which saves starting torch."""

import asyncio
import contextlib
import hashlib
import json
import socket
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from huggingface_hub import constants

from atoll.__main__ import run
from atoll.bootstrap.hosting import publishing
from atoll.bootstrap.hosting.options import ServerOptions
from atoll.bootstrap.monitor.publication import read_publication
from atoll.bootstrap.observer import observer as observing
from atoll.bootstrap.observer import publisher
from atoll.bootstrap.observer.publisher import Publisher, PublishOptions
from atoll.node.models.export import save
from atoll.node.runtime.contributors import whole_checkpoint
from atoll.protocol.base.child_process import ChildFailed
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.base.units import human_bytes
from atoll.protocol.rules.phases import base_at
from atoll.protocol.wire.messages import NO_DIGEST, Head
from tests.support.manifests import new_manifest
from tests.support.mock_hub_uploads import EXPIRED, FULL, TOKEN, logged_in

from ...node.runtime.fake_peers import opening_peer
from .observers import MODEL, ObserverSession

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Use .content=")]
NAME, HOUR = "reef/tide", 3600.0


@pytest.fixture
def hub(monkeypatch, tmp_path):
    async def call(self, name, words, timeout):
        with (
            (self._folder / f"{name}.out").open("w") as out,
            (self._folder / f"{name}.err").open("w") as err,
            contextlib.redirect_stdout(out),
            contextlib.redirect_stderr(err),
        ):
            if await asyncio.to_thread(run, words[words.index("export") :]):  # It needs an event loop of its own.
                raise ChildFailed("the export has failed")

    monkeypatch.setattr(Publisher, "_call", call)
    with logged_in(monkeypatch, tmp_path) as server:
        server.private.add(NAME)  # Also where a test makes that repository itself.
        yield server


@pytest.fixture
def observer(small_corpus, tmp_path, monkeypatch):
    def follow(steps, *, keep=2, is_private=True, license=None):
        """Start an observer, and show it outer steps that are half an hour apart."""

        async def main():
            job = Publisher(session, PublishOptions(NAME, HOUR, keep, is_private, license))
            for step in steps:
                clock[0] += HOUR / 2
                if job.is_due(step):
                    job.offer(session.model(step))
                    await job._running
            await job.finish()

        asyncio.run(main())

    clock = [1e9]
    monkeypatch.setattr(publisher, "time", type("Clock", (), {"time": lambda: clock[0]}))
    manifest = new_manifest(data=small_corpus, model=MODEL, batch=4, rounds=9)
    session = ObserverSession(manifest, tmp_path)
    session.follow = follow
    return session


def weights(files):
    return hashlib.sha256(files["model.safetensors"]).hexdigest()


def test_uploads_are_regular_tagged_and_bounded_and_a_restart_repeats_none(hub, observer, tmp_path):
    hub.private.clear()
    observer.follow(range(5))
    assert list(hub.tags[NAME]) == ["step-1", "step-3"]
    hub.tags[NAME]["mine"] = hub.tags[NAME]["step-1"]
    observer.follow(range(5, 10))
    observer.follow([9])
    assert [event[0] for event in observer.events] == [1, 3, 5, 7, 9]
    assert sorted(hub.tags[NAME]) == ["mine", "step-7", "step-9"]
    assert set(hub.stored[NAME]) == set(map(weights, hub.tags[NAME].values()))
    assert len(hub.stored[NAME]) == 3
    assert json.loads(hub.tags[NAME]["step-9"]["atoll.json"])["outer_step"] == 9
    assert (read_publication(tmp_path).url, hub.private) == (f"{hub.endpoint}/{NAME}", {NAME})
    assert {path.name for path in (tmp_path / "publish").iterdir()} == {"export.out", "export.err"}


def test_the_step_at_which_a_run_stops_is_due_within_the_interval_but_only_once(hub, observer):
    observer.follow(range(4))
    job = Publisher(observer, PublishOptions(NAME, HOUR, 2, True, None))
    assert [job.is_due(4), job.is_due(4, is_last=True), job.is_due(3, is_last=True)] == [False, True, False]


def warnings_of(observer):
    return [event for event in observer.events if isinstance(event, str)]


def test_uploads_to_a_public_repository_go_on_only_on_request(hub, observer, tmp_path):
    hub.private.clear()
    observer.follow([1], is_private=False)
    with pytest.raises(NetworkError, match="is public; add --publish-public"):
        observer.follow([2])  # It says so before the next upload would be due.
    assert (list(hub.tags[NAME]), hub.private) == (["step-1"], set())
    observer.follow([3], is_private=False)
    assert (list(hub.tags[NAME]), read_publication(tmp_path).error) == (["step-1", "step-3"], "")


def test_the_owners_history_tags_weights_and_texts_survive(hub, observer):
    hub.commit(NAME, {"model.safetensors": b"old"})
    hub.commit(NAME, {"model.safetensors": b"of another run"}, "Outer step 1200 of run 0123456789ab")
    tagged = hub.commit(NAME, {"model.safetensors": b"tagged"})
    tags = dict.fromkeys(["step-1200", "step-5", "rewind-4"], tagged)
    hub.tags[NAME].update(tags)
    texts = {"README.md": b"my card", "LICENSE": b"my terms"}
    hub.commit(NAME, texts)
    observer.follow([1], keep=1, license="apache-2.0")
    added = {"model-best.safetensors": b"best", "models/v1/model.safetensors": b"v1", "config.json": b"edited"}
    hub.commit(NAME, hub.models[NAME] | added | {"model-gone.safetensors": b"gone"})
    observer.follow([2, 3], keep=1, license="apache-2.0")
    del hub.models[NAME]["model-gone.safetensors"]
    observer.follow([4, 5], keep=1, license="apache-2.0")
    files = hub.models[NAME]
    assert (texts | added).items() <= files.items()
    assert {"atoll-README.md", "atoll-LICENSE"} <= files.keys()
    assert hub.tags[NAME] == tags | {f"step-5-{observer.manifest.run_id.hex()[:12]}": files}
    stored = {hub.blobs[digest] for digest in hub.stored[NAME]}
    assert stored == {b"old", b"of another run", b"tagged", b"best", b"v1", b"gone", files["model.safetensors"]}
    assert "kept the owner's LICENSE, README.md, config.json" in warnings_of(observer)[-1]


def test_the_uploads_of_0_6_0_are_continued_and_pruned(hub, observer):
    for step in (1, 2, 3):
        files = dict.fromkeys(["model.safetensors", "README.md", "config.json", "atoll.json"], b"%d" % step)
        title = f"Outer step {step} of run {observer.manifest.run_id.hex()[:12]}"
        if step == 3:
            hub.commit(NAME, hub.models[NAME] | {"README.md": files["README.md"]}, title)
            title += " (part 2)"
        hub.tags[NAME][f"step-{step}"] = hub.commit(NAME, files, title)
    observer.follow([4])
    assert (list(hub.tags[NAME]), len(hub.stored[NAME])) == (["step-3", "step-4"], 2)
    assert b"3" not in hub.models[NAME].values()


def test_a_full_quota_costs_the_oldest_uploads_but_never_the_newest(hub, observer):
    observer.follow(range(6), keep=8)
    hub.quota = hub.used()
    observer.follow([6, 7], keep=8)
    assert list(hub.tags[NAME]) == ["step-3", "step-5", "step-7"]
    assert FULL in warnings_of(observer)[0]
    hub.quota //= 3
    with pytest.raises(NetworkError, match=FULL):
        observer.follow([9], keep=8)
    assert (list(hub.tags[NAME]), list(hub.stored[NAME])) == (["step-7"], [weights(hub.models[NAME])])


def test_a_failed_pruning_is_no_failed_upload_and_is_made_up_for(hub, observer, tmp_path):
    hub.may_delete = False
    observer.follow(range(4), keep=1)
    assert (read_publication(tmp_path).outer_step, len(hub.stored[NAME])) == (3, 2)
    assert "could not delete older uploads" in warnings_of(observer)[0]
    hub.may_delete = True
    hub.quota = hub.used()
    observer.follow([9], keep=1)
    assert list(hub.stored[NAME]) == [weights(hub.tags[NAME]["step-9"])]


def test_a_running_publisher_picks_up_a_renewed_token(hub, observer, tmp_path, monkeypatch):
    def steps():
        (tmp_path / "token").write_text(TOKEN)
        yield 1
        hub.renew("hf_renewed")
        yield from (2, 3)
        (tmp_path / "token").write_text("hf_renewed")
        yield 4

    monkeypatch.delenv("HF_TOKEN")
    observer.follow(steps())
    assert (list(hub.tags[NAME]), EXPIRED in warnings_of(observer)[0]) == (["step-1", "step-4"], True)


def test_an_export_that_the_owner_has_pushed_is_not_pruned(hub, observer, tmp_path):
    found = asyncio.run(whole_checkpoint(observer, observer.phase, observer.model(1), []))
    save(tmp_path / "mine", found.params, found.metadata, 1, found.provenance)
    assert run(["export", str(tmp_path / "mine"), "--push-to-hub", NAME]) == 0
    pushed = weights(hub.models[NAME])
    observer.follow([2, 9], keep=1)
    assert list(hub.stored[NAME]) == [pushed, weights(hub.models[NAME])]


def test_a_server_states_the_size_of_the_kept_uploads_and_one_more(hub, observer, capsys):
    publishing.claim(ServerOptions(publish=NAME, publish_keep=2), observer.manifest)
    assert f"{human_bytes(3 * observer.model(1).params.nbytes)} on the Hub" in capsys.readouterr().err


@pytest.mark.parametrize(("step", "is_stopped"), [(9, False), (3, False), (3, True)])
def test_an_upload_has_the_loss_of_its_own_step(hub, observer, monkeypatch, step, is_stopped):
    async def run(follower, name):
        await follower._on_model(observer.model(step))

    async def run_node_loop(session, participant):
        if is_stopped:
            await participant.on_idle(SimpleNamespace(state="stopped", outer_step=step, needs_upgrade=False))
        else:
            await observing.score_phase(session, options, evaluator, [job])

    evaluator = SimpleNamespace(loss=lambda _: 1.25, drift=lambda _: 0.75)
    replaced = {
        "run_node_loop": run_node_loop,
        "base_model": AsyncMock(return_value=observer.model(step)),
        "open_data": lambda *_: contextlib.nullcontext(),
        "divergence_detector": AsyncMock(return_value=Mock()),
        "fetch_model_files": AsyncMock(),
        "Rest": Mock(),
        "_answering": Mock(),
    }
    for name, value in replaced.items():
        monkeypatch.setattr(observing, name, value)
    monkeypatch.setattr(observing._Observer, "_start_evaluator", AsyncMock(return_value=evaluator))
    monkeypatch.setattr(observing.ModelFollower, "open_peers", opening_peer(run))
    on_server = {"loss/validation": [(0, 5.0), (2, 4.0)]}
    monkeypatch.setattr("atoll.node.runtime.contributors.ask_results", AsyncMock(return_value=on_server))
    observer.chains = [None]
    options = SimpleNamespace(address="", timeout=1.0, every=100, data_cache=None, name="", device="cpu", threads=1)
    job = Publisher(observer, PublishOptions(NAME, HOUR, 1))
    asyncio.run(observing.observe(observer, options, job))
    assert f"5 (outer step 0) | 1.25 (outer step {step})" in hub.models[NAME]["README.md"].decode()
    assert f"0.75 (outer step {step})" in hub.models[NAME]["README.md"].decode()


def test_the_upload_has_the_organisers_licence(hub, observer):
    observer.follow([9], license="apache-2.0")
    assert b"license: apache-2.0" in hub.tags[NAME]["step-9"]["README.md"].replace(b'"', b"")


def test_a_rewind_is_uploaded_at_once_and_takes_the_abandoned_tags_away(hub, observer):
    observer.follow(range(4), keep=8)
    base = base_at(observer.manifest, Head(bytes([2]) * 32, 2, 2, 2, 2), NO_DIGEST, 0, 0)
    observer.phase = observer.phase.followed_by(observer.phase.next_transition("rewind", [base], now=1), b"1" * 32)
    observer.follow([2], keep=8)
    assert list(hub.tags[NAME]) == ["step-1", "step-2", "rewind-1"]


def test_a_server_that_is_restored_from_a_backup_replaces_no_newer_upload(hub, observer, tmp_path):
    observer.follow(range(6))
    (tmp_path / "published.json").unlink()
    with pytest.raises(NetworkError, match="holds outer step 5"):
        observer.follow([1])
    assert (list(hub.tags[NAME]), len(hub.stored[NAME])) == (["step-3", "step-5"], 2)
    observer.follow([6])
    assert list(hub.tags[NAME]) == ["step-5", "step-6"]


def test_a_silent_mirror_is_a_failure_that_does_not_show_its_password(hub, observer, monkeypatch):
    monkeypatch.setattr("atoll.node.hub.session.TIMEOUT", 0.2)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setattr(constants, "ENDPOINT", f"http://ada:hunter2@127.0.0.1:{silent.getsockname()[1]}")
        with pytest.raises(NetworkError, match="timed out") as caught:
            observer.follow([9])
    assert "hunter2" not in f"{caught.value}{observer.events}"


def test_a_failed_last_upload_fails_the_observer_whose_next_start_makes_it(hub, observer, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("HF_TOKEN", "hf_expired")
        with pytest.raises(NetworkError, match="the last model was not uploaded: this account may not write"):
            observer.follow([9])
    assert "may not write" in read_publication(tmp_path).error
    observer.follow([9])
    assert (list(hub.tags[NAME]), read_publication(tmp_path).error) == (["step-9"], "")


@pytest.mark.parametrize("record", [{}, {"atoll.json": b'{"run": "another"}'}, {"atoll.json": b"[]"}])
def test_another_model_is_never_replaced(hub, observer, record):
    files = {"model.safetensors": b"mine"} | record
    hub.models[NAME] = dict(files)
    with pytest.raises(NetworkError, match="holds another model"):
        observer.follow([9])
    assert hub.models[NAME] == files
