"""Whom to look for: who is missed is found, whoever stands before."""

import random

from atoll.protocol.libp2p.peers.address_book import MISSED_AFTER, MOST, Acquaintances
from atoll.protocol.wire.transport import PeerId

AT = ["/ip4/192.0.2.1/tcp/4001"]


def names(kind: str, count: int) -> list[PeerId]:
    return [PeerId(f"{kind}{number}") for number in range(count)]


def test_who_was_heard_of_lately_is_not_missed() -> None:
    book = Acquaintances()
    near, lost = names("near", 5), names("lost", 3)
    for peer in [*near, *lost]:
        book.heard(peer, AT, 0.0)
    later = MISSED_AFTER + 1
    for peer in near[1:]:
        book.heard(peer, AT, later)
    chance = random.Random(1)
    assert set(book.missed(later, {near[0]}, 4, chance)) == set(lost), "neighbours of the DHT need no greeting"
    book.answered(lost[0], later)
    assert set(book.missed(later, {near[0]}, 4, chance)) == set(lost[1:])
    assert book.missed(later + MISSED_AFTER + 1, (), 0, chance) == []


def test_the_lost_half_is_greeted_first_after_a_partition() -> None:
    book = Acquaintances()
    for number, peer in enumerate([*names("old", 500), *names("lost", 2)]):
        book.heard(peer, AT, float(number))
    missed = book.missed(1000.0, (), 4, random.Random(2))
    assert set(missed[:2]) == set(names("lost", 2))
    assert len(set(missed)) == 4


def test_nobody_is_out_of_the_question() -> None:
    """A thousand who came later and are dead: those before them are found all the same, and not after all of them."""
    book = Acquaintances()
    lost, dead = set(names("lost", 8)), names("dead", 1000)
    for number, peer in enumerate([*sorted(lost), *dead]):
        book.heard(peer, AT, float(number))
    chance = random.Random(3)
    for _ in range(250):
        missed = book.missed(10_000.0, (), 4, chance)
        assert len(set(missed)) == 4
        if lost.intersection(missed):
            return
        for peer in missed:
            book.in_vain(peer)
    raise AssertionError("none of the lost half was greeted in half of the turns that all others take")


def test_memory_has_a_bound_and_a_file_does_not_displace_what_was_heard() -> None:
    book = Acquaintances(most=3)
    for number, peer in enumerate(names("p", 5)):
        book.heard(peer, AT, float(number))
    assert len(book) == 3
    assert book.addresses(PeerId("p0")) == []
    assert book.newest(2, {PeerId("p4")}) == ["p3", "p2"]
    book.of_old(PeerId("old"), AT)
    assert book.addresses(PeerId("old")) == []
    roomy = Acquaintances()
    roomy.heard(PeerId("p"), AT, 5.0)
    roomy.of_old(PeerId("p"), ["/ip4/192.0.2.9/tcp/9"])
    roomy.of_old(PeerId("old"), AT)
    assert roomy.addresses(PeerId("p")) == AT
    assert roomy.missed(5.0, (), 4, random.Random(4)) == ["old"], "at once: nothing has been heard of it"
    assert MOST >= 4096
