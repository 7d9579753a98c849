"""The current code opens the files of protocol 12 that version 0.11.0 wrote (tests/fixtures/v12)."""

import json
import shutil
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from atoll.bootstrap.hosting.folder import HostFolder
from atoll.node.data.loader import open_samples
from atoll.node.lookup import directions, resolver
from atoll.node.lookup.page import ask
from atoll.node.models.catalog import spec_of
from atoll.node.reporting.events import read_events
from atoll.organiser.drafts.tables import Tables
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.audit.judge import Judge
from atoll.protocol.base.errors import PagePrivate
from atoll.protocol.membership.ticket_book import TicketBook
from atoll.protocol.membership.ticket_file import TicketFile
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.credits import read_credits
from atoll.protocol.watch.link_files import LinkFiles
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import load_or_create_identity
from atoll.protocol.wire.messages import decode
from atoll.protocol.wire.private_link import PrivateLink, split_link

from ...releases.driver import HERE, free_address
from ...releases.json_fields import is_part
from ...releases.runs import runs_in
from ...releases.stored import VERIFIER, by_field, hash_batch, is_kept, key_of, read_json, read_phases

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v12"
EXPECTED = read_json(FIXTURES / "expected.json")
HOSTS = ["host", "tickets"]
AUDITOR = "host/observer"
PAGE, SECRET = split_link(EXPECTED["link"])
REPLACED_SECRET = split_link(EXPECTED["replaced_link"])[1]


@pytest.fixture(autouse=True)
def _work_on_a_copy(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(FIXTURES, tmp_path / "v12"))
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))


def read_tickets(folder):
    """Return the tickets that a folder of the run by link knows, and its own badge."""
    manifest = Manifest.load(f"{folder}/manifest.toml")
    book = TicketBook(manifest.run_id, manifest.owner)
    return book, TicketFile(Path(folder), manifest.run_id).load(book, pytest.fail)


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


def describe_findings():
    """Return what an auditor that starts in the stored folder knows of each member."""
    keeper = mock.Mock()
    keeper.read = lambda name: Path(AUDITOR, "audits", name).read_bytes()
    judge = Judge(keeper, lambda peer: 0)
    manifest = read_phases(AUDITOR)[-1].manifest
    return {peer: by_field(judge.findings_of(peer, manifest)) for peer in read_credits(Path("host")).contributors()}


@pytest.mark.parametrize("folder", HOSTS)
def test_a_host_keeps_its_options_and_its_signed_run(folder):
    manifest = Manifest.load(f"{folder}/run.toml")
    manifest.check_signature()
    assert [manifest.protocol, manifest.run_id.hex()] == EXPECTED["manifests"][folder]
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id
    assert manifest.access.admit == "ticket"
    assert is_kept(f"{folder}/host.json", HostFolder(Path(folder).resolve()).load())


@pytest.mark.parametrize("folder", HOSTS)
def test_the_seeds_give_the_keys_of_the_owner_and_the_server(folder):
    assert Manifest.load(f"{folder}/run.toml").owner == key_of(f"{folder}/owner.key").peer_id
    address = RunAddress.parse(Path(folder, "address").read_text().strip())
    assert list(address.peer_ids) == [key_of(f"{folder}/identity.key").peer_id]


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["host", "member"])
def test_a_run_replays_to_the_same_state_and_credits(atoll, folder):
    assert is_part(EXPECTED["verify"][folder], atoll("verify", folder))


@pytest.mark.parametrize("folder", ["host", "member"])
def test_the_credits_and_events_of_a_folder_are_read(folder):
    credited = read_credits(Path(folder)).contributors()
    assert {peer: list(credit) for peer, credit in credited.items()} == EXPECTED["credits"][folder]
    log = Path(folder, "events.jsonl")
    assert list(read_events(log)) == list(map(json.loads, log.read_text().splitlines()))


def test_a_server_keeps_its_link():
    manifest = Manifest.load("host/run.toml")
    files = LinkFiles(Path("host"))
    link = files.read()
    assert files.is_private
    assert link.is_genuine(manifest.run_id, manifest.owner)
    assert (files.url(), link.secret) == (PAGE, SECRET)


def test_a_run_with_only_tickets_has_no_link_that_admits_nodes():
    assert LinkFiles(Path("tickets")).read() is None


@pytest.mark.parametrize("folder", ["host", "member"])
def test_the_replaced_link_stays_revoked_and_the_run_private(folder):
    book, _ = read_tickets(folder)
    replaced = decode(Path("replaced.ticket").read_bytes(), PrivateLink)
    current = LinkFiles(Path("host")).read()
    now = current.issue.issued
    assert replaced.secret == REPLACED_SECRET
    assert set(book.links) == {replaced.issue, current.issue}
    assert book.why_ended(replaced.issue.ticket, now) == "revoked"
    assert book.why_ended(current.issue.ticket, now) is None
    assert book.admits(key_of("member/identity.key").peer_id, now)
    assert not book.admits(key_of("noisy/identity.key").peer_id, now)


def test_a_member_remembers_the_new_link_and_its_badge():
    run_id = Manifest.load("member/manifest.toml").run_id
    invitation = LinkFiles(Path("host")).read().invitation(run_id)
    address = resolver.remembered(PAGE, Path("member"))
    assert (address.run_id, address.invitation.token()) == (run_id, invitation.token())
    remembered = directions.read(address, Path("member"))
    assert (remembered.page, remembered.secret) == (PAGE.rstrip("/"), SECRET)
    _, badge = read_tickets("member")
    assert (badge.claim.peer, badge.claim.ticket) == (key_of("member/identity.key").peer_id, invitation.ticket)


def test_the_packed_documents_of_a_member_are_read():
    data = Manifest.load("host/run.toml").data
    assert (data["converters"], data["reader"]) == (4, 5)
    assert describe_samples("member/data") == EXPECTED["samples"]


def test_a_copy_of_the_converted_text_gives_the_same_samples():
    Path("data").mkdir()
    shutil.copy("member/data/index", "data/index")
    assert describe_samples("data", "host/run.files/converted") == EXPECTED["samples"]


@pytest.mark.parametrize("folder", ["host", AUDITOR, "member"])
def test_the_audit_records_are_read_whole(folder):
    """A book that is not understood counts as empty, so nothing else would show the loss."""
    book, phase = AuditBook.read(Path(folder)), read_phases(folder)[-1]
    assert all(signed.is_genuine(phase.first.run_id, VERIFIER) for signed in book.all())
    assert is_part(EXPECTED["records"], {peer: by_field(record) for peer, record in book.records(phase).items()})


def test_an_auditor_keeps_its_findings():
    """Findings that are not understood count as none, and a cheat would start anew."""
    findings = describe_findings()
    assert is_part(EXPECTED["findings"], findings)
    assert findings[key_of("noisy/identity.key").peer_id]["failures"]


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")
def test_a_server_resumes_with_a_page_that_only_the_new_link_opens():
    load_or_create_identity("host/identity.key", key_of("host/identity.key"))
    for peers in Path("host").rglob("peers"):
        peers.unlink()  # Other programs may listen on those ports by now.
    listen, http = free_address(), free_address()
    server = ("--public-name", listen, "--listen", listen, "--http", http, "--no-observer")
    with runs_in(Path.cwd()) as runs:
        host = runs.start("host", "host", "--state", f"{HERE}/host", *server)
        host.wait_for("digest", digest=EXPECTED["verify"]["host"]["digest"])
        host.wait_for("web")
        assert ask(f"http://{http}", SECRET).address.invitation is not None
        for secret in (None, REPLACED_SECRET):
            with pytest.raises(PagePrivate):
                ask(f"http://{http}", secret)
        runs.stop("a host", host)
