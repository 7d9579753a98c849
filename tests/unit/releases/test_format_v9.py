"""The current code opens the files of protocol 9 that version 0.8.0 wrote (tests/fixtures/v9)."""

import contextlib
import json
import shutil
import signal
import sys
from pathlib import Path

import pytest

from atoll.bootstrap.hosting.folder import HostFolder
from atoll.bootstrap.monitor.history import History
from atoll.bootstrap.monitor.server_traffic import read_limits, read_month_use, read_traffic
from atoll.node.lookup import directions, resolver
from atoll.node.reporting.events import read_events
from atoll.node.runtime import joining, server_moves
from atoll.protocol.libp2p.peers import shortcuts
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.status.results.epochs import read_epoch
from atoll.protocol.watch.about import Recruiting
from atoll.protocol.watch.credits import read_credits
from atoll.protocol.watch.page_texts import PageTexts
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.local_address import listener_of

from ...real.harness import START
from ...releases.driver import free_address
from ...releases.json_fields import is_part
from ...releases.runs import runs_in
from ...releases.stored import cache_model_files, hash_tensors, is_kept, read_json

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v9"
EXPECTED = read_json(FIXTURES / "expected.json")
HOSTED = ["host", "node"]
FOLDERS = [*HOSTED, "rehearsed/node"]
SERVER_BUDGET = 2 * 10**12


@pytest.fixture(autouse=True)
def _work_on_a_copy(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v9"))
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(shortcuts, "_KNOWN", {})


@pytest.fixture
def manifest():
    return Manifest.load("host/run.toml")


@pytest.fixture
def address():
    return RunAddress.parse(Path("host/address").read_text().strip())


@pytest.mark.parametrize("file", EXPECTED["manifests"])
def test_a_manifest_keeps_its_run_id_and_signature(file):
    manifest = Manifest.load(file)
    manifest.check_signature()
    assert (manifest.protocol, manifest.run_id.hex()) == (9, EXPECTED["manifests"][file])
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id


def test_the_runs_have_the_features_of_protocol_9(manifest):
    assert manifest.codec.name == "int2"
    data = Manifest.load("rehearsed/run.toml").data
    assert (data["rehearsal"], data["hold_out"], data["fill"]) == (0.25, False, 0.8873)


def test_a_host_keeps_its_options_and_traffic_budgets():
    settings = HostFolder(Path("host").resolve()).load()
    assert is_kept("host/host.json", settings)
    assert settings.options.traffic_words == ["--volunteer-traffic=300GB", "--server-traffic=2TB"]


@pytest.mark.parametrize(
    ("name", "read"), [("traffic-limits.json", read_limits), ("server-traffic.json", read_traffic)]
)
def test_the_traffic_records_of_a_server_are_read_whole(name, read):
    """These readers take a file that they do not understand for an empty one, so nothing else would show the loss."""
    assert is_kept(f"host/{name}", read(Path("host")))


def test_the_traffic_of_the_stored_month_counts_against_the_budget():
    stored = read_json("host/server-traffic.json")
    use = read_month_use(Path("host"), now=stored["month"])
    assert (use.budget, use.sent) == (SERVER_BUDGET, stored["sent"])


def test_a_server_knows_its_planned_traffic_and_epoch(manifest):
    shown = PageTexts(Path("host"), manifest, Recruiting()).shown
    assert shown.planned_traffic == Path("host/planned-traffic").read_text()
    assert read_epoch(Path("host"), manifest) == read_json("host/epoch.json")["tokens"]


def test_the_local_address_of_a_host_is_a_shortcut_to_its_public_one(address):
    (server,) = address.peer_ids
    public = RunAddress(address.run_id, [f"/dns/run.example.org/tcp/31337/p2p/{server}"])
    Path("host/address").write_text(str(public))
    assert joining.address_to_join("@host/address", Path("other")) == str(public)
    assert shortcuts.to(server) == [f"/ip4/127.0.0.1/tcp/{EXPECTED['port']}"]
    assert listener_of(Path("host")) == f"/tcp/{EXPECTED['port']}/p2p/{server}"


def test_a_node_remembers_the_run_at_its_page(address):
    assert str(resolver.remembered(EXPECTED["page"], Path("node"))) == str(address)


def test_a_node_remembers_the_page_of_its_run_and_its_shortcut(address):
    (file,) = Path("node/pages").glob("*.json")
    assert is_kept(file, directions.read(address, Path("node")))
    assert server_moves.load_server_moves(address, [Path("node")]).page == EXPECTED["page"]
    assert shortcuts.to(address.peer_ids[0]) == [f"/ip4/127.0.0.1/tcp/{EXPECTED['port']}"]


@pytest.mark.parametrize("folder", HOSTED)
def test_the_commits_of_int2_replay_to_the_same_state_and_model(atoll, folder):
    assert is_part(EXPECTED["verify"][folder], atoll("verify", folder))
    exported = atoll("export", folder, "-o", "model")
    assert is_part(EXPECTED["exports"][folder], exported | {"tensors": hash_tensors("model/model.safetensors")})


@pytest.mark.slow
def test_a_rehearsing_run_verifies_and_exports_the_same_adapter(atoll, monkeypatch):
    monkeypatch.chdir("rehearsed")
    cache_model_files("run.toml")
    assert is_part(EXPECTED["verify"]["rehearsed/node"], atoll("verify", "node"))
    exported = atoll("export", "node", "-o", "model") | {"tensors": hash_tensors("model/adapter_model.safetensors")}
    assert is_part(EXPECTED["exports"]["rehearsed/node"], exported)


@pytest.mark.parametrize("folder", FOLDERS)
def test_the_credits_and_events_of_a_folder_are_read(atoll, folder):
    credited = read_credits(Path(folder)).contributors()
    assert {peer: list(credit) for peer, credit in credited.items()} == EXPECTED["credits"][folder]
    log = Path(folder, "events.jsonl")
    events = list(map(json.loads, log.read_text().splitlines()))
    assert list(read_events(log)) == events
    assert atoll("status", "--state", folder)["exit"] == [event for event in events if event["event"] == "exit"][-1]


def test_the_history_of_a_host_is_read(manifest):
    with contextlib.closing(History.open(Path("host"), manifest.run_id.hex(), pytest.fail)) as history:
        assert is_part(EXPECTED["history"], json.loads(json.dumps(history.commits(99))))


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")
def test_a_host_resumes_its_documents_with_its_budget_at_a_new_local_address(manifest):
    Path("host/peers").unlink()  # Other programs may listen on those ports by now.
    listen = free_address()
    with runs_in(Path.cwd()) as runs:
        host = runs.start("host", "host", "--state", "host", "--public-name", listen, "--listen", listen, "--json")
        assert json.loads(host.wait("its address", lambda: host.out.read_text()))["run_id"] == manifest.run_id.hex()
        assert host.wait_for("digest")["digest"] == EXPECTED["exports"]["host"]["digest"]
        host.signal(signal.SIGTERM)
        assert host.ended(START) == 0
    assert read_limits(Path("host")).budget == SERVER_BUDGET
    assert read_epoch(Path("host"), manifest) == read_json(FIXTURES / "host/epoch.json")["tokens"]
    assert listener_of(Path("host")).startswith(f"/tcp/{listen.rpartition(':')[2]}/")
