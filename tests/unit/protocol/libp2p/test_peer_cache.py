"""Peers on disk: what was met is found again, whatever happens to the file."""

from pathlib import Path

from atoll.protocol.libp2p.peers.peer_cache import AWAY, FILE, KEPT, OFTEN, PeerBook
from atoll.protocol.wire.identity import Ed25519Signer

PEERS = [Ed25519Signer.from_seed(bytes([i]) * 32).peer_id for i in range(2 * KEPT)]


def addresses(*numbers: int) -> dict[str, list[str]]:
    return {PEERS[i]: [f"/ip4/192.0.2.{i + 1}/tcp/4001"] for i in numbers}


def test_what_was_noted_is_loaded(tmp_path: Path) -> None:
    assert PeerBook(tmp_path).load() == []
    PeerBook(tmp_path).note(addresses(0, 1))
    assert PeerBook(tmp_path).load() == [f"/ip4/192.0.2.{i + 1}/tcp/4001/p2p/{PEERS[i]}" for i in (0, 1)]
    assert [path.name for path in tmp_path.iterdir()] == [FILE]


def test_it_keeps_those_it_has_and_a_bounded_number(tmp_path: Path) -> None:
    book = PeerBook(tmp_path)
    book.note(addresses(5, 6))
    book.note(addresses(*range(KEPT + 4)))
    kept = [line.rsplit("/", 1)[1] for line in book.load()]
    assert len(kept) == KEPT
    assert kept[:2] == [PEERS[5], PEERS[6]]
    before = (tmp_path / FILE).stat().st_ino
    book.note(addresses(*reversed(range(KEPT + 4))))
    assert (tmp_path / FILE).stat().st_ino == before, "nothing new is no reason to write"
    book.note({})
    assert len(book.load()) == KEPT, "alone for a while, it does not forget the others"


def test_a_restart_in_an_outage_keeps_those_who_are_away(tmp_path: Path) -> None:
    PeerBook(tmp_path).note(addresses(*range(KEPT)))
    before = PeerBook(tmp_path).load()
    again = PeerBook(tmp_path)
    again.note(addresses(3))
    assert sorted(again.load()) == sorted(before)
    again.note(addresses(3, KEPT))
    kept = [line.rsplit("/", 1)[1] for line in again.load()]
    assert kept[:2] == [PEERS[3], PEERS[KEPT]], "one who is there has the place of one who is not"
    assert len(kept) == KEPT


def test_half_of_a_swarm_does_not_displace_the_other(tmp_path: Path) -> None:
    """In a partition those who are away are the ones to be found again."""
    PeerBook(tmp_path).note(addresses(*range(KEPT)))
    again = PeerBook(tmp_path)
    again.note(addresses(*range(KEPT, 2 * KEPT)))
    kept = {line.rsplit("/", 1)[1] for line in again.load()}
    assert len(kept) == KEPT
    assert len(kept.intersection(PEERS[:KEPT])) == AWAY


def test_a_few_are_greeted_often_and_the_others_now_and_then(tmp_path: Path) -> None:
    PeerBook(tmp_path).note(addresses(*range(OFTEN + 5)))
    often, known = PeerBook(tmp_path).seeds()
    assert [line.rsplit("/", 1)[1] for line in often] == PEERS[:OFTEN]
    assert [line.rsplit("/", 1)[1] for line in known] == PEERS[OFTEN : OFTEN + 5]
    assert often + known == PeerBook(tmp_path).load()


def test_the_dead_are_not_greeted_often_for_ever(tmp_path: Path) -> None:
    """They are too few to lose their places, and were there first."""
    PeerBook(tmp_path).note(addresses(*range(OFTEN)))
    again = PeerBook(tmp_path)
    again.note(addresses(*range(OFTEN, 2 * OFTEN - 1)))
    often, known = PeerBook(tmp_path).seeds()
    assert [line.rsplit("/", 1)[1] for line in often] == [*PEERS[OFTEN : 2 * OFTEN - 1], PEERS[0]]
    assert [line.rsplit("/", 1)[1] for line in known] == PEERS[1:OFTEN]
    # In an outage nobody is there, and the last that were keep the first places.
    again.note({})
    assert PeerBook(tmp_path).seeds() == (often, known)


def test_damage_and_no_room_are_no_errors(tmp_path: Path) -> None:
    good = f"/ip4/192.0.2.1/tcp/4001/p2p/{PEERS[0]}"
    (tmp_path / FILE).write_bytes(b"\xff\x00 nonsense\n/ip4/1.2.3.4/tcp/1\n" + good.encode() + b"\n/ip4/1.2.3")
    assert PeerBook(tmp_path).load() == [good]
    PeerBook(tmp_path / "nowhere").note(addresses(0))
    assert not (tmp_path / "nowhere").exists()
