"""The current code opens the files of protocol 8 that version 0.7.0 wrote (tests/fixtures/v8)."""

import contextlib
import json
import shutil
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from atoll.bootstrap.hosting.folder import HostFolder
from atoll.bootstrap.hosting.tuning.auto_tuning import adopt_signed_date
from atoll.bootstrap.monitor.history import History
from atoll.bootstrap.monitor.server_traffic import read_traffic
from atoll.bootstrap.peer.archive import read_delegation
from atoll.node.lookup import resolver
from atoll.node.reporting.events import read_events
from atoll.protocol.base.errors import PageDown
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.attendance.hours import read_hours
from atoll.protocol.status.attendance.record import read_date, read_record
from atoll.protocol.watch.credits import read_credits

from ...real.harness import START
from ...releases.driver import free_address
from ...releases.json_fields import is_part
from ...releases.runs import runs_in
from ...releases.stored import VERIFIER, hash_tensors, is_kept, read_json, read_phases

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v8"
EXPECTED = json.loads((FIXTURES / "expected.json").read_text())
FOLDERS = ["host", "node"]


@pytest.fixture(autouse=True)
def _work_on_a_copy(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v8"))
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def manifest():
    return Manifest.load("host/run.toml")


@pytest.mark.parametrize("file", EXPECTED["manifests"])
def test_a_manifest_keeps_its_run_id_and_signature(file):
    manifest = Manifest.load(file)
    manifest.check_signature()
    assert [manifest.protocol, manifest.run_id.hex()] == EXPECTED["manifests"][file]
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id


def test_the_run_has_the_features_of_protocol_8(manifest):
    assert (manifest.protocol, manifest.data["sampling"], manifest.data["mix_mb"]) == (8, 2, 1)
    assert manifest.round.minority
    assert manifest.merging.selective is not None


@pytest.mark.parametrize("folder", FOLDERS)
def test_the_change_of_the_date_gives_the_same_phases(folder):
    found = [[phase.id.hex(), phase.manifest.tuning.until] for phase in read_phases(folder)]
    assert found == EXPECTED["phases"][folder]


def test_a_host_keeps_its_options_and_hours():
    settings = HostFolder(Path("host").resolve()).load()
    assert is_kept("host/host.json", settings)
    assert sorted(read_hours(settings.hours).slots) == EXPECTED["hours"]


def test_the_signed_date_replaces_the_planned_one():
    folder = HostFolder(Path("host").resolve())
    settings = folder.load()
    _, signed = EXPECTED["phases"]["host"][-1]
    assert settings.until < signed
    adopt_signed_date(settings, folder.newest_phase().manifest)
    assert settings.until == signed
    assert read_date(folder.path).in_force(signed) == signed


@pytest.mark.parametrize(
    ("name", "read"),
    [("attendance.json", read_record), ("date.json", read_date), ("server-traffic.json", read_traffic)],
)
def test_the_records_of_a_server_are_read_whole(name, read):
    """These readers take a file that they do not understand for an empty one, so nothing else would show the loss."""
    assert is_kept(f"host/{name}", read(Path("host")))


def test_a_node_finds_its_run_by_url_while_the_page_is_down(monkeypatch, capsys):
    def ask(page):
        raise PageDown(f"{page} does not answer")

    monkeypatch.setattr(resolver, "ask", ask)
    address = resolver.join(EXPECTED["page"], Path("node"), timeout=0)
    assert str(address) == Path("host/address").read_text().strip()
    assert "as before" in capsys.readouterr().err


@pytest.mark.slow
def test_a_new_export_replaces_the_files_whose_hashes_match_and_keeps_an_edited_one(atoll):
    Path("export/README.md").write_text("My own card")
    # The stored weights differ from those of this export, so only their recorded hash lets it delete them.
    atoll("export", "host", "--step", "0", "-o", "export", "--force")
    assert hash_tensors("export/model.safetensors") != hash_tensors(FIXTURES / "export/model.safetensors")
    assert {file.name: file.read_text() for file in Path("export").glob("kept-*/*")} == {"README.md": "My own card"}


@pytest.mark.parametrize("folder", FOLDERS)
def test_credits_keep_their_tokens_and_names(folder):
    found = {peer: list(credit) for peer, credit in read_credits(Path(folder)).contributors().items()}
    assert found == EXPECTED["credits"][folder]


@pytest.mark.parametrize("folder", FOLDERS)
def test_a_folder_verifies_with_the_same_result(atoll, folder):
    assert is_part(EXPECTED["verify"][folder], atoll("verify", folder))


@pytest.mark.parametrize("folder", FOLDERS)
def test_a_folder_exports_the_same_model(atoll, folder):
    exported = atoll("export", folder, "-o", "model")
    assert is_part(EXPECTED["exports"][folder], exported | {"tensors": hash_tensors("model/model.safetensors")})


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
def test_a_host_resumes_its_run_and_adds_to_its_traffic(manifest):
    Path("host/peers").unlink()  # Other programs may listen on those ports by now.
    with runs_in(Path.cwd()) as runs:
        listen = free_address()
        host = runs.start("host", "host", "--state", "host", "--public-name", listen, "--listen", listen, "--json")
        served = json.loads(host.wait("its address", lambda: host.out.read_text()))
        assert served["run_id"] == manifest.run_id.hex()
        assert host.wait_for("digest")["digest"] == EXPECTED["last_digest"]
        host.signal(signal.SIGTERM)
        assert host.ended(START) == 0
    before = read_json(FIXTURES / "host/server-traffic.json")
    after = read_traffic(Path("host"))
    assert after.since == before["since"]
    assert after.sent >= before["sent"] > 0
    assert sorted(read_hours(read_date(Path("host")).hours).slots) == EXPECTED["hours"]
