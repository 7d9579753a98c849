"""Leases from allotments are disjoint, stay together, and use up one epoch before the next."""

import random
from collections import defaultdict
from types import SimpleNamespace

import numpy as np
import pytest

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.rules.allotments import REST, allot, allotted_to, cursor_after, cursor_before, epoch_units
from atoll.protocol.wire.cursor import MAX_CURSOR_BYTES, MAX_HOLDERS, MAX_RANGES, Allotment, Cursor, Cursors, leased_at
from atoll.protocol.wire.messages import decode, encode


def rules(units, max_lease=400):
    return SimpleNamespace(data={"epoch_units": units}, round=SimpleNamespace(max_lease=max_lease))


class Chain:
    def __init__(self, units, cursor=0):
        self.manifest, self.cursor, self.leased = rules(units), cursor, defaultdict(list)

    def commit(self, wants):
        seal = SimpleNamespace(members=[SimpleNamespace(peer=peer, want=want) for peer, want in wants.items()])
        leases, cursors = allot(seal, self.cursor, self.manifest)
        body = SimpleNamespace(leases=leases, cursor=decode(encode(cursors), Cursors))
        assert cursor_before(body) == self.cursor
        self.cursor = cursor_after(body)
        for lease in leases:
            self.leased[seal.members[lease.member].peer].append((lease.span.start, lease.span.count))
        return leases

    def units(self, *peers):
        spans = [span for peer in peers or self.leased for span in self.leased[peer]]
        return np.concatenate([np.arange(start, start + count) for start, count in spans])


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("seed", range(12))
def test_no_unit_is_leased_twice_and_an_epoch_is_used_up_whoever_comes_and_goes(seed):
    draw = random.Random(seed)
    units = draw.choice([400, 3001, 20_000])
    chain, speeds = Chain(units), {}
    while leased_at(chain.cursor) < 3 * units:
        if not speeds or draw.random() < 0.2:
            speeds[f"p{draw.random()}"] = draw.choice([1, 5, 40, 100, 900])
        if len(speeds) > 1 and draw.random() < 0.12:
            del speeds[draw.choice(list(speeds))]
        wants = {peer: draw.randint(0, 2 * speed) for peer, speed in speeds.items() if draw.random() < 0.9}
        if chain.commit(wants):
            leased = chain.units()
            assert len(np.unique(leased)) == len(leased) == leased_at(chain.cursor)
            assert all(units - count <= units / REST for count in np.bincount(leased // units)[:-1])


@pytest.mark.parametrize("speeds", [[50] * 8, [50] * 5, [100, 100, 60, 50, 50, 30, 10, 2]], ids=str)
def test_a_peer_needs_little_more_than_its_share_of_the_files(speeds):
    chain, size = Chain(100_000), 1000
    while leased_at(chain.cursor) < 100_000:
        chain.commit({f"p{number}": speed for number, speed in enumerate(speeds)})
    files = [len(np.unique(chain.units(peer) // size)) for peer in chain.leased]
    assert sum(files) <= 100 + 4 * len(speeds)
    assert all(count <= 1.25 * 100 * speed / sum(speeds) + 5 for count, speed in zip(files, speeds, strict=True))


def test_a_peer_knows_its_leases_ten_rounds_ahead_also_between_epochs():
    chain, known, surprises = Chain(40_000), [], 0
    for _ in range(300):
        leases = chain.commit({f"p{number}": 50 for number in range(8)})
        known.append(allotted_to("p3", chain.cursor))
        for lease in (lease for lease in leases if lease.member == 3 and len(known) > 10):
            surprises += not any(start <= lease.span.start < start + count for start, count in known[-11])
    assert surprises == 0


def test_a_crowd_gets_its_leases_although_the_table_is_full():
    chain = Chain(10**6)
    for first in range(0, 320, 32):
        assert sum(lease.span.count for lease in chain.commit({f"p{first + n}": 10 for n in range(32)})) == 320
    assert len(chain.cursor.allotments) == MAX_HOLDERS
    assert len(np.unique(chain.units())) == 3200
    largest = Allotment(b"abcd", 2**62, ((2**62, 2**62),) * MAX_RANGES)
    assert len(encode(Cursor(2**62, (largest,) * MAX_HOLDERS))) <= MAX_CURSOR_BYTES


def test_allotments_can_be_turned_on_and_off_between_phases():
    chain = Chain(2000, cursor=700)
    for commit in range(60):
        chain.manifest = rules(2000 if commit < 5 else 0)
        chain.commit({"a": 50, "b": 20})
    leased = chain.units()
    assert len(np.unique(leased)) == len(leased) == 60 * 70
    assert leased.min() == 700
    assert np.isin(np.arange(700, 4000), leased).all()


@pytest.mark.parametrize("value", [399, 0, -5, "many", 1e6, None, 2**60])
def test_leases_are_adjacent_unless_an_epoch_holds_the_largest(value):
    assert epoch_units(rules(value)) == 0


@pytest.mark.parametrize("ranges", [((0, 10), (5, 10)), ((0, 0),), ((200, 10),)])
def test_a_body_cannot_claim_overlapping_allotments_for_its_parent(ranges):
    cursor = Cursor(100, (Allotment(b"abcd", 1, ranges),))
    with pytest.raises(PeerMisbehaved, match="overlap"):
        cursor_before(SimpleNamespace(cursor=Cursors(cursor, cursor)))
