"""Whose records count, and what follows from them."""

import pytest

from atoll.protocol.audit import book as book_module
from atoll.protocol.audit.book import AuditBook
from atoll.protocol.audit.records import Activity, FailedAudit, ShortRecord, TrackRecord, UnconfirmedRecord, sign_record
from atoll.protocol.base.errors import ManifestError, PeerMisbehaved
from atoll.protocol.rules.phases import Phase, base_at
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS

from ....simulated.arithmetic import ArithmeticToy
from ....simulated.tickets import OWNER

AUDITOR, SUCCESSOR, CHEAT = (Ed25519Signer.from_seed(bytes([seed]) * 32) for seed in (7, 8, 9))
MANIFEST = ArithmeticToy().manifest.replace(audit={"auditor": AUDITOR.peer_id, "remove": True}).sign(OWNER)
FIRST = Phase.first_of(MANIFEST)


def named(peer=CHEAT.peer_id, phase=0):
    return TrackRecord(peer, passed=1, checked_tokens=100, failed=(FailedAudit(phase, 5, "replay", 0.0, 0.5),))


def signed(record, serial=1, auditor=AUDITOR, run_id=MANIFEST.run_id):
    return sign_record(run_id, record, serial, auditor)


def after(phase, **changes):
    base = base_at(phase.manifest, GENESIS, bytes(32), 0, 0)
    transition = phase.next_transition("set", [base], now=0, settings=phase.manifest.replace(**changes))
    return phase.followed_by(transition, bytes([transition.number]) * 32)


@pytest.fixture
def book():
    book = AuditBook()
    assert book.add([signed(named(), serial=5)], FIRST, OWNER)
    return book


def test_a_named_member_is_removed_and_keeps_only_its_checked_credit(book):
    assert book.removed(FIRST)[CHEAT.peer_id].credited(1000) == 100


def test_nobody_else_can_sign_a_record_or_bring_back_an_older_one(book):
    clean = TrackRecord(CHEAT.peer_id)
    assert not book.add([signed(clean, 9, CHEAT), signed(clean, 4)], FIRST, OWNER)
    with pytest.raises(PeerMisbehaved):
        book.add([signed(clean, 9, run_id=bytes(32))], FIRST, OWNER)
    assert CHEAT.peer_id in book.removed(FIRST)


@pytest.mark.parametrize(
    "changes",
    [
        {"audit": {"remove": False}},
        {"audit": {"auditor": ""}},
        {"access": {"admit": "list", "peers": [CHEAT.peer_id, AUDITOR.peer_id]}},
    ],
)
def test_without_the_permission_or_with_an_access_list_a_member_is_only_named(book, changes):
    phase = after(FIRST, **changes)
    assert book.removed(phase) == {}
    assert book.records(phase)[CHEAT.peer_id].is_named


def test_a_pardon_voids_earlier_failures_but_not_later_ones(book):
    pardoned = after(FIRST, audit={"pardoned": [f"{CHEAT.peer_id}@1"]})
    assert book.records(pardoned)[CHEAT.peer_id].credited(1000) == 1000
    book.add([signed(named(phase=1), serial=6)], pardoned, OWNER)
    assert CHEAT.peer_id in book.removed(pardoned)


def test_a_share_lowers_the_credit_until_a_pardon_and_removes_nobody():
    book = AuditBook()
    book.add([signed(ShortRecord(CHEAT.peer_id, share=0.4))], FIRST, OWNER)
    stored = AuditBook()
    stored.load(book.dump())
    assert stored.records(FIRST)[CHEAT.peer_id].credited(1000) == 400
    assert stored.removed(FIRST) == {}
    pardoned = after(FIRST, audit={"pardoned": [f"{CHEAT.peer_id}@1"]})
    assert stored.records(pardoned)[CHEAT.peer_id].credited(1000) == 1000


def test_an_unconfirmed_claim_lowers_the_credit_until_a_pardon_and_is_no_finding():
    book = AuditBook()
    book.add([signed(UnconfirmedRecord(CHEAT.peer_id, passed=3, share=0.125))], FIRST, OWNER)
    stored = AuditBook()
    stored.load(book.dump())
    record = stored.records(FIRST)[CHEAT.peer_id]
    assert (record.credited(1000), record.is_trusted, record.can_be_pardoned) == (125, True, True)
    assert not record.has_lost_credit
    pardoned = after(FIRST, audit={"pardoned": [f"{CHEAT.peer_id}@1"]})
    assert stored.records(pardoned)[CHEAT.peer_id].credited(1000) == 1000


@pytest.mark.parametrize("dated", [2, 1_000_000])
@pytest.mark.parametrize("successor", ["", SUCCESSOR.peer_id])
def test_a_failure_that_is_dated_after_its_auditors_last_phase_never_counts(dated, successor):
    book = AuditBook()
    book.add([signed(named(phase=dated))], FIRST, OWNER)
    phase = after(FIRST, audit={"auditor": successor})
    for seed in range(3):
        assert book.records(phase)[CHEAT.peer_id].credited(1000) == 1000
        phase = after(phase, budget={"rounds": 50 + seed})


def test_a_former_auditor_removes_nobody_where_seats_are_earned(book):
    first = Phase.first_of(MANIFEST.replace(access={"admit": "earned"}, round={"allowance": 1}))
    assert list(book.removed(first)) == [CHEAT.peer_id]
    phase = after(first, audit={"auditor": ""})
    book.add([signed(named("victim"), 6, run_id=first.first.run_id)], phase, OWNER)
    assert book.removed(phase) == {}


def test_a_new_auditor_takes_over_no_report(book):
    book.add([signed(Activity(audits=2**63 - 1, obstacle="none works"), 2**62)], FIRST, OWNER)
    assert book.activity(after(FIRST, audit={"auditor": ""})).obstacle == "none works"
    phase = after(FIRST, audit={"auditor": SUCCESSOR.peer_id})
    assert (book.activity(phase), book.active_at(phase)) == (Activity(), None)


def test_a_replaced_auditor_can_accuse_nobody_new(book):
    phase = after(FIRST, audit={"auditor": SUCCESSOR.peer_id})
    assert not book.add([signed(named("victim"), serial=2**62)], phase, OWNER)
    assert list(book.removed(phase)) == [CHEAT.peer_id]
    assert book.add([signed(TrackRecord(CHEAT.peer_id), 1, SUCCESSOR)], phase, OWNER)
    assert book.removed(phase) == {}


def test_removed_identities_cannot_crowd_out_the_records_of_others(book, monkeypatch):
    monkeypatch.setattr(book_module, "MAX_NAMED", 3)
    book.add([signed(TrackRecord("honest", passed=1), 6)], FIRST, OWNER)
    book.add([signed(named(f"cheat{n}"), 7 + n) for n in range(10)], FIRST, OWNER)
    assert list(book.records(FIRST)) == ["honest", "cheat7", "cheat8", "cheat9"]


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x91\x90", b"\x91" * 100_000])
def test_a_damaged_file_gives_an_empty_book(data):
    book = AuditBook()
    book.load(data)
    assert book.all() == []


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({"data": {"source": "private"}}, "private data"),
        ({"model": {"source": "module"}}, "its own training loop"),
        ({"round": {"robust": False, "allowance": 0}}, "round.robust = false"),
    ],
)
def test_a_manifest_that_cannot_be_audited_is_refused_by_name(changes, name):
    with pytest.raises(ManifestError, match=name):
        MANIFEST.replace(**changes)
