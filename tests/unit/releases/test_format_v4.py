"""The current code opens the files of protocol 4 that version 0.3.0 wrote (tests/fixtures/v4)."""

import hashlib
import json
import shutil
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from safetensors.numpy import load_file

from atoll.bootstrap.monitor.history import History
from atoll.bootstrap.peer.archive import read_delegation
from atoll.node.reporting.events import read_events
from atoll.organiser.proof_checks import check_stored
from atoll.protocol.phases.bases import bases_folder
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.checkpoints import blank_state
from atoll.protocol.storage.store import Store
from atoll.protocol.watch.credits import read_credits
from atoll.protocol.wire.identity import Ed25519Signer

from ...real.harness import START
from ...releases.driver import free_address
from ...releases.json_fields import is_part
from ...releases.runs import runs_in

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v4"
EXPECTED = json.loads((FIXTURES / "expected.json").read_text())
FOLDERS = ["host", "host/observer", "box", "box/node-1"]
VERIFIER = Ed25519Signer.from_seed(bytes(32))


@pytest.fixture(autouse=True)
def _work_on_a_copy(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v4"))


@pytest.fixture
def manifest():
    return Manifest.load("host/run.toml")


@pytest.fixture
def log(manifest):
    return PhaseLog.read(Path("host"), manifest, VERIFIER)


@pytest.mark.parametrize("file", ["host/run.toml", *(f"{folder}/manifest.toml" for folder in FOLDERS)])
def test_a_manifest_keeps_its_run_id_and_signature(file):
    manifest = Manifest.load(file)
    manifest.check_signature()
    assert (manifest.protocol, manifest.run_id.hex()) == (4, EXPECTED["run_ids"][file.partition("/")[0]])
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id


def test_the_stages_keep_the_ids_of_their_chains():
    assert [chain.run_id.hex() for chain in Manifest.load("box/manifest.toml").chains] == EXPECTED["stage_ids"]


@pytest.mark.parametrize("folder", ["host", "host/observer"])
def test_the_records_give_the_same_phases_ban_and_announcement(manifest, folder):
    log = PhaseLog(manifest, VERIFIER)
    log.load(Path(folder, "phases/records").read_bytes(), pytest.fail)
    phases = [
        [phase.id.hex(), phase.state, phase.manifest.run_id.hex(), [base.digest.hex() for base in phase.bases]]
        for phase in log.phases
    ]
    assert phases == EXPECTED["phases"]
    assert [[each.text, each.min_version] for each in log.announcements] == EXPECTED["announcements"]
    assert (log.admits(EXPECTED["lie"]["peer"]), log.admits(EXPECTED["server"])) == (False, True)


def test_the_base_state_of_the_newest_phase_has_its_digest(manifest, log):
    store = Store.open(Path("host", bases_folder(0)), manifest.run_id, manifest.layout, warn=pytest.fail)
    try:
        digest = log.newest.bases[0].digest
        state = store.checkpoints.read(store.checkpoints.get(digest), blank_state(manifest.layout, store.vectors))
        assert state.digest() == digest
    finally:
        store.close()


def test_a_proof_still_shows_its_lie(log):
    checked = check_stored(Path("host"), log)
    assert checked.faults == []
    assert is_part([EXPECTED["lie"]], msgspec.to_builtins(checked.lies))


@pytest.mark.parametrize("folder", FOLDERS)
def test_credits_keep_their_tokens_and_names(folder):
    found = {peer: list(credit) for peer, credit in read_credits(Path(folder)).contributors().items()}
    assert found == EXPECTED["credits"][folder]


@pytest.mark.parametrize("folder", ["host", "host/observer"])
def test_the_phases_verify_with_the_same_result(atoll, folder):
    assert is_part(EXPECTED["verify"][folder], atoll("verify", folder))


@pytest.mark.parametrize(("stage", "folder"), [(0, "box"), (1, "box/node-1")])
def test_each_node_of_a_box_verifies_its_stage_with_the_same_result(atoll, stage, folder):
    assert is_part(EXPECTED["verify"][folder]["stages"][stage], atoll("verify", folder)["stages"][stage])


@pytest.mark.parametrize("folder", ["host", "box"])
def test_a_folder_exports_the_same_model(atoll, folder):
    exported, tensors = atoll("export", folder, "-o", "model"), load_file("model/model.safetensors")
    content = b"".join(name.encode() + tensors[name].tobytes() for name in sorted(tensors))
    assert is_part(EXPECTED["export"][folder], exported | {"tensors": hashlib.sha256(content).hexdigest()})


@pytest.mark.parametrize("folder", FOLDERS)
def test_every_event_is_read_and_status_summarises_them(atoll, folder):
    events = [json.loads(line) for line in Path(folder, "events.jsonl").read_text().splitlines()]
    assert list(read_events(Path(folder, "events.jsonl"))) == events
    assert atoll("status", "--state", folder)["exit"] == [event for event in events if event["event"] == "exit"][-1]


def test_the_delegation_and_the_history_of_a_host_are_read(manifest):
    server = SimpleNamespace(peer_id=EXPECTED["server"], verify=VERIFIER.verify)
    assert read_delegation(Path("host/delegation"), manifest, server).delegation.delegate == EXPECTED["server"]
    history = History.open(Path("host"), manifest.run_id.hex(), pytest.fail)
    try:
        rows = {"commits": history.commits(99), "validation": history.losses(True, 0, 99)}
        assert is_part(EXPECTED["history"], json.loads(json.dumps(rows)))
    finally:
        history.close()


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")
def test_a_host_resumes_its_run_under_a_new_identity():
    Path("host/peers").unlink()  # Other programs may listen on those ports by now.
    with runs_in(Path.cwd()) as runs:
        listen = free_address()
        server = ("--state", "host", "--public-name", listen, "--listen", listen, "--no-observer")
        host = runs.start("host", "host", *server, "--json")
        served = json.loads(host.wait("its address", lambda: host.out.read_text()))
        assert served["run_id"] == EXPECTED["run_ids"]["host"]
        assert served["install"] == "uv tool install --python 3.15 git+https://example.org/atoll"
        assert (
            served["install_tested"] == "uv tool install --python 3.15 'atoll[tested] @ git+https://example.org/atoll'"
        )
        assert host.wait_for("digest")["digest"] == EXPECTED["export"]["host"]["digest"]
        assert EXPECTED["lie"]["peer"] in json.dumps(runs.json("bans", "run", "bans", served["address"]))
        host.signal(signal.SIGTERM)
        assert host.ended(START) == 0
