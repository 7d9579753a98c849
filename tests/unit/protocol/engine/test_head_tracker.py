"""Whose claims are doubted, and for how long."""

from types import SimpleNamespace
from typing import Any

from atoll.protocol.engine.heads.head_tracker import HeadTracker
from atoll.protocol.engine.plan_download import having
from atoll.protocol.membership.backoff import Backoff
from atoll.protocol.sync.plan import Plan
from atoll.protocol.wire.messages import Head, Member
from atoll.protocol.wire.transport import PeerId

PEER = PeerId("somebody")


def test_who_is_let_off_is_put_off_for_longer_the_next_time_all_the_same() -> None:
    now = [0.0]
    put = Backoff(lambda: now[0], 2.0, 100.0)
    put.add(PEER)
    put.lift(PEER)
    assert PEER not in put
    put.add(PEER)
    now[0] = 3.9
    assert PEER in put
    now[0] = 4.1
    assert PEER not in put
    put.lift(PeerId("nobody"))


def heads() -> HeadTracker:
    core: Any = SimpleNamespace(
        transport=SimpleNamespace(now=lambda: 0.0),
        store=None,
        silence=1.0,
        flights=None,
        anchor_tracker=SimpleNamespace(worth=lambda peer, head, own: True),
        head=Head(bytes(32), 0, 0, 0, 0),
        agenda=SimpleNamespace(wake=SimpleNamespace(set=lambda: None), reached=None),
        directory=SimpleNamespace(known={PEER: None}),
    )
    return HeadTracker(core)


def test_who_did_not_answer_gets_one_more_chance_when_it_speaks_until_it_has_answered() -> None:
    found, claim = heads(), Head(bytes([1]) * 32, 9, 9, 9, 9)
    for chance in (True, False, False):
        found.learn(PEER, claim)
        found.distrust(PEER, mute=True)
        found.note_message(PEER)
        assert (PEER not in found.doubts) == chance
        found.doubts.lift(PEER)  # time goes by
    found.answered(PEER)
    found.distrust(PEER, mute=True)
    found.note_message(PEER)
    assert PEER not in found.doubts


def test_who_answers_and_cannot_show_its_head_stays_in_doubt_whatever_it_says() -> None:
    found = heads()
    found.distrust(PEER)
    found.note_message(PEER)
    assert PEER in found.doubts


def test_whose_head_was_reached_is_doubted_no_longer_the_next_time_than_the_first() -> None:
    found, now = heads(), [0.0]
    found.doubts = Backoff(lambda: now[0], 1.0, 60.0)
    for _ in range(6):
        found.distrust(PEER)
        now[0] += 100
        found.trust(PEER)
    found.distrust(PEER)
    now[0] += 1.1
    assert PEER not in found.doubts


def test_only_those_who_say_that_they_have_a_part_of_the_way_answer_for_it() -> None:
    path = [Head(bytes([height]) * 32, height, height, height, height) for height in (5, 4, 3)]
    other = Head(bytes([9]) * 32, 4, 4, 4, 4)
    offered = {PeerId("far"): path[0], PeerId("there"): path[1], PeerId("before"): path[2], PeerId("beside"): other}
    plan = Plan(path[0], path[2], None, [], list(offered), path=path, offered=offered)
    assert having(plan, path[1]) == ["far", "there"]
    assert having(plan, path[0]) == ["far"]


def test_a_longer_but_lighter_fork_does_not_hold_a_commit() -> None:
    found = heads()
    found._context.messenger = SimpleNamespace(unreachable=list)
    found.learn(PeerId("on a fork"), Head(bytes([1]) * 32, height=12, weight=900, round=12, outer_step=12))
    found.learn(PEER, Head(bytes([2]) * 32, height=12, weight=1000, round=12, outer_step=11))
    member = Member("coordinator", bytes(16), 1, 1, 0, 1e6, 1e6, True)
    body: Any = SimpleNamespace(height=11, weight=1000, roster=SimpleNamespace(members=[member]))
    assert found.holders(body) == [PEER]
