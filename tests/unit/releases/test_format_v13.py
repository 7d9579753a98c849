"""The current code opens the files of protocol 13 that version 0.12.0 wrote (tests/fixtures/v13)."""

import hashlib
import json
import runpy
import shutil
from pathlib import Path

import numpy as np
import pytest
from safetensors.torch import load_file

from atoll.__main__ import run as run_command
from atoll.bootstrap.hosting.folder import HostFolder
from atoll.node.data.loader import open_samples
from atoll.node.lookup import directions, resolver
from atoll.node.models.catalog import spec_of
from atoll.node.reporting.events import read_events
from atoll.organiser.drafts.tables import Tables
from atoll.organiser.exports.saved_weights import read_weights
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.membership.ticket_book import TicketBook
from atoll.protocol.membership.ticket_file import TicketFile
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.credits import read_credits
from atoll.protocol.watch.link_files import LinkFiles
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.private_link import split_link

from ...releases.json_fields import is_part
from ...releases.stored import by_field, hash_batch, hash_tensors, is_kept, key_of, read_json, read_phases

FIXTURES = Path(__file__).parents[2] / "fixtures" / "v13"
HOSTS = [("extended", "host"), ("upgraded", "host")]
NODES = [("extended", "member"), ("script", "node")]


@pytest.fixture
def enter(tmp_path, monkeypatch):
    """Return a function that makes a copy of a stored run the working directory, and returns its expected values."""

    def enter_run(run):
        monkeypatch.chdir(shutil.copytree(FIXTURES / run, tmp_path / run))
        monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / run / "cache"))
        return read_json("expected.json")

    return enter_run


def describe_phases(folder):
    """Return each phase of a folder with all its settings, and the state and the sample with which it begins."""
    phases = [
        {
            "id": phase.id.hex(),
            "outer_step": phase.outer_step,
            "settings": phase.manifest.model_dump(mode="json", exclude_unset=True),
            "bases": [[base.digest.hex(), base.tokens, by_field(base.cursor)] for base in phase.bases],
        }
        for phase in read_phases(folder)
    ]
    return json.loads(json.dumps(phases, default=bytes.hex))


def describe_weights(path):
    """Return the newest weights of a state folder or of its checkpoints, with where they come from."""
    found = read_weights(Path(path))
    return {
        "params": hashlib.sha256(found.params.tobytes()).hexdigest(),
        "outer_step": found.metadata.outer_step,
        "tokens": found.metadata.tokens,
        "digest": found.metadata.digest,
        "protocol": found.provenance.protocol,
        "credits": found.provenance.credits,
    }


def describe_credits(folder):
    return {peer: list(credit) for peer, credit in read_credits(Path(folder)).contributors().items()}


def describe_audits(folder):
    records = AuditBook.read(Path(folder)).records(read_phases(folder)[-1])
    return {peer: by_field(record) for peer, record in records.items()}


def describe_samples(cache, path=None):
    """Return what a node has packed in ``cache``, or what the copy at ``path`` gives. The tokens are bytes."""
    tables = Tables.of(read_phases("host")[-1].manifest.model_dump())
    data = tables.data.model_copy(update={"path": path})
    samples = open_samples(data, spec_of(tables.model), Path(cache), is_fed=path is None)
    sequences = samples.schedule.units
    return {
        "sequences": sequences,
        "two_epochs": hash_batch(samples.batch(np.arange(2 * sequences))),
        "validation": [hash_batch(batch) for batch in samples.validation()],
    }


def describe_served_samples():
    """Return the samples of the files that the server hands out."""
    Path("data").mkdir()
    shutil.copy(Path("host/run.files", read_phases("host")[-1].manifest.data["files"]), "data/index")
    return describe_samples("data", "host/run.files/converted")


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
@pytest.mark.parametrize(("run", "path"), [*HOSTS, *NODES, ("extended", "member/checkpoints")])
def test_the_last_weights_are_read(enter, run, path):
    assert enter(run)["weights"][path] == describe_weights(path)


@pytest.mark.parametrize(("run", "folder"), HOSTS + NODES)
def test_the_credits_and_events_of_a_folder_are_read(enter, run, folder):
    assert enter(run)["credits"][folder] == describe_credits(folder)
    log = Path(folder, "events.jsonl")
    assert list(read_events(log)) == list(map(json.loads, log.read_text().splitlines()))


@pytest.mark.parametrize("run", ["extended", "upgraded"])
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


@pytest.mark.parametrize("run", ["extended", "upgraded"])
def test_the_files_that_a_host_serves_give_the_same_samples(enter, run):
    assert enter(run)["samples"] == describe_served_samples()


def test_the_prepared_files_that_a_member_has_packed_are_read(enter):
    assert enter("extended")["samples"] == describe_samples("member/data")


def test_an_extension_continues_the_finished_run(enter):
    enter("extended")
    finished, extended = read_phases("host")
    assert (finished.manifest.protocol, extended.manifest.protocol) == (13, 13)
    assert (finished.manifest.outer_steps, extended.outer_step, extended.manifest.outer_steps) == (3, 3, 2003)


def test_an_upgraded_run_keeps_the_weights_samples_and_audits_of_its_earlier_protocol(enter):
    expected = enter("upgraded")
    earlier = read_json(FIXTURES.with_name("v12") / "expected.json")
    outdated, upgraded = read_phases("host")
    assert (outdated.manifest.protocol, upgraded.manifest.protocol) == (12, 13)
    assert upgraded.bases[0].digest.hex() == earlier["verify"]["member"]["digest"]
    assert expected["samples"] == earlier["samples"]
    assert expected["audits"]
    assert is_part(expected["audits"], describe_audits("host"))


@pytest.mark.slow
def test_the_folder_of_a_script_exports_weights_that_its_model_loads(enter, atoll):
    expected = enter("script")
    atoll("export", "node", "-o", "export")
    assert hash_tensors("export/model.safetensors") == expected["export"]
    model = runpy.run_path("train.py")["new_model"]()
    model.load_state_dict(load_file("export/model.safetensors"))


def test_verify_counts_the_samples_of_a_script_as_samples(enter, capsys):
    enter("script")
    assert run_command(["verify", "node", "--no-replay"]) == 0
    report = capsys.readouterr().out
    assert ("\nsamples " in report, "tokens" in report) == (True, False)
