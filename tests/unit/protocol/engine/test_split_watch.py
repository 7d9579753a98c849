"""Whether a node whose own chain has stopped switches to a fork that is 500 tokens heavier."""

from unittest.mock import Mock

import pytest

from atoll.protocol.engine.round_trigger import RoundTrigger
from atoll.protocol.engine.split_watch import SplitWatch
from atoll.protocol.wire.messages import Head

from .contexts import context_at, head_at, report

FORK = Head(b"f" * 32, 10, head_at(10).weight + 500, 10, 10)


def stays(pending, *, state="serving", step_time=0.0, is_anchored_elsewhere=False, timeouts=6):
    """Return whether a node stays whose chain has not grown for three rounds and so many failure ``timeouts``."""
    context = context_at(1000.0)
    context.finished = False
    context.elapsed = lambda: 3 * 60.0 + timeouts * context.silence
    context.period.longer.return_value = 60.0
    context.guide.holds.return_value = not is_anchored_elsewhere
    context.directory.known = {"holder": Mock(record=Mock(state=state, step_time=step_time))}
    plan = Mock(head=FORK, base=head_at(9), path=[FORK], offered={"holder": FORK})
    return SplitWatch(context).postpones(plan, ["holder"], pending)


@pytest.mark.parametrize(
    ("pending", "changes", "expected"),
    [
        pytest.param(501, {}, True, id="its next round will outweigh the fork"),
        pytest.param(500, {}, False, id="it will not"),
        pytest.param(501, {"timeouts": 10}, False, id="that round never comes"),
        pytest.param(501, {"is_anchored_elsewhere": True}, False, id="no weight beats an anchor"),
        pytest.param(501, {"state": "training", "step_time": 1.0}, False, id="it can join a node of that fork"),
        pytest.param(501, {"state": "joining", "step_time": 1.0}, False, id="even one that is catching up"),
        pytest.param(501, {"state": "joining"}, True, id="but not an observer that is catching up"),
    ],
)
def test_a_node_does_not_drop_more_work_than_an_unreachable_fork_is_ahead_by(pending, changes, expected):
    assert stays(pending, **changes) == expected


@pytest.mark.parametrize(("tokens", "pending"), [([300, 400, 0], 700), ([700, 0, 0], 0), ([300, 10**9], 1300)])
def test_work_is_pending_only_if_enough_peers_have_some_for_a_round(tokens, pending):
    context = context_at(0.0, quorum=2, weight_cap=1000)
    context.rosters.counted = lambda reports: list(reports.values())
    live = {str(number): report(tokens=count) for number, count in enumerate(tokens)}
    assert RoundTrigger(context, Mock(), Mock(), Mock(live=lambda: live), Mock()).pending_tokens() == pending
