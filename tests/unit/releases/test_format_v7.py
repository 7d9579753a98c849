"""The current code opens the files of protocol 7 that version 0.6.0 wrote (tests/fixtures/v7)."""

import contextlib
import json
import shutil
import signal
import sys
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
from safetensors.numpy import load_file

from atoll.bootstrap.hosting.folder import HostFolder
from atoll.bootstrap.hosting.notifying import checked_urls, stored_values
from atoll.bootstrap.monitor.alerts.tracker import Alerts
from atoll.bootstrap.monitor.history import History
from atoll.bootstrap.observer.publisher import PublishOptions, resumed
from atoll.bootstrap.peer.archive import read_delegation
from atoll.node.hub.repository import claim_repository, newest_upload
from atoll.node.reporting.events import read_events
from atoll.protocol.archive.reader import Reader, ReadOnlyDisk, key_of
from atoll.protocol.rules.allotments import allot
from atoll.protocol.rules.counting.lease_accounts import LeaseAccounts
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.results.answers import read_answers, read_prompts
from atoll.protocol.watch.credits import read_credits

from ...real.harness import START
from ...releases.driver import free_address
from ...releases.json_fields import is_part
from ...releases.runs import runs_in
from ...releases.stored import VERIFIER, cache_model_files, hash_tensors, read_json, read_phases
from ...support.mock_hub_uploads import logged_in

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v7"
EXPECTED = json.loads((FIXTURES / "expected.json").read_text())
FOLDERS = ["host", "node", "loop/state"]
MANIFESTS = ["host/run.toml", "loop/run.toml", *(f"{folder}/manifest.toml" for folder in FOLDERS)]
OBSERVER = Path("host/observer")


@pytest.fixture(autouse=True)
def _work_on_a_copy(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v7"))
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def manifest():
    return Manifest.load("host/run.toml")


@pytest.fixture
def packed(manifest):
    """Return the bodies of the commits in the pack of the first phase, from the first to the last."""
    shutil.rmtree("host/history/log")  # It has the same commits, with their averages.
    reader = Reader([ReadOnlyDisk(Path("host/history"))], manifest.run_id)
    return [reader.get(key).commit().body for key in sorted(map(key_of, reader.packed(0)))]


@pytest.mark.parametrize("file", MANIFESTS)
def test_a_manifest_keeps_its_run_id_and_signature(file):
    manifest = Manifest.load(file)
    manifest.check_signature()
    assert [manifest.protocol, manifest.run_id.hex()] == EXPECTED["manifests"][file]
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id


def test_the_runs_have_the_features_of_protocol_7(manifest):
    assert (manifest.protocol, manifest.round.reclaim, manifest.data["reader"]) == (7, True, 4)
    assert Manifest.load("loop/run.toml").state.exact == 73


def test_the_pack_holds_every_commit_of_the_first_phase(packed):
    assert [body.outer_step for body in packed] == EXPECTED["outer_steps"]


def test_the_lease_accounts_give_the_same_leases(manifest, packed):
    assert any(account.held for body in packed for account in body.cursor.after.accounts)
    for parent, body in pairwise(packed):
        before = parent.cursor.after
        accounts = LeaseAccounts(before.accounts, body, manifest)
        assert allot(body.roster, before, manifest, accounts) == (body.leases, body.cursor)


def test_the_archive_exports_a_packed_step(atoll):
    step = EXPECTED["outer_steps"][4]
    assert atoll("export", "host", "--step", str(step), "-o", "model")["digest"] == EXPECTED["digests"][str(step)]


@pytest.mark.parametrize("folder", ["host", "node"])
def test_the_changes_of_the_server_give_the_same_phases(folder):
    _, *tuned = read_phases(folder)
    assert {phase.is_tuned for phase in tuned} == {True}
    found = [[phase.id.hex(), phase.manifest.run_id.hex(), phase.changes_left] for phase in tuned]
    assert found == EXPECTED["phases"][folder]


def test_the_permission_to_tune_holds_for_its_server_until_it_expires(manifest):
    newest = read_phases("host")[-1]
    server = next(read_events(Path("host/events.jsonl")))["peer"]
    expires = manifest.tuning.expires
    assert not newest.tuning_refusal(server, expires - 1)
    assert newest.tuning_refusal(server, expires + 1)
    assert newest.tuning_refusal(VERIFIER.peer_id, expires - 1)


@pytest.mark.slow
def test_a_host_keeps_its_date_options_and_receivers():
    folder = HostFolder(Path("host").resolve())
    settings = folder.load()
    assert settings.since < settings.until
    assert is_part(read_json("host/host.json"), msgspec.to_builtins(settings))
    assert checked_urls(stored_values(folder)) == [Path("host/notify").read_text().strip()]


def test_the_organiser_is_not_told_the_same_news_again():
    told = read_json("host/alerts.json")["news"]
    assert told
    assert Alerts(Path("host")).take_news([*told, "other"]) == ["other"]


def test_the_prompts_and_their_answers_are_read():
    assert [prompt.content for prompt in read_prompts(OBSERVER)] == ["7 is", "12 is"]
    assert is_part(read_json(OBSERVER / "answers.json"), msgspec.to_builtins(read_answers(Path("host"))))


def test_the_uploads_continue_after_the_last_one():
    stored = read_json(OBSERVER / "published.json")
    state = resumed(OBSERVER, PublishOptions("reef/released", stored["every"], keep=8))
    assert state.url == stored["url"]
    assert state.outer_step == stored["outer_step"] > 0


def test_the_repository_is_recognised_as_that_of_the_run(manifest, monkeypatch, tmp_path):
    name = "reef/released"
    files = {file.name: file.read_bytes() for file in Path("repository").iterdir()}
    with logged_in(monkeypatch, tmp_path) as hub:
        hub.tags[name]["step-2"] = hub.commit(name, files, "Outer step 2 of run 603675314966")
        assert claim_repository(name, manifest.run_id.hex(), is_private=False) == name
        assert newest_upload(name, manifest.run_id.hex()).outer_step == 2


@pytest.mark.parametrize("folder", FOLDERS)
def test_credits_keep_their_tokens_and_names(folder):
    found = {peer: list(credit) for peer, credit in read_credits(Path(folder)).contributors().items()}
    assert found == EXPECTED["credits"][folder]


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["host", "node"])
def test_a_folder_verifies_with_the_same_result(atoll, folder):
    assert is_part(EXPECTED["verify"][folder], atoll("verify", folder))


@pytest.mark.parametrize("folder", ["host", "node"])
def test_a_folder_exports_the_same_model(atoll, folder):
    exported = atoll("export", folder, "-o", "model")
    assert is_part(EXPECTED["exports"][folder], exported | {"tensors": hash_tensors("model/model.safetensors")})


def test_the_state_of_a_loop_replays_and_exports_the_tensors_with_which_it_ended(atoll):
    cache_model_files("loop/run.toml")
    assert is_part(EXPECTED["verify"]["loop/state"], atoll("verify", "loop/state"))
    atoll("export", "loop/state", "-o", "model")
    exported = load_file("model/model.safetensors")
    last = load_file("loop/last.safetensors")
    assert exported.keys() == last.keys()
    for name in last.keys() - {"1.num_batches_tracked"}:  # Each loop counts its own batches.
        np.testing.assert_array_equal(exported[name], last[name], err_msg=name)


@pytest.mark.parametrize("folder", FOLDERS)
def test_every_event_is_read_and_status_summarises_them(atoll, folder):
    events = [json.loads(line) for line in Path(folder, "events.jsonl").read_text().splitlines()]
    assert list(read_events(Path(folder, "events.jsonl"))) == events
    assert atoll("status", "--state", folder)["exit"] == [event for event in events if event["event"] == "exit"][-1]


def test_the_delegation_and_the_history_of_a_host_are_read(manifest):
    server = SimpleNamespace(peer_id=next(read_events(Path("host/events.jsonl")))["peer"], verify=VERIFIER.verify)
    assert read_delegation(Path("host/delegation"), manifest, server).delegation.delegate == server.peer_id
    with contextlib.closing(History.open(Path("host"), manifest.run_id.hex(), pytest.fail)) as history:
        assert is_part(EXPECTED["history"], json.loads(json.dumps(history.commits(99))))


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")
def test_a_host_resumes_its_run_under_a_new_identity(manifest):
    Path("host/peers").unlink()  # Other programs may listen on those ports by now.
    Path("host/notify").unlink()
    with runs_in(Path.cwd()) as runs:
        listen = free_address()
        server = ("--state", "host", "--public-name", listen, "--listen", listen)
        host = runs.start("host", "host", *server, "--no-observer", "--publish", "off", "--json")
        served = json.loads(host.wait("its address", lambda: host.out.read_text()))
        assert served["run_id"] == manifest.run_id.hex()
        assert host.wait_for("digest")["digest"] == EXPECTED["last_digest"]
        host.signal(signal.SIGTERM)
        assert host.ended(START) == 0
