"""The current code opens the files of protocol 10 that version 0.9.0 wrote (tests/fixtures/v10)."""

import contextlib
import json
import shutil
import signal
import sys
from pathlib import Path

import numpy as np
import pytest

from atoll.bootstrap.hosting.folder import HostFolder
from atoll.bootstrap.monitor.history import History
from atoll.node.data.loader import open_samples
from atoll.node.models.catalog import spec_of
from atoll.node.models.files import looking_in
from atoll.node.reporting.events import read_events
from atoll.organiser.drafts.tables import Tables
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.membership.ticket_book import TicketBook
from atoll.protocol.membership.ticket_file import TicketFile
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.credits import read_credits

from ...real.harness import START
from ...releases.driver import free_address
from ...releases.json_fields import is_part
from ...releases.runs import runs_in
from ...releases.stored import (
    VERIFIER,
    by_field,
    cache_model_files,
    hash_batch,
    hash_tensors,
    is_kept,
    read_json,
    read_phases,
)

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v10"
EXPECTED = read_json(FIXTURES / "expected.json")
HOSTS = ["host", "earned/host"]
FOLDERS = [*HOSTS, "node", "earned/stranger"]


@pytest.fixture(autouse=True)
def _work_on_a_copy(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v10"))
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


def describe_samples(cache, path=None):
    """Return the hashes of the sequences that a node has packed in ``cache``, or that the copy at ``path`` gives."""
    tables = Tables.of(Manifest.load("host/run.toml").model_dump())
    data = tables.data.model_copy(update={"path": path})
    with looking_in(Path("host/run.files")):
        samples = open_samples(data, spec_of(tables.model), Path(cache), is_fed=path is None)
        sequences = samples.schedule.units
        return {
            "sequences": sequences,
            "two_epochs": hash_batch(samples.batch(np.arange(2 * sequences))),
            "validation": [hash_batch(batch) for batch in samples.validation()],
        }


@pytest.mark.parametrize("file", EXPECTED["manifests"])
def test_a_manifest_keeps_its_run_id_and_signature(file):
    manifest = Manifest.load(file)
    manifest.check_signature()
    assert (manifest.protocol, manifest.run_id.hex()) == (10, EXPECTED["manifests"][file])
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id


def test_the_runs_have_the_features_of_protocol_10():
    manifest = Manifest.load("host/run.toml")
    assert (manifest.audit.auditor, manifest.audit.remove, manifest.round.strict) == (EXPECTED["auditor"], True, True)
    assert (manifest.model["vocab"], manifest.data["system_prompt"], manifest.data["sampling"]) == (320, "the reef", 3)
    assert Manifest.load("earned/host/run.toml").access.admit == "earned"


@pytest.mark.parametrize("folder", [*FOLDERS, "host/observer"])
def test_the_records_of_an_auditor_are_read_whole_and_keep_their_signatures(folder):
    """A book that is not understood counts as empty, so nothing else would show the loss."""
    book, phase = AuditBook.read(Path(folder)), read_phases(folder)[-1]
    assert is_part(EXPECTED["signed"][folder], list(map(signed_facts, book.all())))
    assert all(signed.is_genuine(phase.first.run_id, VERIFIER) for signed in book.all())
    records = {peer: by_field(record) for peer, record in book.records(phase).items()}
    assert records.keys() == EXPECTED["records"][folder].keys()
    assert is_part(EXPECTED["records"][folder], records)


def signed_facts(signed):
    return {"auditor": signed.auditor, "serial": signed.serial, "record": by_field(signed.record)}


@pytest.mark.parametrize("folder", ["earned/host", "earned/stranger"])
def test_a_stranger_keeps_its_seat(folder):
    manifest = Manifest.load("earned/host/run.toml")
    book = TicketBook(manifest.run_id, manifest.owner)
    badge = TicketFile(Path(folder), manifest.run_id).load(book, pytest.fail)
    assert (badge and badge.claim.peer) == (None if folder in HOSTS else EXPECTED["stranger"])
    assert list(book.strangers(EXPECTED["written"])) == [EXPECTED["stranger"]]
    assert book.admits(EXPECTED["invited"], EXPECTED["written"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cache", "path"), [("node/data", None), ("data", "chats.jsonl")], ids=["stored", "packed again"]
)
def test_the_same_conversations_are_trained_and_held_out(cache, path):
    Path("data").mkdir()
    shutil.copy("node/data/index", "data/index")
    assert describe_samples(cache, path) == EXPECTED["samples"]


@pytest.mark.parametrize("folder", HOSTS)
def test_a_host_keeps_its_options_and_its_history(folder):
    assert is_kept(f"{folder}/host.json", HostFolder(Path(folder).resolve()).load())
    run_id = Manifest.load(f"{folder}/run.toml").run_id.hex()
    with contextlib.closing(History.open(Path(folder), run_id, pytest.fail)) as history:
        assert is_part(EXPECTED["history"][folder], json.loads(json.dumps(history.commits(3))))


@pytest.mark.slow
@pytest.mark.parametrize("folder", HOSTS)
def test_an_audited_run_replays_to_the_same_state_credits_and_findings(atoll, folder):
    assert is_part(EXPECTED["verify"][folder], atoll("verify", folder))


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["host", pytest.param("node", marks=pytest.mark.long)])
def test_a_padded_model_is_exported_with_the_same_weights_and_its_system_prompt(atoll, folder):
    cache_model_files("host/run.toml")
    exported = atoll("export", folder, "-o", "model") | {"tensors": hash_tensors("model/model.safetensors")}
    assert is_part(EXPECTED["exports"][folder], exported | {"vocab": read_json("model/config.json")["vocab_size"]})
    assert 'SYSTEM """the reef"""' in Path("model/Modelfile").read_text()


@pytest.mark.parametrize("folder", FOLDERS)
def test_the_credits_and_events_of_a_folder_are_read(atoll, folder):
    credited = read_credits(Path(folder)).contributors()
    assert {peer: list(credit) for peer, credit in credited.items()} == EXPECTED["credits"][folder]
    log = Path(folder, "events.jsonl")
    events = list(map(json.loads, log.read_text().splitlines()))
    assert list(read_events(log)) == events
    assert atoll("status", "--state", folder)["exit"] == [event for event in events if event["event"] == "exit"][-1]


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")
def test_a_host_resumes_and_still_names_the_member_that_failed_its_audits():
    Path("host/peers").unlink()  # Other programs may listen on those ports by now.
    listen = free_address()
    with runs_in(Path.cwd()) as runs:
        server = ("--public-name", listen, "--listen", listen, "--no-observer", "--json")
        host = runs.start("host", "host", "--state", "host", *server)
        address = json.loads(host.wait("its address", lambda: host.out.read_text()))["address"]
        assert host.wait_for("digest")["digest"] == EXPECTED["exports"]["host"]["digest"]
        named = runs.json("run bans", "run", "bans", address)["named"]
        assert [member["peer"] for member in named] == [EXPECTED["cheat"]]
        host.signal(signal.SIGTERM)
        assert host.ended(START) == 0
