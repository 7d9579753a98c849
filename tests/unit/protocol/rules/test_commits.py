"""The rules that make a roster and a commit valid: each is broken by itself, in what keeps all others."""

from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.rules.commits import check_roster, new_votes, verify_commit
from atoll.protocol.rules.counting.contributions import bitmap, members_in
from atoll.protocol.rules.deadline import deadline_seconds
from atoll.protocol.wire.messages import Commit, Head, Limit, Member, Partition, Roster, Vote, hash_of
from tests.unit.runchain import Run

change = msgspec.structs.replace
RUN = Run()
COMMIT, _, _ = RUN.commit()
ROSTER = COMMIT.body.roster


def lasting(seal: Roster) -> Roster:
    """With the deadline that follows from its members."""
    rules = RUN.manifest
    return change(seal, limit=deadline_seconds(seal.members, RUN.layout, rules.codec.name, rules.round.silence))


def with_members(members: list[Member], **fields: Any) -> Roster:
    return lasting(change(ROSTER, members=members, parts=[Partition(0, 0, RUN.layout.count)], **fields))


def with_parts(*parts: Partition) -> Roster:
    return change(ROSTER, parts=list(parts))


COUNT = RUN.layout.count
UNSOUND: dict[str, tuple[Callable[[], Roster], str]] = {
    "run": (lambda: change(ROSTER, run=bytes(32)), "another run"),
    "fragment": (lambda: change(ROSTER, fragment=1), "fragment 1 where 0 is due"),
    "round": (lambda: change(ROSTER, round=0), "round 0 on a base of round 0"),
    "a round far above": (lambda: change(ROSTER, round=4097), "round 4097 on a base"),
    "twice": (lambda: with_members([ROSTER.members[0], *ROSTER.members]), "listed twice"),
    "quorum": (lambda: with_members(ROSTER.members[:1]), "quorum is 2"),
    "max_group": (
        lambda: with_members([change(ROSTER.members[0], peer=f"peer-{i}") for i in range(200)]), "the manifest allows"
    ),
    "weight_cap": (
        lambda: with_members([change(ROSTER.members[0], weight=2**40), *ROSTER.members[1:]]), "above the cap"
    ),
    "coordinator": (lambda: change(ROSTER, coordinator="nobody"), "outside its roster"),
    "leases with weights": (lambda: change(ROSTER, leases=True), "for leases only"),
    "rank": (lambda: change(ROSTER, limit=Limit(ROSTER.deadline, 1)), "a rank of 1"),
    "a longer deadline": (lambda: change(ROSTER, limit=ROSTER.deadline * 1.02), "a deadline of"),
    "a shorter deadline": (lambda: change(ROSTER, limit=ROSTER.deadline * 0.98), "a deadline of"),
    "a gap between parts": (
        lambda: with_parts(Partition(0, 0, 1), Partition(1, 2, COUNT - 2)),
        "cover the fragment once",
    ),
    "a chunk in two parts": (
        lambda: with_parts(Partition(0, 0, 2), Partition(1, 1, COUNT - 1)),
        "cover the fragment once",
    ),
    "an empty part": (lambda: with_parts(Partition(0, 0, 0), Partition(1, 0, COUNT)), "cover the fragment once"),
    "a reducer that is none": (lambda: with_parts(Partition(3, 0, COUNT)), "cover the fragment once"),
    "parts that end early": (lambda: with_parts(Partition(0, 0, COUNT - 1)), "partitions cover"),
}  # fmt: skip


@pytest.mark.parametrize("rule", list(UNSOUND))
def test_an_unsound_roster(rule: str) -> None:
    check_roster(ROSTER, RUN.manifest, RUN.layout)
    make, reason = UNSOUND[rule]
    with pytest.raises(PeerMisbehaved, match=reason):
        check_roster(make(), RUN.manifest, RUN.layout)


def test_a_roster_with_a_stranger(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(type(RUN.manifest), "_admits", lambda self, peer, box: peer != ROSTER.members[2].peer)
    with pytest.raises(PeerMisbehaved, match="does not admit"):
        check_roster(ROSTER, RUN.manifest, RUN.layout)


def test_a_contributor_without_weight() -> None:
    members = [*ROSTER.members[:2], change(ROSTER.members[2], weight=0)]
    seal = lasting(change(ROSTER, members=members))
    body = change(COMMIT.body, roster=seal)
    with pytest.raises(PeerMisbehaved, match="a contributor of weight 0"):
        verify_commit(Commit(body, COMMIT.votes), RUN.manifest, RUN.layout, RUN.verifier)


def test_contributors_that_are_no_members() -> None:
    assert members_in(bitmap([0, 8], 9), 9) == [0, 8]
    for wrong in (b"\x08", b"\x01\0", b""):
        with pytest.raises(PeerMisbehaved, match="does not fit 3 members"):
            members_in(wrong, 3)


def test_a_commit_has_valid_votes_of_a_majority() -> None:
    first, second = COMMIT.votes
    verify_commit(COMMIT, RUN.manifest, RUN.layout, RUN.verifier)
    false = Vote(1, first.signature)
    for votes, reason in (
        ([first], "1 distinct votes of 3"),
        ([first, first], "1 distinct votes of 3"),
        ([], "0 distinct"),
        ([first, second, second], "2 distinct votes"),
        ([first, false], "vote of member 1 does not verify"),
        ([first, Vote(3, second.signature)], "vote of member 3 does not verify"),
    ):
        with pytest.raises(PeerMisbehaved, match=reason):
            verify_commit(Commit(COMMIT.body, votes), RUN.manifest, RUN.layout, RUN.verifier)


def test_votes_that_are_passed_on_are_checked() -> None:
    first, second = COMMIT.votes
    commit_id = hash_of(COMMIT.body)

    def new(*votes: Vote, known: tuple[int, ...] = ()) -> dict[int, bytes]:
        return new_votes(COMMIT.body, commit_id, votes, known, RUN.verifier)

    assert new(first, second) == {0: first.signature, 1: second.signature}
    assert new(first, Vote(1, bytes(32)), known=(1,)) == {0: first.signature}
    for votes in ((first, first), (Vote(3, first.signature),), (first, Vote(1, first.signature))):
        with pytest.raises(PeerMisbehaved, match=r"votes that are not from|does not verify"):
            new(*votes)


def test_a_base_is_no_other_head() -> None:
    """Of one round at a time the parent is the roster's base; its sums follow from that."""
    base = Head(bytes(32), 1, 0, 0, 0)
    body = change(COMMIT.body, roster=change(ROSTER, base=base))
    with pytest.raises(PeerMisbehaved, match="does not follow from its base"):
        verify_commit(Commit(body, COMMIT.votes), RUN.manifest, RUN.layout, RUN.verifier)
