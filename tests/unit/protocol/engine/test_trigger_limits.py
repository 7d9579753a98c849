"""The limits on how far other peers can delay a round, or cause one. The cases can be checked by hand.

The failure timeout is 4 s and a round has 50 inner steps. Times are seconds since the last commit.
"""

from unittest.mock import MagicMock, Mock

import pytest

from atoll.protocol.base.aio import Agenda
from atoll.protocol.engine.round_trigger import RoundTrigger
from atoll.protocol.engine.trigger.late_peers import LatePeers
from atoll.protocol.engine.trigger.lease_rounds import LeaseRounds
from atoll.protocol.wire.control_messages import Report
from atoll.protocol.wire.messages import Head

from ..rules.counted_runs import run_of


def head_at(height):
    return Head(bytes([height] * 32), height, height, height, height)


def context_at(now, overlap=0):
    """Return the context of the peer ``me``, which has no round in flight."""
    run = run_of(rules={"silence": 4.0, "inner_steps": 50, "overlap": overlap})
    flights = MagicMock(several=False)
    flights.__bool__.return_value = False
    context = Mock(manifest=run, layout=run.layout, me="me", head=head_at(10), silence=4.0, flights=flights)
    context.base_since = 0.0
    context.transport.now.return_value = now
    context.agenda = Agenda(context.transport.now)
    return context


def report(*, leased=100, step_time=1.0):
    return Report(head_at(10), 10, 20, leased, False, 0.0, step_time, 10)


@pytest.mark.parametrize(
    ("last_round", "ideal", "limit"),
    [
        pytest.param(20, 20, 90, id="1.5 times the planned interval of 60 s"),
        pytest.param(80, 40, 120, id="1.5 times a round that took longer"),
        pytest.param(1000, 40, 180, id="a faulty round counts as three times its ideal time"),
    ],
)
def test_how_long_a_due_round_waits_for_a_peer_that_lacks_the_last_commit(last_round, ideal, limit):
    def should_wait(now):
        context = context_at(now, overlap=50)  # The nodes train through rounds.
        context.directory.recent.return_value = ["late"]
        context.messenger.failing.return_value = False
        context.messenger.silent_for.return_value = 0.0
        late_peers = LatePeers(context, Mock(claimed={"late": head_at(9)}), planned_interval=lambda: 60.0)
        late_peers.note_round(last_round, ideal)
        return late_peers.should_wait({"me": report()})

    assert should_wait(limit - 1)
    assert not should_wait(limit)


@pytest.mark.parametrize(
    ("now", "due_in", "leased", "expected"),
    [
        pytest.param(2.0, 30.0, 0, True, id="a peer has no samples"),
        pytest.param(2.0, 30.0, 1, False, id="it still has one"),
        pytest.param(1.9, 30.0, 0, False, id="not within half a failure timeout of the last commit"),
        pytest.param(2.0, 2.0, 0, False, id="nor so shortly before a regular round"),
    ],
)
def test_when_a_round_only_for_leases_is_called(now, due_in, leased, expected):
    live = {"me": report(), "other": report(leased=leased)}
    assert LeaseRounds(context_at(now)).is_needed_while_waiting(live, live, due_in, now) == expected


@pytest.mark.parametrize(
    ("own", "others", "step_time"),
    [
        pytest.param(1, [2, 3, 9], 2, id="the lower median"),
        pytest.param(1, [0, 0, 3, 3], 3, id="unknown times are left out"),
        pytest.param(1, [3600, 3600], 4, id="at most four times our own"),
        pytest.param(0, [9, 9], 9, id="unless that is unknown"),
    ],
)
def test_the_step_time_from_which_the_waits_of_a_round_follow(own, others, step_time):
    live = {str(number): report(step_time=seconds) for number, seconds in enumerate(others)}
    live["me"] = report(step_time=own)
    peer_progress = Mock(live=lambda: live)
    island_control = Mock(accounts=Mock(inner_steps=50))
    trigger = RoundTrigger(context_at(0.0), Mock(), Mock(), peer_progress, island_control)
    assert trigger.slack().interval == 50 * step_time
