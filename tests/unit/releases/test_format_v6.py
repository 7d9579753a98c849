"""The current code opens the files of protocol 6 that version 0.5.0 wrote (tests/fixtures/v6)."""

import contextlib
import json
import shutil
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load_file

from atoll.bootstrap.monitor.history import History
from atoll.bootstrap.peer.archive import read_delegation
from atoll.node.reporting.events import read_events
from atoll.protocol.archive.history import BUDGET, ArchiveStore
from atoll.protocol.archive.restore_points import RestorePoints
from atoll.protocol.archive.restorer import Restorer, Tip, rebuild, stretches_of
from atoll.protocol.base.disk import FolderDisk
from atoll.protocol.phases.bases import bases_folder
from atoll.protocol.rules.allotments import allot, cursor_before
from atoll.protocol.rules.counting.budget import outer_step_after
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.checkpoints import blank_state
from atoll.protocol.storage.store import Store
from atoll.protocol.watch.credits import read_credits

from ...real.harness import START
from ...recomputed_averages import read_commit
from ...releases.driver import free_address
from ...releases.json_fields import is_part
from ...releases.runs import runs_in
from ...releases.stored import VERIFIER, cache_model_files, hash_tensors, read_phases

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v6"
EXPECTED = json.loads((FIXTURES / "expected.json").read_text())
FOLDERS = ["host", "node", "replanned", "loop/state"]
MANIFESTS = ["host/run.toml", "loop/run.toml", *(f"{folder}/manifest.toml" for folder in FOLDERS)]
BUFFERS = ["1.running_mean", "1.running_var"]
"""The averaged buffers of the loop's model."""


@pytest.fixture(autouse=True)
def _work_on_a_copy(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v6"))
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def manifest():
    return Manifest.load("host/run.toml")


@pytest.fixture
def bodies():
    """Return the bodies of the archive's commits, from the first to the last."""
    return [read_commit(path)[0].body for path in sorted(Path("host/history/log").iterdir())]


@pytest.fixture
def _loop_files():
    cache_model_files("loop/run.toml")


def setting(manifest, key):
    table, name = key.split(".")
    return manifest.model_dump()[table][name]


@pytest.mark.parametrize("file", MANIFESTS)
def test_a_manifest_keeps_its_run_id_and_signature(file):
    manifest = Manifest.load(file)
    manifest.check_signature()
    assert [manifest.protocol, manifest.run_id.hex()] == EXPECTED["manifests"][file]
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id


def test_the_hosted_run_has_the_features_of_protocol_6(manifest):
    assert (manifest.protocol, manifest.budget.by, manifest.data["reader"]) == (6, "tokens", 3)
    assert manifest.is_elastic


def test_the_commits_skip_the_same_outer_steps(manifest, bodies):
    skips = [body for body in bodies if body.outer_step > body.roster.base.outer_step + 1]
    assert len(skips) > 1
    assert [body.outer_step for body in bodies] == EXPECTED["outer_steps"]
    assert [outer_step_after(body.roster.base.outer_step, body, manifest) for body in bodies] == EXPECTED["outer_steps"]


def test_the_commits_have_allotments_that_give_the_same_leases(manifest, bodies):
    assert any(len(body.cursor.after.allotments) == 2 for body in bodies)
    for body in bodies:
        assert allot(body.roster, cursor_before(body), manifest) == (body.leases, body.cursor)


def test_the_archive_restores_every_outer_step_and_a_skipped_one_as_the_state_before_it(manifest):
    disks = FolderDisk(Path("host/store")), FolderDisk(Path("host/history"))
    with contextlib.closing(ArchiveStore(*disks, manifest, BUDGET, pytest.fail)) as store:
        restorer = Restorer(store.history, manifest)
        digest = bytes.fromhex(EXPECTED["exports"]["host"]["digest"])
        stretches = stretches_of([Tip(restorer, store.best(), digest, is_held=False)])
        for outer_step in range(manifest.budget.rounds + 1):
            points = RestorePoints.of([stretches], outer_step)
            committed = max(step for step in EXPECTED["outer_steps"] if step <= outer_step)
            state = rebuild(points.bases[0], {manifest.run_id: restorer})
            assert state.digest().hex() == EXPECTED["digests"][str(committed)]
        listed = {step for first, last in points.ranges for step in range(first, last + 1)}
        assert listed == {0, *EXPECTED["outer_steps"]}


def test_the_card_selects_the_same_files_and_columns(atoll):
    shown = atoll("data", "show", "quiz")
    assert is_part(EXPECTED["files"], shown["files"])
    assert {file["name"] for file in shown["skipped"]} == {"README.md", "__old/part-old.jsonl", "extra.jsonl"}


def test_the_change_of_run_tune_gives_the_same_phase_with_the_advised_settings():
    first, tuned = read_phases("replanned")
    assert tuned.id.hex() == EXPECTED["tuning"]["phase"]
    advised = EXPECTED["tuning"]["settings"]
    assert {key: setting(tuned.manifest, key) for key in advised} == advised
    assert {key: setting(first.manifest, key) for key in advised} != advised


def test_the_base_state_of_the_tuned_phase_has_its_digest():
    first, tuned = read_phases("replanned")
    layout = first.manifest.layout
    store = Store.open(Path("replanned", bases_folder(0)), first.manifest.run_id, layout, warn=pytest.fail)
    with contextlib.closing(store):
        digest = tuned.bases[0].digest
        state = store.checkpoints.read(store.checkpoints.get(digest), blank_state(layout, store.vectors))
        assert state.digest() == digest


def test_a_node_that_has_left_the_tuned_phase_keeps_its_residual_and_uncommitted_progress():
    manifest = read_phases("replanned")[1].manifest
    (folder,) = Path("replanned").glob("phase-1-*/store")
    store = Store.open(folder, manifest.run_id, manifest.layout, warn=pytest.fail, start=manifest.start)
    with contextlib.closing(store):
        head = store.best()
        assert head.outer_step == EXPECTED["exports"]["replanned"]["outer_step"]
        assert store.load_residual(head.id) is not None
        assert store.load_progress(head.id) is not None


@pytest.mark.parametrize("folder", FOLDERS)
def test_credits_keep_their_tokens_and_names(folder):
    found = {peer: list(credit) for peer, credit in read_credits(Path(folder)).contributors().items()}
    assert found == EXPECTED["credits"][folder]


@pytest.mark.parametrize("folder", ["host", "node", "replanned"])
def test_a_folder_verifies_with_the_same_result(atoll, folder):
    assert is_part(EXPECTED["verify"][folder], atoll("verify", folder))


@pytest.mark.parametrize("folder", ["host", "node", "replanned"])
def test_a_folder_exports_the_same_model(atoll, folder):
    exported = atoll("export", folder, "-o", "model")
    assert is_part(EXPECTED["exports"][folder], exported | {"tensors": hash_tensors("model/model.safetensors")})


@pytest.mark.usefixtures("_loop_files")
def test_the_state_of_a_loop_replays_and_exports_the_weights_and_buffers_with_which_it_ended(atoll):
    assert Manifest.load("loop/run.toml").state.buffers == 16
    assert is_part(EXPECTED["verify"]["loop/state"], atoll("verify", "loop/state"))
    atoll("export", "loop/state", "-o", "model")
    exported = load_file("model/model.safetensors")
    last = load_file("loop/last.safetensors")
    assert exported.keys() == last.keys()
    for name in last.keys() - {"1.num_batches_tracked"}:  # Each loop counts its own batches.
        np.testing.assert_array_equal(exported[name], last[name], err_msg=name)
    for name in BUFFERS:
        assert not np.isin(exported[name], [0, 1]).any(), f"{name} has its initial values"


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
    with runs_in(Path.cwd()) as runs:
        listen = free_address()
        host = runs.start("host", "host", "--state", "host", "--public-name", listen, "--listen", listen, "--json")
        served = json.loads(host.wait("its address", lambda: host.out.read_text()))
        assert served["run_id"] == manifest.run_id.hex()
        assert host.wait_for("digest")["digest"] == EXPECTED["exports"]["host"]["digest"]
        host.signal(signal.SIGTERM)
        assert host.ended(START) == 0
