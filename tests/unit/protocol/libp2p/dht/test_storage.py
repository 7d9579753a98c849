"""What one node has of the run's records."""

import asyncio
import random
from collections.abc import Collection

import pytest

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.libp2p.dht.messages import MAX_SUBKEYS, MAX_VALUE, pack_dictionary, unpack_dictionary
from atoll.protocol.libp2p.dht.storage import MAX_EXPIRES, SWEEP_EVERY, DhtRecords
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.record_bucket import Term
from atoll.protocol.wire.transport import PeerId

KEY, OWN, NOW = b"key", PeerId("own"), 1000.0


class Gate:
    """A record is the peer's name and when it was issued; it counts for a minute."""

    def __init__(self, strangers: Collection[str] = ()) -> None:
        self.strangers = strangers
        self.asked = 0

    def admits(self, peer: PeerId) -> bool:
        return peer not in self.strangers

    def term(self, key: bytes, peer: PeerId, value: bytes) -> Term | None:
        self.asked += 1
        name, _, issued = value.decode().partition("@")
        return Term(float(issued), float(issued) + 60) if name == peer else None


def records(gate: Gate | None = None, now: list[float] | None = None) -> DhtRecords:
    clock = now or [NOW]
    return DhtRecords(OWN, [KEY], gate or Gate(), lambda: clock[0], random.Random(0).choice)


def value(peer: str, issued: float = NOW) -> bytes:
    return f"{peer}@{issued}".encode()


def test_the_own_record_is_held_for_whoever_asks() -> None:
    ours = records()
    assert ours.held(KEY) is None
    assert ours.publish(KEY, b"other@1000", 60) is None
    assert ours.publish(KEY, value("own"), 60) == NOW + 60
    held = ours.held(KEY)
    assert held is not None
    assert unpack_dictionary(held[0]) == [("own", encode(value("own")), NOW + 60)]
    assert ours.read(KEY) == {"own": value("own")}
    for number in range(2 * MAX_SUBKEYS):
        assert ours.keep(KEY, PeerId(f"{number}"), encode(f"{number}"), encode(value(f"{number}")), 0.0)
    assert ours.read(KEY)[OWN] == value("own")
    assert ours.held(b"another key") is None
    assert not ours.keep(b"another key", PeerId("1"), encode("1"), encode(value("1")), 0.0)


def test_the_newest_record_of_a_peer_counts_wherever_it_lies() -> None:
    clock = [NOW]
    ours = records(now=clock)
    ours.keep(KEY, PeerId("a"), encode("a"), encode(value("a", NOW - 10)), 9e9)
    ours.keep(KEY, PeerId("b"), encode("b"), encode(value("b", NOW)), 9e9)
    found = pack_dictionary([("a", value("a", NOW - 5), 0.0), ("b", value("b", NOW - 5), 9e9)])
    asyncio.run(ours.take(KEY, found))
    assert ours.read(KEY) == {"a": value("a", NOW - 5), "b": value("b", NOW)}
    clock[0] = NOW + 56
    assert ours.read(KEY) == {"b": value("b", NOW)}, "whatever was said beside the records"


def test_a_few_wrong_records_spoil_nothing_and_many_end_the_reading() -> None:
    strangers = {f"stranger {number}" for number in range(1000)}
    gate = Gate(strangers)
    ours = records(gate)
    few = [("x", b"wrong@1", 9e9)] * 5 + [(peer, b"wrong@1", 9e9) for peer in sorted(strangers)]
    asyncio.run(ours.take(KEY, pack_dictionary([*few, ("a", value("a"), 9e9)])))
    assert ours.read(KEY) == {"a": value("a")}
    assert gate.asked == 6
    with pytest.raises(PeerMisbehaved, match="not valid"):
        asyncio.run(ours.take(KEY, pack_dictionary([("x", b"wrong@1", 9e9)] * 1000)))
    assert gate.asked < 20


def test_a_function_may_decide_and_goes_by_what_is_stated() -> None:
    ours = DhtRecords(OWN, [KEY], lambda key, peer, value, expires: value == b"good", lambda: NOW, random.choice)
    a = PeerId("a")
    for expires in (NOW - 1, NOW + 2 * MAX_EXPIRES, float("nan"), float("inf")):
        assert not ours.keep(KEY, a, encode(a), encode(b"good"), expires)
    assert not ours.keep(KEY, a, encode(a), encode(b"bad"), NOW + 60)
    assert not ours.keep(KEY, a, encode(a), encode(bytes(MAX_VALUE)), NOW + 60)
    assert ours.keep(KEY, a, encode(a), encode(b"good"), NOW + 60)
    assert ours.publish(KEY, b"good", 1e9) == NOW + MAX_EXPIRES


def test_records_from_the_future_are_passed_over_and_nobody_is_blamed() -> None:
    """Where this machine's clock is hours behind all are: it must still learn whom to ask for the time. And a few that
    one clock just takes must not hide all others from who goes by another."""
    now = [NOW]
    ours = records(now=now)
    late = [(f"{number}", value(f"{number}", NOW + 2 * MAX_EXPIRES), 0.0) for number in range(60)]
    dictionary = pack_dictionary([*late, ("peer", value("peer"), 0.0)])
    asyncio.run(ours.take(KEY, dictionary))
    assert ours.read(KEY) == {"peer": value("peer")}
    assert not ours.keep(KEY, PeerId("1"), encode("1"), encode(late[1][1]), 0.0)
    now[0] += 2 * MAX_EXPIRES
    asyncio.run(ours.take(KEY, dictionary))
    assert len(ours.read(KEY)) == 60


def test_expired_records_go_even_if_nothing_is_stored_under_their_key_again() -> None:
    now, later_key = [NOW], bytes(20)
    ours = records(now=now)
    ours.add_keys([later_key])
    assert ours.keep(KEY, PeerId("gone"), encode("gone"), encode(value("gone")), NOW + 60)
    now[0] += SWEEP_EVERY
    assert ours.keep(KEY, PeerId("here"), encode("here"), encode(value("here", now[0])), now[0] + 60)
    ours.publish(later_key, value("own", now[0]), 60)
    assert (len(ours._held[KEY]), list(ours.read(KEY))) == (1, ["here"])
