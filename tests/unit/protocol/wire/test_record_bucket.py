"""Whose records a node keeps under one key of the DHT."""

import random

from atoll.protocol.wire.record_bucket import Shelf, Term
from atoll.protocol.wire.transport import PeerId

OWN = PeerId("own")


def shelf(places: int, seed: int = 0) -> Shelf:
    return Shelf(places, OWN, random.Random(seed).choice)


def peers(kept: Shelf, now: float) -> set[str]:
    return {peer for peer, _, _ in kept.live(now)}


def test_only_a_newer_record_takes_the_place_of_one() -> None:
    kept, peer = shelf(10), PeerId("a")
    assert kept.put(peer, b"2", Term(2, 60), 5)
    assert not kept.put(peer, b"1", Term(1, 3600), 5), "older, however long it lasts"
    assert not kept.put(peer, b"other", Term(2, 3600), 5)
    assert kept.put(peer, b"2", Term(2, 60), 5), "it is here"
    assert not kept.put(peer, b"3", Term(3, 4), 5), "expired"
    assert kept.has(peer, b"2")
    assert kept.put(peer, b"4", Term(4, 10), 5), "newer, however soon it ends"
    assert [(value, term) for _, value, term in kept.live(6)] == [(b"4", Term(4, 10))]
    assert not peers(kept, 10)
    assert kept.put(peer, b"1", Term(1, 3600), 10), "the newer one has gone"


def test_a_record_of_the_future_gives_way_to_one_of_the_present() -> None:
    """A node whose clock had been ahead was not found until the time had come that it had thought it was."""
    kept, peer = shelf(10), PeerId("a")
    assert kept.put(peer, b"ahead", Term(1200, 1260), 0)
    assert kept.put(peer, b"right", Term(5, 65), 5)
    assert not kept.put(peer, b"ahead", Term(1200, 1260), 5)
    assert kept.put(peer, b"next", Term(15, 75), 15)


def test_a_record_stored_again_and_again_takes_one_place() -> None:
    kept = shelf(10)
    for _ in range(1000):
        kept.put(PeerId("a"), b"1", Term(1, 3600), 5)
    assert len(kept) == 1


def test_who_has_been_here_for_long_is_not_thrown_out_by_strangers() -> None:
    kept = shelf(100)
    honest = {f"honest {index}" for index in range(50)}
    for name in sorted(honest):
        kept.put(PeerId(name), b"", Term(0, 60), 0)
    kept.put(OWN, b"", Term(0, 60), 0)
    for index in range(3000):
        now = 10 * (index // 100)
        if index % 100 == 0:  # the honest ones come again, the strangers' records last an hour
            for name in sorted(honest | {OWN}):
                assert kept.put(PeerId(name), b"", Term(now, now + 60), now)
        assert kept.put(PeerId(f"stranger {index}"), b"", Term(now, now + 3600), now)
        assert len(kept) <= 100
    assert honest | {OWN} <= peers(kept, 290)


def test_a_full_shelf_takes_newcomers_in_and_forgets_the_expired_first() -> None:
    kept = shelf(100)
    for index in range(100):
        kept.put(PeerId(f"old {index}"), b"", Term(0, 10 if index % 2 else 3600), 0)
    assert kept.put(PeerId("new"), b"", Term(20, 60), 20)
    assert len(kept) == 51
    for index in range(49):
        kept.put(PeerId(f"more {index}"), b"", Term(20, 60), 20)
    assert kept.put(PeerId("last"), b"", Term(20, 60), 20)
    assert {f"old {index}" for index in range(0, 100, 2)} | {"last"} <= peers(kept, 20)


def test_who_was_away_begins_anew() -> None:
    kept = shelf(4)
    for name in "abcd":
        kept.put(PeerId(name), b"", Term(0, 10 if name == "a" else 60), 0)
    kept.put(PeerId("a"), b"", Term(20, 60), 20)
    assert [peer for peer, _, _ in kept.live(20)] == ["b", "c", "d", "a"]
