"""What a node shows of audits, how it ends when it is removed, and the RAM that it leaves for its own."""

import asyncio
import json
from types import SimpleNamespace

import msgspec
import pytest

from atoll.bootstrap.hosting.observer_lines import ObserverLines
from atoll.bootstrap.hosting.services.service import NODE_FINAL_CODES
from atoll.node.reporting.wording.exit_summary import exit_summary
from atoll.node.runtime import removal
from atoll.node.runtime.auditing import equipment
from atoll.node.runtime.checks import resources
from atoll.node.runtime.options import NodeOptions
from atoll.node.sizing.audit import check_size
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.audit.records import FailedAudit, TrackRecord
from atoll.protocol.base.errors import Removed, ResourceError
from atoll.protocol.rules.phases import Phase
from atoll.protocol.watch.credits import CREDITS_FILE, Place, Tally
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.transport import Admission
from tests.support.manifests import new_manifest

from ..reporting.snapshots import PEER, lines

MODEL = {"width": 16, "heads": 2, "kv_heads": 2, "ffn": 32, "layers": 1, "context": 8}


def test_a_volunteer_hears_of_the_first_pass_and_of_being_named():
    audits = [(1, []), (2, []), (2, ["first", "second"])]
    events = ({"event": "audited", "passed": n, "failures": failures, "removed": False} for n, failures in audits)
    first, named = lines(enumerate(events), width=1000)
    assert "has passed an audit" in first
    assert "has failed 2 audits: first; second" in named


def test_a_volunteer_hears_that_its_credit_is_lowered():
    event = {"event": "audited", "passed": 0, "failures": [], "removed": False, "share": 0.4}
    (line,) = lines([(0, event)], width=1000)
    assert "lowered to 40% until it passes again" in line


def test_a_volunteer_hears_that_a_large_claim_is_withheld_and_that_it_is_confirmed():
    passed = {"event": "audited", "passed": 1, "failures": [], "removed": False}
    events = passed, passed | {"claim": "unconfirmed", "share": 0.13}, passed | {"claim": "confirmed"}
    _, withheld, confirmed = lines(enumerate(events), width=1000)
    assert "credited with 13% until audits confirm the rest" in withheld
    assert "all of its work again" in confirmed


def test_a_host_shows_the_audits_of_its_observer():
    event = {"event": "audit", "from": PEER, "outer_step": 3, "outcome": "failed", "test": "foreign"}
    line = ObserverLines().line(json.dumps(event).encode())
    assert line.startswith(f"observer: …{PEER[-6:]} has failed an audit: it states samples that were not leased")


def test_the_farewell_of_a_named_node_has_only_its_checked_tokens(small_corpus, tmp_path, monkeypatch):
    tally = Tally(Place.of(bytes(32), GENESIS), 3, 900, {PEER: (900, 3)})
    (tmp_path / CREDITS_FILE).write_bytes(msgspec.json.encode({0: tally}))
    record = TrackRecord(PEER, passed=1, checked_tokens=300, failed=(FailedAudit(0, 2, "replay"),))
    monkeypatch.setattr(AuditBook, "records", lambda book, phase: {PEER: record})
    phase = Phase.first_of(new_manifest(data=small_corpus, model=MODEL))
    address = RunAddress(bytes(32), [f"/ip4/127.0.0.1/tcp/9/p2p/{PEER}"])
    assert "credited with 300 tokens" in exit_summary(tmp_path, phase, PEER, address, is_interrupted=True)[0]


def test_a_removed_node_ends_while_it_runs_no_peer_and_is_not_restarted(monkeypatch):
    monkeypatch.setattr(removal, "STOP_TIMEOUT", 0.0)

    async def rest_for_ever():
        admission = Admission()
        session = SimpleNamespace(transport=SimpleNamespace(admission=admission), signer=SimpleNamespace(peer_id=PEER))
        admission.dismiss([PEER])
        admission.refuse(Removed("it has failed"))
        async with asyncio.timeout(30), removal.until_removed(session):
            await asyncio.Event().wait()

    with pytest.raises(Removed, match="it has failed") as raised:
        asyncio.run(rest_for_ever())
    assert raised.value.exit_code in NODE_FINAL_CODES


def test_an_auditor_begins_no_check_that_exceeds_the_free_memory(small_corpus, monkeypatch):
    manifest = new_manifest(data=small_corpus, model=MODEL)
    monkeypatch.setattr(equipment, "available_memory", lambda: 1e8)
    equipment.require_room(manifest, has_model=True)
    with pytest.raises(ResourceError, match=r"audits need .* of RAM"):
        equipment.require_room(manifest, has_model=False)


def test_a_node_that_audits_leaves_the_ram_for_that(small_corpus, monkeypatch):
    manifest = new_manifest(data=small_corpus, model=MODEL)
    monkeypatch.setattr(resources, "available_memory", lambda: 8e9)
    options = resources._beside_audits(NodeOptions(""), manifest, 0)
    assert options.memory_share == 8e9 - check_size(manifest).ram_on_cpu(has_model=False)
