"""The current code opens the files of protocol 3 that version 0.2.0 wrote (tests/fixtures/v3)."""

import hashlib
import json
import re
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from safetensors.numpy import load_file

from atoll.__main__ import run
from atoll.bootstrap.monitor.board import Board
from atoll.bootstrap.monitor.history import History
from atoll.bootstrap.monitor.metrics import RunCollector
from atoll.bootstrap.peer.archive import read_delegation
from atoll.node.models import export
from atoll.node.reporting.events import read_events
from atoll.protocol.membership.ticket_book import TicketBook
from atoll.protocol.membership.ticket_file import TicketFile
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.updates import RunInfo
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.ticket import is_genuine

from ...releases.json_fields import fields, lost

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v3"
EXPECTED = json.loads((FIXTURES / "expected.json").read_text())
WRITTEN = EXPECTED["history"]["commits"][0]["time"]
"""A Unix time at which the tickets and the delegation were valid."""


@pytest.fixture(autouse=True)
def _work_on_a_copy(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v3"))


@pytest.fixture
def manifest():
    return Manifest.load("run.toml")


@pytest.mark.parametrize("file", ["run.toml", "archive/manifest.toml", "stage/manifest.toml"])
def test_a_manifest_keeps_its_signature_and_the_ids_of_its_chains(file):
    manifest = Manifest.load(file)
    assert (manifest.protocol, manifest.run_id.hex()) == (3, EXPECTED["run_id"])
    assert [stage.run_id.hex() for stage in manifest.stage_manifests] == EXPECTED["stage_ids"]
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id
    assert run(["manifest", "check", file]) == 0


def test_an_archive_verifies_from_its_first_commit(atoll):
    verified, released = atoll("verify", "archive", "--complete"), EXPECTED["verify"]
    assert list(lost(fields([released]), [verified])) == []
    for now, then in zip([verified, *verified["stages"]], [released, *released["stages"]], strict=True):
        for key in then.keys() - {"stages", "contributors"}:
            assert now[key] == then[key], key


def test_an_archive_exports_the_same_model(atoll):
    assert atoll("export", "archive", "-o", "model")["digest"] == EXPECTED["export_digest"]
    tensors = load_file("model/model.safetensors")
    content = b"".join(name.encode() + tensors[name].tobytes() for name in sorted(tensors))
    assert hashlib.sha256(content).hexdigest() == EXPECTED["export_tensors"]


@pytest.mark.parametrize(("folder", "index"), [("archive", 0), ("archive", 1), ("stage", 1)])
def test_a_store_restores_the_state_and_the_anchor_of_its_stage(manifest, folder, index):
    stage, released = manifest.stage_manifests[index], EXPECTED["verify"]["stages"][index]
    store = Store.open(Path(folder, f"stage-{index}/store"), stage.run_id, stage.layout, warn=pytest.fail)
    try:
        loaded = store.load()
        assert (loaded.head.id.hex(), loaded.state.digest().hex()) == (released["head"]["id"], released["digest"])
        assert store.lineage.anchor.head.id == loaded.head.id
    finally:
        store.close()


def test_the_state_folder_of_a_stage_has_its_weights_and_events(atoll):
    released = EXPECTED["verify"]["stages"][1]
    assert export.load(Path("stage/stage-1/checkpoints")).metadata.digest == released["digest"]
    assert atoll("verify", "stage")["ok"]
    events = [json.loads(line) for line in Path("stage/events.jsonl").read_text().splitlines()]
    assert list(read_events(Path("stage/events.jsonl"))) == events
    status = atoll("status", "--state", "stage")
    assert (status["commit"]["id"], status["exit"]) == (released["head"]["id"], events[-1])


@pytest.mark.parametrize(("folder", "holder"), [("archive", None), ("stage", EXPECTED["node"])])
def test_stored_tickets_keep_their_badges_and_revocations(manifest, folder, holder):
    book = TicketBook(manifest.run_id, manifest.owner)
    badge = TicketFile(Path(folder), manifest.run_id).load(book, pytest.fail)
    assert (badge and badge.claim.peer) == holder
    assert book.admits(EXPECTED["node"], WRITTEN)
    pages = sorted((len(page.badges), page.revocation is not None) for page in book.pages.values())
    assert pages == [(0, True), (2, False)]


def test_an_invitation_keeps_its_ticket(manifest):
    text = Path("invitation").read_text().strip()
    address = RunAddress.parse(text)
    ticket = address.invitation.ticket
    assert (ticket.id, ticket.uses, address.with_secret()) == (EXPECTED["ticket"], 3, text)
    assert ticket.names(EXPECTED["archive"])
    assert is_genuine(ticket, manifest.run_id, manifest.owner)


def test_a_delegation_keeps_its_signature(manifest):
    archive = SimpleNamespace(peer_id=EXPECTED["archive"], verify=Ed25519Signer.from_seed(bytes(32)).verify)
    granted = read_delegation(Path("archive/delegation"), manifest, archive)
    assert granted.delegation.issued < WRITTEN < granted.delegation.expires


def test_the_history_keeps_its_rows_and_feeds_the_metrics_of_an_unfinished_run():
    history = History.open(Path("archive"), EXPECTED["run_id"], pytest.fail)
    try:
        rows = {"losses": history.losses(False, 0, 9), "contributors": history.contributors()}
        assert json.loads(json.dumps(rows)).items() <= EXPECTED["history"].items()
        for now, then in zip(history.commits(9), EXPECTED["history"]["commits"], strict=True):
            assert then.items() <= now.items()
        info = RunInfo(EXPECTED["run_id"], "released", outer_steps=9, inner_steps=5, quorum=0, parameters=1, join=None)
        registry = CollectorRegistry()
        registry.register(RunCollector(Board(info, history, clock=lambda: WRITTEN)))
        metrics = dict(re.findall(r"^(atoll_\w+) (.+)", generate_latest(registry).decode(), re.MULTILINE))
        assert float(metrics["atoll_tokens_total"]) == EXPECTED["verify"]["tokens"]
        assert float(metrics["atoll_remaining_seconds"]) > 0
    finally:
        history.close()
