"""The current code opens the files of protocol 5 that version 0.4.0 wrote (tests/fixtures/v5)."""

import hashlib
import json
import shutil
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import load_file

from atoll.bootstrap.monitor.history import History
from atoll.bootstrap.peer.archive import read_delegation
from atoll.node.reporting.events import read_events
from atoll.node.runtime import owner_limits
from atoll.node.runtime.rest import Rest
from atoll.protocol.membership.ticket_book import TicketBook
from atoll.protocol.membership.ticket_file import TicketFile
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
from ...releases.stored import cache_model_files

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v5"
EXPECTED = json.loads((FIXTURES / "expected.json").read_text())
HOSTED = ["host", "helper", "node"]
FOLDERS = [*HOSTED, "tuned/node"]
VERIFIER = Ed25519Signer.from_seed(bytes(32))
MARKERS = slice(290, 293)
"""The token ids that the chat template of the run ``tuned`` adds to its base model."""


@pytest.fixture(autouse=True)
def _work_on_a_copy(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v5"))
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def manifest():
    return Manifest.load("host/run.toml")


@pytest.fixture
def log(manifest):
    return PhaseLog.read(Path("host"), manifest, VERIFIER)


@pytest.mark.parametrize("file", ["host/run.toml", "tuned/run.toml", *(f"{each}/manifest.toml" for each in FOLDERS)])
def test_a_manifest_keeps_its_run_id_and_signature(file):
    manifest = Manifest.load(file)
    manifest.check_signature()
    name = "tuned" if file.startswith("tuned/") else "host"
    assert (manifest.protocol, manifest.run_id.hex()) == (5, EXPECTED["run_ids"][name])
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id


@pytest.mark.parametrize("folder", HOSTED)
def test_the_records_give_the_same_phases_and_weights_of_the_mixture(manifest, folder):
    log = PhaseLog(manifest, VERIFIER)
    log.load(Path(folder, "phases/records").read_bytes(), pytest.fail)
    phases = [
        [
            phase.id.hex(),
            phase.manifest.run_id.hex(),
            phase.manifest.data["weights"],
            phase.manifest.data.get("positions"),
            [base.digest.hex() for base in phase.bases],
        ]
        for phase in log.phases
    ]
    assert phases == EXPECTED["phases"]


@pytest.mark.parametrize("folder", HOSTED)
def test_the_base_state_of_the_newest_phase_has_its_digest(manifest, log, folder):
    store = Store.open(Path(folder, bases_folder(0)), manifest.run_id, manifest.layout, warn=pytest.fail)
    try:
        digest = log.newest.bases[0].digest
        state = store.checkpoints.read(store.checkpoints.get(digest), blank_state(manifest.layout, store.vectors))
        assert state.digest() == digest
    finally:
        store.close()


@pytest.mark.parametrize("folder", FOLDERS)
def test_credits_keep_their_tokens_and_names(folder):
    found = {peer: list(credit) for peer, credit in read_credits(Path(folder)).contributors().items()}
    assert found == EXPECTED["credits"][folder]


@pytest.mark.slow
@pytest.mark.parametrize("folder", HOSTED)
def test_a_folder_verifies_with_the_same_result(atoll, folder):
    assert is_part(EXPECTED["verify"][folder], atoll("verify", folder))


@pytest.mark.slow
def test_a_lora_run_verifies_with_the_same_result(atoll):
    cache_model_files("tuned/run.toml")
    assert is_part(EXPECTED["verify"]["tuned/node"], atoll("verify", "tuned/node"))


@pytest.mark.parametrize("folder", HOSTED)
def test_a_folder_exports_the_same_model(atoll, folder):
    exported = atoll("export", folder, "-o", "model")
    tensors = load_file("model/model.safetensors")
    content = b"".join(name.encode() + tensors[name].tobytes() for name in sorted(tensors))
    assert is_part(EXPECTED["export"], exported | {"tensors": hashlib.sha256(content).hexdigest()})


@pytest.mark.parametrize("folder", FOLDERS)
def test_every_event_is_read_and_status_summarises_them(atoll, folder):
    events = [json.loads(line) for line in Path(folder, "events.jsonl").read_text().splitlines()]
    assert list(read_events(Path(folder, "events.jsonl"))) == events
    assert atoll("status", "--state", folder)["exit"] == [event for event in events if event["event"] == "exit"][-1]


@pytest.mark.parametrize("folder", HOSTED)
def test_every_stored_ticket_is_read(manifest, folder):
    tickets = TicketFile(Path(folder), manifest.run_id)
    assert tickets.exists()
    badge = tickets.load(TicketBook(manifest.run_id, manifest.owner), pytest.fail)
    assert (badge is None) == (folder == "host")


def test_a_ticket_keeps_its_speed(manifest):
    badge = TicketFile(Path("node"), manifest.run_id).load(TicketBook(manifest.run_id, manifest.owner), pytest.fail)
    assert {name: getattr(badge.claim.ticket, name) for name in EXPECTED["ticket"]} == EXPECTED["ticket"]


@pytest.mark.parametrize(("month", "causes"), [("2026-12", {"owner", "traffic"}), ("2027-01", {"owner"})])
def test_a_paused_node_stays_paused_and_keeps_the_traffic_of_its_month(atoll, manifest, monkeypatch, month, causes):
    clock = SimpleNamespace(localtime=lambda: time.strptime(month, "%Y-%m"), strftime=time.strftime)
    monkeypatch.setattr(owner_limits, "time", clock)
    session = SimpleNamespace(
        folder=Path("node"),
        manifest=manifest,
        chains=[],
        data=SimpleNamespace(source="files"),
        transport=SimpleNamespace(bytes_sent=0, bytes_received=0),
        event=lambda *_, **__: None,
    )
    # The node has counted 511,872 bytes in December 2026.
    options = SimpleNamespace(hours=None, max_traffic=511_872, box_size=1, give_way=False, pause_for=())
    rest = Rest(session)
    limits = owner_limits.OwnerLimits(session, options, rest)
    limits.poll()
    assert rest.reasons.keys() == causes

    atoll("resume", "--state", "node")
    limits.poll()
    assert rest.reasons.keys() == causes - {"owner"}


def test_the_delegation_and_the_history_of_a_host_are_read(manifest):
    server = SimpleNamespace(peer_id=EXPECTED["peers"]["host"], verify=VERIFIER.verify)
    assert read_delegation(Path("host/delegation"), manifest, server).delegation.delegate == server.peer_id
    history = History.open(Path("host"), manifest.run_id.hex(), pytest.fail)
    try:
        assert is_part(EXPECTED["history"], json.loads(json.dumps(history.commits(99))))
    finally:
        history.close()


@pytest.mark.slow
def test_a_merged_export_has_the_trained_token_rows(atoll):
    atoll("export", "tuned/node", "--merge", "-o", "merged")
    rows = load_file("merged/model.safetensors")["model.embed_tokens.weight"][MARKERS]
    np.testing.assert_allclose(rows, EXPECTED["token_rows"], rtol=1e-6)


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")
def test_a_stored_adapter_loads_with_its_trained_token_rows(monkeypatch):
    import torch
    from peft import AutoPeftModelForCausalLM

    monkeypatch.chdir("tuned")  # The adapter names its base by a path in the working directory.
    model = AutoPeftModelForCausalLM.from_pretrained("export")
    rows = model.get_input_embeddings()(torch.arange(MARKERS.start, MARKERS.stop))
    np.testing.assert_allclose(rows.detach().numpy(), EXPECTED["token_rows"], rtol=1e-6)


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")
def test_a_host_resumes_its_run_under_a_new_identity():
    Path("host/peers").unlink()  # Other programs may listen on those ports by now.
    with runs_in(Path.cwd()) as runs:
        listen = free_address()
        host = runs.start("host", "host", "--state", "host", "--public-name", listen, "--listen", listen, "--json")
        served = json.loads(host.wait("its address", lambda: host.out.read_text()))
        assert served["run_id"] == EXPECTED["run_ids"]["host"]
        assert host.wait_for("digest")["digest"] == EXPECTED["export"]["digest"]
        host.signal(signal.SIGTERM)
        assert host.ended(START) == 0
