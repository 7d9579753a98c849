"""The current code opens the files of protocol 11 that version 0.10.0 wrote (tests/fixtures/v11)."""

import json
import shutil
import signal
import socket
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from atoll.bootstrap.hosting.folder import HostFolder
from atoll.node.data.loader import open_samples
from atoll.node.models.catalog import spec_of
from atoll.node.reporting.events import read_events
from atoll.organiser.drafts.tables import Tables
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.audit.findings import NAMED_AT
from atoll.protocol.audit.judge import Judge
from atoll.protocol.audit.old_findings import OLD_NAMED_AT
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.credits import read_credits
from atoll.protocol.wire.succession import read_succession

from ...real.harness import START
from ...releases.driver import HERE, free_address
from ...releases.json_fields import is_part
from ...releases.runs import FOLLOWER, runs_in
from ...releases.stored import VERIFIER, by_field, hash_batch, is_kept, read_json, read_phases

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v11"
EXPECTED = read_json(FIXTURES / "expected.json")
HOSTS = ["host", "next", "audited/host"]
FOLDERS = [*HOSTS, "waiting", "follower"]
AUDITOR = "audited/host/observer"


@pytest.fixture(autouse=True)
def _work_on_a_copy(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v11"))
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


def describe_samples(cache, path=None):
    """Return what a node has packed in ``cache``, or what the copy at ``path`` gives. The tokens are bytes."""
    tables = Tables.of(Manifest.load("host/run.toml").model_dump())
    data = tables.data.model_copy(update={"path": path})
    samples = open_samples(data, spec_of(tables.model), Path(cache), is_fed=path is None)
    sequences = samples.schedule.units
    return {
        "sequences": sequences,
        "two_epochs": hash_batch(samples.batch(np.arange(2 * sequences))),
        "validation": [hash_batch(batch) for batch in samples.validation()],
    }


def remembered_evidence():
    """Return what an auditor that starts in the stored folder knows of each member."""
    phase = read_phases(AUDITOR)[-1]
    keeper = mock.Mock()
    keeper.read = lambda name: Path(AUDITOR, "audits", name).read_bytes()
    keeper.records = lambda: AuditBook.read(Path(AUDITOR)).records(phase)
    judge = Judge(keeper, lambda peer: 0)
    members = read_credits(Path("audited/host")).contributors()
    return {peer: judge.findings_of(peer, phase.manifest) for peer in members}


@pytest.mark.parametrize("folder", HOSTS)
def test_a_host_keeps_its_options_and_its_signed_run(folder):
    manifest = Manifest.load(f"{folder}/run.toml")
    manifest.check_signature()
    assert [manifest.protocol, manifest.run_id.hex()] == EXPECTED["manifests"][folder]
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id
    assert is_kept(f"{folder}/host.json", HostFolder(Path(folder).resolve()).load())


@pytest.mark.slow
@pytest.mark.parametrize("folder", HOSTS)
def test_a_run_replays_to_the_same_state_and_credits(atoll, folder):
    expected = EXPECTED["verify"][folder]
    suspects = [{key: value for key, value in row.items() if key != "finding"} for row in expected["suspects"]]
    assert is_part(expected | {"suspects": suspects}, atoll("verify", folder))  # A message may be reworded.


@pytest.mark.parametrize("folder", FOLDERS)
def test_the_credits_and_events_of_a_folder_are_read(folder):
    credited = read_credits(Path(folder)).contributors()
    assert {peer: list(credit) for peer, credit in credited.items()} == EXPECTED["credits"][folder]
    log = Path(folder, "events.jsonl")
    assert list(read_events(log)) == list(map(json.loads, log.read_text().splitlines()))


def test_the_packed_mail_and_pages_of_a_node_are_read():
    assert Manifest.load("host/run.toml").data["converters"] == 3
    assert describe_samples("waiting/data") == EXPECTED["samples"]


@pytest.mark.parametrize("folder", ["audited/host", AUDITOR])
def test_a_short_record_is_read_whole_and_still_lowers_the_credit(folder):
    """A book that is not understood counts as empty, so nothing else would show the loss."""
    book, phase = AuditBook.read(Path(folder)), read_phases(folder)[-1]
    assert all(signed.is_genuine(phase.first.run_id, VERIFIER) for signed in book.all())
    records = book.records(phase)
    assert is_part(EXPECTED["records"][folder], {peer: by_field(record) for peer, record in records.items()})
    cheat = records[EXPECTED["cheat"]]
    assert not cheat.is_named
    assert cheat.credited(1000) == round(1000 * EXPECTED["records"][folder][cheat.peer]["share"]) < 667


def test_an_auditor_keeps_the_evidence_of_the_general_test():
    """Findings that are not understood count as none, and a cheat would start anew."""
    evidence = remembered_evidence()
    for peer, stored in EXPECTED["findings"].items():
        found = by_field(evidence[peer])
        assert found["general"] == pytest.approx(stored["tallies"][1]["suspicion"] * NAMED_AT / OLD_NAMED_AT)
        assert (found["looks"], list(map(by_field, found["failures"]))) == (stored["checks"], stored["failures"])
    assert evidence[EXPECTED["cheat"]].is_doubted


def test_a_succession_keeps_its_runs_and_its_signature():
    first, second = (Manifest.load(f"{folder}/run.toml") for folder in ("host", "next"))
    assert list(read_succession(Path("next"), second.run_id, first.owner).earlier) == [first.run_id]


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")
@pytest.mark.parametrize("folder", ["waiting", "follower"], ids=["before its move", "after its move"])
def test_a_follower_resumes_in_the_next_run(folder):
    page = EXPECTED["page"]  # A follower's files belong to this URL.
    try:
        socket.create_server(("127.0.0.1", int(page.rpartition(":")[2]))).close()
    except OSError:
        pytest.skip(f"another program listens at {page}")
    for peers in Path().glob("*/peers"):
        peers.unlink()  # Other programs may listen on those ports by now.
    listen = free_address()
    with runs_in(Path.cwd()) as runs:
        host = runs.start("next", "host", "--state", f"{HERE}/next", "--public-name", listen, "--listen", listen)
        host.wait_for("digest")
        node = runs.start(folder, "node", page, "--follow", "--state", folder, *FOLLOWER)
        node.wait_for("digest", digest=EXPECTED["final"])
        node.wait_for("rest", state="waiting")
        assert Manifest.load(f"{folder}/manifest.toml").run_id.hex() == EXPECTED["manifests"]["next"][1]
        for process in (node, host):
            process.signal(signal.SIGTERM)
            assert process.ended(START) == 0
