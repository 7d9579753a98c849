"""The current code opens the folders of the servers and nodes that releases wrote, from tests/fixtures/v13 on."""

import json
from pathlib import Path

import pytest

from atoll.bootstrap.hosting.folder import HostFolder
from atoll.node.lookup import directions, resolver
from atoll.node.reporting.events import read_events
from atoll.protocol.membership.ticket_book import TicketBook
from atoll.protocol.membership.ticket_file import TicketFile
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.link_files import LinkFiles
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.private_link import split_link

from ...releases.json_fields import is_part
from ...releases.stored import is_kept, key_of
from .descriptions import describe_credits, describe_phases, describe_samples, describe_served_samples, describe_weights

HOSTED = ["v13/extended", "v13/upgraded", "v14/chats", "v14/unconfirmed"]
WITH_MEMBER = ["v13/extended", "v14/chats"]
HOSTS = [(run, "host") for run in HOSTED]
NODES = [*((run, "member") for run in WITH_MEMBER), ("v13/script", "node")]
CHECKPOINTS = [(run, "member/checkpoints") for run in WITH_MEMBER]


def read_tickets(folder):
    """Return the tickets that a folder knows, and its own badge."""
    manifest = Manifest.load(f"{folder}/manifest.toml")
    book = TicketBook(manifest.run_id, manifest.owner)
    return book, TicketFile(Path(folder), manifest.run_id).load(book, pytest.fail)


@pytest.mark.parametrize(("run", "folder"), HOSTS + NODES)
def test_a_folder_keeps_its_signed_run_and_every_phase(enter, run, folder):
    expected = enter(run)
    manifest = Manifest.load(f"{folder}/manifest.toml")
    manifest.check_signature()
    assert manifest.run_id.hex() == expected["phases"][0]["id"]
    assert Manifest.from_toml(manifest.to_toml()).run_id == manifest.run_id
    assert is_part(expected["phases"], describe_phases(folder))


@pytest.mark.slow
@pytest.mark.parametrize(("run", "folder"), HOSTS + NODES)
def test_a_run_replays_to_the_same_state_and_credits(enter, atoll, run, folder):
    expected = enter(run)
    assert is_part(expected["verify"][folder], atoll("verify", folder))


@pytest.mark.slow
@pytest.mark.parametrize(("run", "path"), [*HOSTS, *NODES, *CHECKPOINTS])
def test_the_last_weights_are_read(enter, run, path):
    assert enter(run)["weights"][path] == describe_weights(path)


@pytest.mark.parametrize(("run", "folder"), HOSTS + NODES)
def test_the_credits_and_events_of_a_folder_are_read(enter, run, folder):
    assert enter(run)["credits"][folder] == describe_credits(folder)
    log = Path(folder, "events.jsonl")
    assert list(read_events(log)) == list(map(json.loads, log.read_text().splitlines()))


@pytest.mark.parametrize("run", HOSTED)
def test_a_host_keeps_its_options_its_link_and_its_keys(enter, run):
    expected = enter(run)
    assert is_kept("host/host.json", HostFolder(Path("host").resolve()).load())
    manifest = Manifest.load("host/run.toml")
    assert (manifest.run_id.hex(), manifest.owner) == (expected["phases"][0]["id"], key_of("host/owner.key").peer_id)
    files = LinkFiles(Path("host"))
    link = files.read()
    assert files.is_private
    assert link.is_genuine(manifest.run_id, manifest.owner)
    assert (files.url(), link.secret) == split_link(expected["link"])
    address = RunAddress.parse(Path("host/invitation").read_text().strip())
    assert list(address.peer_ids) == [key_of("host/identity.key").peer_id]
    assert address.invitation.token() == link.invitation(manifest.run_id).token()
    book, _ = read_tickets("host")
    assert book.admits(key_of("member/identity.key").peer_id, link.issue.issued)


@pytest.mark.parametrize(("run", "folder"), NODES)
def test_a_node_remembers_its_link_and_its_badge(enter, run, folder):
    expected = enter(run)
    page, secret = split_link(expected["link"])
    address = resolver.remembered(page, Path(folder))
    assert address.run_id.hex() == expected["phases"][0]["id"]
    remembered = directions.read(address, Path(folder))
    assert (remembered.page, remembered.secret) == (page.rstrip("/"), secret)
    _, badge = read_tickets(folder)
    assert badge.claim.peer == key_of(f"{folder}/identity.key").peer_id
    assert badge.claim.ticket == address.invitation.ticket


@pytest.mark.parametrize("run", HOSTED)
def test_the_files_that_a_host_serves_give_the_same_samples(enter, run):
    assert enter(run)["samples"] == describe_served_samples()


@pytest.mark.slow
@pytest.mark.parametrize("run", WITH_MEMBER)
def test_the_prepared_files_that_a_member_has_packed_are_read(enter, run):
    assert enter(run)["samples"] == describe_samples("member/data")
