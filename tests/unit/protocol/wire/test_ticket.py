"""Tickets, badges and invitations, and the entries that peers keep about them."""

import random

import pytest
from msgspec.structs import astuple, replace

from atoll.protocol.base.errors import AddressError, PeerMisbehaved
from atoll.protocol.membership.ticket_book import TicketBook
from atoll.protocol.membership.ticket_exchange import FRAME_LIMIT, Hello
from atoll.protocol.membership.ticket_file import TicketFile
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.messages import MAX_BADGE, decode, encode
from atoll.protocol.wire.ticket import (
    LATEST,
    MAX_USES,
    ExtendedTicket,
    Invitation,
    Issue,
    Ticket,
    is_badge_of,
    is_genuine,
    make_badge,
    make_claim,
    make_issue,
    make_revocation,
    without_secrets,
)

from .invitations import ADDRESS, BOOTSTRAP, INVITATION, OWNER, PEER, RUN, SECOND


def badge(peer, granted=0, granter=BOOTSTRAP, invitation=INVITATION):
    return make_badge(RUN, granter, make_claim(RUN, invitation, peer), granted)


def test_an_invitation_is_a_run_address_that_does_not_print_its_secret():
    text = ADDRESS.with_secret()
    assert RunAddress.parse(f' "{text}".\n') == ADDRESS
    assert RunAddress.parse(str(ADDRESS)).invitation is None
    assert INVITATION.token()[:12] not in f"{ADDRESS} {ADDRESS!r}"
    assert repr(INVITATION.secret) not in repr(INVITATION)
    assert without_secrets(f"node {text} --json") == f"node {str(ADDRESS).replace('@', '+…@')} --json"
    assert INVITATION.secret not in encode(badge("a"))


def test_a_damaged_invitation_is_refused_without_quoting_the_secret():
    text, token = ADDRESS.with_secret(), INVITATION.token()
    start = text.index(token)
    for at in range(start, start + len(token) - 1):
        for damaged in (text[:at] + text[at + 1 :], text[:at] + "AB"[text[at] == "A"] + text[at + 1 :]):
            with pytest.raises(AddressError, match="damaged or cut short"):
                RunAddress.parse(damaged)
    with pytest.raises(AddressError, match="cut short") as caught:
        RunAddress.parse(text.partition("@")[0])
    assert token[-40:-10] not in str(caught.value)


def test_only_the_whole_chain_of_signatures_makes_a_badge():
    good = badge("a")
    assert is_badge_of(encode(good), "a", RUN, OWNER.peer_id)
    assert not is_badge_of(encode(good), "b", RUN, OWNER.peer_id)
    assert not is_badge_of(encode(good), "a", bytes(32), OWNER.peer_id)
    assert not is_badge_of(encode(good), "a", RUN, PEER.peer_id)
    reader = Invitation.issue(RUN, OWNER, [BOOTSTRAP.peer_id], uses=0, expires=1000)
    for forged in (
        replace(good, granted=1),
        badge("a", invitation=reader),
        badge("a", invitation=Invitation(INVITATION.ticket, bytes(32))),
        badge("a", invitation=Invitation(replace(INVITATION.ticket, uses=3), INVITATION.secret)),
        replace(make_revocation(RUN, OWNER, "0" * 16), ticket=INVITATION.ticket.id),
        make_revocation(RUN, BOOTSTRAP, INVITATION.ticket.id),
    ):
        assert not is_genuine(forged, RUN, OWNER.peer_id)
        with pytest.raises(PeerMisbehaved):
            TicketBook(RUN, OWNER.peer_id).add(forged)
    unnamed, signed = badge("a", granter=PEER), frozenset([PEER.peer_id])
    assert [is_genuine(unnamed, RUN, OWNER.peer_id, granters) for granters in (frozenset(), signed)] == [False, True]
    books = TicketBook(RUN, OWNER.peer_id), TicketBook(RUN, OWNER.peer_id, lambda: signed)
    assert [book.add(unnamed) for book in books] == [False, True]


def test_a_speed_is_signed_and_travels_with_its_ticket():
    fast = Invitation.issue(RUN, OWNER, [BOOTSTRAP.peer_id], uses=1, expires=1000, speed=3)
    assert Invitation.parse(fast.token()) == fast
    for invitation, speed in ((fast, 3), (INVITATION, 1)):
        issue = decode(encode(make_issue(RUN, OWNER, invitation.ticket, 1, "")), Issue)
        assert is_genuine(issue, RUN, OWNER.peer_id)
        assert issue.ticket.speed == speed
    forgeries = replace(fast.ticket, granted=4), ExtendedTicket(*astuple(INVITATION.ticket), 4)
    assert not any(is_genuine(ticket, RUN, OWNER.peer_id) for ticket in forgeries)
    assert type(Invitation.parse(INVITATION.token()).ticket) is Ticket, "stored tickets have five elements"


def test_the_largest_badge_fits_a_roster_and_a_hello():
    invitation = Invitation.issue(RUN, OWNER, [BOOTSTRAP.peer_id] * 16, uses=MAX_USES, expires=LATEST, speed=4)
    largest = badge(PEER.peer_id, 1000 * LATEST, invitation=invitation)
    assert is_badge_of(encode(largest), PEER.peer_id, RUN, OWNER.peer_id)
    assert len(encode(largest)) <= MAX_BADGE
    assert len(encode(Hello(largest, largest.claim, True, bytes(8)))) <= FRAME_LIMIT


def test_books_agree_whatever_the_order_of_their_entries():
    entries = [
        badge("a", 9),
        badge("b", 5),
        badge("a", 3, SECOND),
        badge("c", 5),
        badge("d", 7),
        badge("b", 6, SECOND),
        make_issue(RUN, OWNER, INVITATION.ticket, 1, "lab"),
    ]
    digests = set()
    for seed in range(50):
        book = TicketBook(RUN, OWNER.peer_id)
        for entry in random.Random(seed).sample(entries, len(entries)):
            book.add(entry)
        assert [peer for peer in "abcd" if book.admits(peer, 999)] == ["a", "b"], seed
        assert not any(map(book.add, entries))
        digests.add(book.digest)
    assert len(digests) == 1
    assert book.admits(SECOND.peer_id, 999)
    assert not book.admits("a", 1000)
    book.add(make_revocation(RUN, OWNER, INVITATION.ticket.id))
    assert not book.admits("a", 999)
    assert not book.admits(SECOND.peer_id, 999)


def test_a_damaged_file_is_reported_and_admits_nobody_else(tmp_path):
    file, own = TicketFile(tmp_path, RUN), badge("a")
    file.save(own, [own, badge("b")])
    (path,) = tmp_path.iterdir()
    data = path.read_bytes()
    for content, expected, warns in [
        (data, own, False),
        (b"", None, True),
        (data[:-9], None, True),
        (data[:-1] + bytes([data[-1] ^ 1]), own, True),
    ]:
        path.write_bytes(content)
        book, warnings = TicketBook(RUN, OWNER.peer_id), []
        assert file.load(book, warnings.append) == expected
        assert bool(warnings) == warns
        assert book.admits("b", 0) != warns
