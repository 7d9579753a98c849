"""With ``round.reclaim``, the table stays as large as the group, and nobody leases much more than it trains."""

import random
from collections import Counter

import numpy as np
import pytest
from msgspec.structs import replace

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.diloco.robust import FULL
from atoll.protocol.rules.allotments import REST, allotted_to, cursor_before
from atoll.protocol.rules.commits import check_child, make_body, position_of
from atoll.protocol.rules.counting.contributions import bitmap
from atoll.protocol.rules.counting.lease_accounts import ABSENCE, LEASES_HELD
from atoll.protocol.rules.position import START
from atoll.protocol.wire import cursor as cursors
from atoll.protocol.wire.cursor import Account, Allotment, Cursor, leased_at
from atoll.protocol.wire.messages import ChunkEntry, ExtendedBody, Member, Roster, decode, encode, hash_of

from .counted_runs import CHUNKS, run_of

ROUND = 100
"""The units that a planned node trains in a round."""
MAX_LEASE = 8 * ROUND
CONTEXT = 16


def settings(epoch_units, *, reclaim=True):
    rules = {"first_lease": 2 * ROUND, "max_lease": MAX_LEASE, "weight_cap": 10**6, "max_group": 256}
    run = run_of(rules=rules, model={"context": CONTEXT}, data={"epoch_units": epoch_units})
    return run.replace(round={"reclaim": reclaim}, budget={"rounds": 10**6})


class Chain:
    def __init__(self, manifest):
        self.manifest, self.position, self.spans = manifest, START, []

    @property
    def cursor(self):
        return self.position.cursor

    def commit(self, wants, trained=None, rejected=(), partial=()):
        """Add a commit, and return the units granted to each peer. By default, each has trained what it asks for."""
        run, parent = self.manifest, self.position
        trained = wants if trained is None else trained
        members = [
            Member(p, bytes(16), CONTEXT * trained.get(p, 0), 1, want, 0.0, 0.0, True) for p, want in wants.items()
        ]
        seal = Roster(
            run.run_id, parent.head.round + 1, 0, parent.head, members[0].peer, bytes(16), members, [], False, 1.0
        )
        contributors = [number for number, member in enumerate(members) if member.weight]
        chunks = [ChunkEntry(bytes(32), bitmap(contributors, len(members)))] * (CHUNKS if contributors else 0)
        whole = [number for number in contributors if members[number].peer not in partial]
        chunks[1:] = [ChunkEntry(bytes(32), bitmap(whole, len(members))) for _ in chunks[1:]]
        clipped = bytes(FULL if peer in rejected else 0 for peer in wants)
        self.body = body = make_body(seal, hash_of(seal), parent, bytes(32), chunks, run, run.layout, clipped)
        assert cursor_before(body) == parent.cursor
        self.position = position_of(body, hash_of(body))
        granted = Counter()
        for lease in body.leases:
            granted[members[lease.member].peer] += lease.span.count
            self.spans.append((members[lease.member].peer, lease.span.start, lease.span.count))
        return granted

    def units(self):
        return np.concatenate([np.arange(start, start + count) for _, start, count in self.spans])

    def churn(self, commits, members=8, every=2):
        """Replace a random member every few commits, and return the members at the end."""
        draw, first = random.Random(0), self.position.head.height
        group = [f"{first} {number}" for number in range(members)]
        for commit in range(commits):
            if commit % every == 0:
                group[draw.randrange(members)] = f"{first} new {commit}"
            self.commit(dict.fromkeys(group, ROUND))
        return group


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("seed", range(8))
def test_no_unit_is_leased_twice_and_an_epoch_is_used_up(seed):
    draw = random.Random(seed)
    units = draw.choice([MAX_LEASE, 9001, 60_000])
    chain, speeds = Chain(settings(units)), {}
    while leased_at(chain.cursor) < 3 * units:
        if not speeds or draw.random() < 0.2:
            speeds[f"p{draw.random()}"] = draw.choice([1, 5, 40, 100, 900])
        if len(speeds) > 1 and draw.random() < 0.15:
            del speeds[draw.choice(list(speeds))]
        if chain.commit({peer: draw.randint(0, 2 * speed) for peer, speed in speeds.items()}):
            per_epoch = np.bincount(chain.units() // units)
            assert all(units - count <= units / REST for count in per_epoch[:-1])
    assert len(np.unique(chain.units())) == len(chain.units()) == leased_at(chain.cursor)


@pytest.mark.slow
def test_after_many_identities_each_member_needs_few_files_and_the_table_is_small():
    chain, file = Chain(settings(10**9)), 200 * ROUND
    group = chain.churn(800)
    assert all(allotted_to(peer, chain.cursor) for peer in group)
    assert len(chain.cursor.unleased) <= 8 + ABSENCE // 2 + 2
    assert len(chain.cursor.accounts) <= 8 + ABSENCE // 2
    downloads = {(peer, unit // file) for peer, start, count in chain.spans for unit in (start, start + count - 1)}
    needed = len({peer for peer, _, _ in chain.spans}) + leased_at(chain.cursor) / file
    assert len(downloads) <= 1.1 * needed


def test_a_peer_keeps_its_range_through_a_short_absence_and_a_newcomer_takes_it_after_a_long_one():
    chain = Chain(settings(10**9))
    chain.commit({"a": ROUND, "b": ROUND})
    own = allotted_to("b", chain.cursor)
    for _ in range(ABSENCE - 1):
        chain.commit({"a": ROUND})
    assert allotted_to("b", chain.cursor) == own
    chain.commit({"a": ROUND})
    assert (allotted_to("b", chain.cursor), list(chain.cursor.returned)) == ([], own)
    chain.commit({"a": ROUND, "c": ROUND})
    assert allotted_to("c", chain.cursor) == [(start + ROUND, count - ROUND) for start, count in own]


def test_a_peer_knows_its_leases_ten_rounds_ahead_also_between_epochs():
    chain, known = Chain(settings(80_000)), []
    for _ in range(250):
        chain.commit({f"p{number}": ROUND for number in range(8)})
        known.append(allotted_to("p3", chain.cursor))
        for lease in (lease for lease in chain.body.leases if lease.member == 3 and len(known) > 10):
            assert any(start <= lease.span.start < start + count for start, count in known[-11])


def test_a_clogged_table_without_reclaiming_recovers_without_repeating_a_unit():
    chain = Chain(settings(10**9, reclaim=False))
    for first in range(0, 320, 32):
        chain.commit({f"old {first + number}": ROUND for number in range(32)})
    assert len(chain.cursor.allotments) == cursors.MAX_HOLDERS
    chain.manifest = settings(10**9)
    group = chain.churn(40)
    assert all(allotted_to(peer, chain.cursor) for peer in group)
    assert len(chain.cursor.allotments) <= 8 + ABSENCE // 2
    assert len(np.unique(chain.units())) == leased_at(chain.cursor)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("epoch_units", [0, 10**9], ids=["adjacent", "allotments"])
@pytest.mark.parametrize("conduct", ["idle", "rejected", "away at times"])
def test_a_hoarder_gets_no_more_than_a_planned_node(epoch_units, conduct):
    chain, granted, commits = Chain(settings(epoch_units)), Counter(), 200
    honest = dict.fromkeys("abc", ROUND)
    for commit in range(commits):
        is_away = conduct == "away at times" and commit % 50 >= 10
        wants = honest if is_away else {"hoarder": MAX_LEASE} | honest
        trained = honest | {"hoarder": MAX_LEASE * (conduct == "rejected")}
        granted += chain.commit(wants, trained, rejected=["hoarder"])
    assert granted["hoarder"] <= LEASES_HELD * MAX_LEASE + commits * ROUND
    assert granted["a"] == commits * ROUND
    if not epoch_units:
        assert np.array_equal(chain.units(), np.arange(leased_at(chain.cursor)))


@pytest.mark.parametrize("rejected", [[], ["hoarder"]], ids=["accepted", "rejected"])
def test_a_portion_does_not_earn_the_leases_of_a_fast_peer(rejected):
    chain, granted = Chain(settings(10**9)), Counter()
    for _ in range(100):
        granted += chain.commit({"hoarder": MAX_LEASE} | dict.fromkeys("abc", ROUND), None, rejected, ["hoarder"])
    counted = chain.position.tokens // CONTEXT - 3 * granted["a"]
    assert granted["hoarder"] - counted <= LEASES_HELD * MAX_LEASE + 1.5 * granted["a"]


@pytest.mark.parametrize("reclaim", [False, True], ids=["after a phase without reclaiming", "after a long absence"])
def test_a_lone_peer_leases_although_only_returned_ranges_are_left(reclaim):
    chain = Chain(settings(4000, reclaim=reclaim))
    for _ in range(6):
        chain.manifest = settings(4000, reclaim=reclaim)
        chain.commit({f"p{number}": ROUND for number in range(12)})
        crowded, chain.manifest = chain.position, settings(4000)
        for _ in range(ABSENCE * reclaim):
            chain.commit({"lone": 0})
        deserted = chain.position
        for want in (2 * ROUND, 4 * ROUND, MAX_LEASE):
            chain.position = deserted
            assert 0 < chain.commit({"lone": want})["lone"] <= want
        chain.position = crowded


def test_a_fast_peer_gets_all_that_it_trains_and_lost_leases_never_stop_a_run():
    chain, speeds = Chain(settings(10**9)), {"fast": 6 * ROUND, "a": ROUND, "b": ROUND}
    assert all(chain.commit(speeds) == speeds for _ in range(30))
    for _ in range(30):
        granted = chain.commit(dict.fromkeys(speeds, MAX_LEASE), trained={})
    assert granted == dict.fromkeys(speeds, ROUND)
    for _ in range(5):
        granted = chain.commit(speeds, trained=granted)
    assert granted == speeds


def test_a_commit_with_another_account_is_refused():
    chain = Chain(settings(0))
    chain.commit({"a": ROUND})
    body, run = chain.body, chain.manifest
    check_child(decode(encode(body), ExtendedBody), START, run, run.layout)
    forgetful = cursors.Cursors(body.cursor.before, Cursor(ROUND, ()))
    with pytest.raises(PeerMisbehaved, match="cursor"):
        check_child(replace(body, cursor=forgetful), START, run, run.layout)


def test_the_largest_cursor_is_within_its_limit():
    large = 2**62
    allotment = Allotment(b"abcd", large, ((large, large),) * cursors.MAX_RANGES)
    largest = Cursor.of(
        large,
        (allotment,) * cursors.MAX_HOLDERS,
        ((large, large),) * cursors.MAX_RETURNED,
        (Account(bytes(8), large, 255),) * cursors.MAX_ACCOUNTS,
    )
    assert decode(encode(largest), Cursor) == largest
    assert len(encode(largest)) <= cursors.MAX_CURSOR_BYTES
