"""The current code opens the files that version 0.1.0 wrote (tests/fixtures/v1)."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from blake3 import blake3

from atoll.node.data.text import file_list
from atoll.node.models import export as checkpoint
from atoll.node.models.catalog import spec_of
from atoll.node.reporting.events import read_events
from atoll.organiser.drafts.manifest_draft import read_draft
from atoll.organiser.drafts.manifest_verify import data_here, verify
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.libp2p.peers.peer_cache import PeerBook
from atoll.protocol.rules import history
from atoll.protocol.rules.commits import check_child
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.identity import load_identity

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v1"
EXPECTED = json.loads((FIXTURES / "expected.json").read_text())
EVENTS = [json.loads(line) for line in (FIXTURES / "state/events.jsonl").read_text().splitlines()]
DIGESTS = {event["commit"]: event["digest"] for event in EVENTS if event["event"] == "digest"}
HEAD = bytes.fromhex(EXPECTED["head"])


@pytest.fixture(autouse=True)
def _work_on_a_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v1"))


@pytest.fixture
def manifest() -> Manifest:
    return Manifest.load("run.toml")


@pytest.fixture
def store(manifest: Manifest) -> Iterator[Store]:
    warnings: list[str] = []
    opened = Store.open(Path("state/store"), manifest.run_id, manifest.layout, warn=warnings.append)
    yield opened
    opened.close()
    assert warnings == []


def atoll(*arguments: str) -> dict:
    done = subprocess.run([sys.executable, "-m", "atoll", *arguments, "--json"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize("file", ["run.toml", "state/manifest.toml"])
def test_a_signed_manifest_keeps_its_run_id_and_signature(file: str) -> None:
    manifest = Manifest.load(file)
    manifest.check_signature()
    assert (manifest.protocol, manifest.run_id.hex()) == (1, EXPECTED["run_id"])
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id
    tables = verify(manifest)
    assert data_here(tables.data, tables.model.context) is None


def test_a_draft_is_completed_to_the_same_settings_under_todays_protocol(manifest: Manifest) -> None:
    completed = read_draft("draft.toml").replace(owner=manifest.owner, signature=manifest.signature)
    expected = history.upgraded(manifest.model_dump())
    numbered = file_list({"1.txt": blake3(Path("text.txt").read_bytes()).hexdigest()})  # A new run lists no names.
    expected["data"] = expected["data"] | {"files": blake3(numbered).hexdigest(), "too_small": True}
    assert completed.canonical() == Manifest.from_dict(expected).canonical()


def test_replaying_the_commit_log_gives_the_logged_digests(manifest: Manifest, store: Store) -> None:
    model = verify(manifest).model
    state = GlobalState.fresh(manifest.layout, spec_of(model).initial())
    assert state.digest().hex() == manifest.state.theta0
    replica = Replica(manifest, manifest.layout, get_codec(manifest.codec.name), state)
    entries = store.commits(HEAD)
    assert len(entries) == 4
    for entry in entries:
        body = store.commit(entry.id).body
        check_child(body, replica.position, manifest, manifest.layout)
        replica.apply(body, entry.id, store.chunks(entry.id))
        assert replica.state.digest().hex() == DIGESTS[entry.id.hex()]


def test_the_store_restores_the_checkpoint_and_the_unsent_work(store: Store) -> None:
    loaded = store.load()
    assert (store.seen.id, loaded.head.id, loaded.replay) == (HEAD, HEAD, [])
    assert loaded.state.digest().hex() == DIGESTS[HEAD.hex()]
    assert blake3(store.load_residual(HEAD).tobytes()).hexdigest() == EXPECTED["residual"]
    local_weights, island = store.load_progress(HEAD)
    assert (blake3(local_weights.tobytes()).hexdigest(), island) == (EXPECTED["progress"], EXPECTED["island"])


def test_an_exported_model_holds_the_global_weights(store: Store) -> None:
    exported = checkpoint.load(Path("state/checkpoints"), run=EXPECTED["run_id"])
    assert (exported.metadata.outer_step, exported.metadata.digest) == (3, DIGESTS[HEAD.hex()])
    np.testing.assert_array_equal(exported.params, store.load().state.params)


@pytest.mark.slow
def test_an_exported_model_generates_text() -> None:
    result = atoll("generate", "state/checkpoints", "--prompt", "The tide", "--length", "8", "--device", "cpu")
    assert result["text"]


@pytest.mark.slow
def test_every_event_is_read_and_status_summarises_them() -> None:
    assert list(read_events(Path("state/events.jsonl"))) == EVENTS
    status = atoll("status", "--state", "state")
    assert (status["start"]["run"], status["commit"]["id"]) == (EXPECTED["run_id"], EXPECTED["head"])
    assert status["exit"] == EVENTS[-1]


def test_the_saved_peer_addresses_are_read() -> None:
    addresses = Path("state/peers").read_text().split()
    assert len(addresses) == 2
    assert PeerBook(Path("state")).load() == addresses


def test_an_identity_file_keeps_its_peer_id() -> None:
    identity, file = EXPECTED["identity"], Path("identity.key")
    file.touch(mode=0o600)
    file.write_bytes(bytes.fromhex(identity["prefix"]) + bytes(range(32)) + bytes.fromhex(identity["public_key"]))
    assert load_identity(file).peer_id == identity["peer_id"]
