"""Votes that come late because half of the members have slow downlinks. Member 0 coordinates, and this is member 1."""

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from atoll.protocol.wire.messages import GENESIS, Member, Part, Seal

from ..rules.counted_runs import run_of
from .bare_round import RUN, round_of

SILENCE = RUN.round.silence


def signed_round(last_download, now):
    """Return a round in which this member has signed at the time 0."""
    members = [Member(str(number), bytes(16), 1, 1, 0, 1e6, 1e6, True) for number in range(3)]
    members.append(Member("3", bytes(16), 1, 1, 0, 1e6, last_download, True))
    current = round_of(Seal(RUN.run_id, 1, 0, GENESIS, "0", bytes(16), members, [Part(1, 0, 8)], False, 600.0), "1")
    current.times = current.times._replace(ideal=1.0)
    current.around.window = 10 * SILENCE
    current.around.messenger.epoch = current._signed_at = 0.0
    current.around.transport.now = lambda: now
    return current


@pytest.mark.parametrize(
    ("download", "timeouts", "is_overdue"),
    [
        pytest.param(1e6, 5, True, id="all downlinks are known"),
        pytest.param(0.0, 5, False, id="one is unknown, and the others train meanwhile"),
        pytest.param(0.0, 13, True, id="but only for so long"),
    ],
)
def test_when_votes_are_given_up(download, timeouts, is_overdue):
    async def overdue():
        return signed_round(download, timeouts * SILENCE)._overdue_voters()

    assert bool(asyncio.run(overdue())) == is_overdue


@pytest.mark.parametrize(
    ("voters", "lost", "overlap", "is_overdue"),
    [
        pytest.param([0, 1], {2}, 50, True, id="two of the three that remain have voted"),
        pytest.param([0, 1], set(), 50, False, id="a new round would need a third vote too"),
        pytest.param([1], {2}, 50, False, id="or a second"),
        pytest.param([0, 1], {0}, 50, False, id="a voter is lost"),
        pytest.param([0, 1], {0, 2}, 50, True, id="a voter that is still heard has given up first"),
        pytest.param([0, 1], {2}, 0, False, id="the members stand still during a new round"),
    ],
)
def test_a_vote_is_given_up_sooner_if_a_new_round_could_do_without_it(voters, lost, overlap, is_overdue):
    async def overdue():
        current = signed_round(1e6, 1.5 * SILENCE)
        current.around.manifest = run_of(rules={"inner_steps": 50, "overlap": overlap})
        current.around.messenger.has_vanished = lambda peer, since: False
        current.around.messenger.silent_for = lambda peer, since: 0.0
        current.signed = b"body"
        current.proposals[b"body"] = Mock(votes=dict.fromkeys(voters, b"signature"))
        return current._overdue_voters(lost)

    assert (3 in asyncio.run(overdue())) == is_overdue


@pytest.mark.parametrize(("signed", "is_blamed"), [(4.9, True), (2, False)], ids=["at once", "long after"])
def test_a_coordinator_that_has_not_proposed_is_blamed_only_if_a_stand_in_got_its_votes_soon(signed, is_blamed):
    async def neglected():
        current = signed_round(1e6, 5 * SILENCE)
        current._was_proposal_overdue = True
        current._signed_at = signed * SILENCE
        current.outcome.set_result(Mock())
        current.meter.committed_at = 5 * SILENCE
        return current.neglected()

    assert asyncio.run(neglected()) == is_blamed


@pytest.mark.parametrize(("hidden", "is_lost"), [("", True), ("3", True), ("13", False)])
def test_a_member_that_refuses_connections_is_lost_unless_only_the_relay_may_have_failed(hidden, is_lost):
    async def lost():
        current = signed_round(1e6, 0.6 * SILENCE)
        current.around.manifest = run_of(rules={"inner_steps": 50, "overlap": 50})
        current.seal.members[:] = [replace(each, reachable=each.peer not in hidden) for each in current.seal.members]
        current.around.messenger.has_vanished = lambda peer, since: peer == "3"
        current.around.messenger.silent_for = lambda peer, since: 0.6 * SILENCE
        return current._lost_members()

    assert asyncio.run(lost()) == ({3} if is_lost else set())
