"""A run's end is predicted from its commits, and an extension names what expires before it."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from atoll.organiser import expiry
from atoll.organiser.expiry import DAY, Expiry, Pace, pace_of, ticket_lifetime
from atoll.organiser.steering.extension import describe_expiring, seconds_left
from atoll.protocol.watch.outlook import Outlook


def commits(*rows):
    return [SimpleNamespace(outer_step=step, time=time, seconds=seconds) for step, time, seconds in rows]


def test_the_pace_leaves_out_the_commits_with_which_a_node_caught_up():
    assert pace_of(commits((1, 990, None), (7, 991, None), (8, 1000, 2), (11, 1180, 2))) == Pace(11, 60)
    assert pace_of(commits((1, 990, None), (7, 991, None), (8, 1000, 2))) is None
    assert pace_of([]) is None
    assert pace_of(commits((11, 1000, 2), (8, 1180, 2))) is None


@pytest.mark.parametrize(
    ("pace", "outlook", "days"),
    [
        (Pace(100, DAY / 10), None, 2 * 90 + 30),
        (Pace(100, DAY / 10), Outlook(0, DAY, end=301 * DAY), 2 * 300 + 30),
        (Pace(100, DAY / 10), Outlook(1, DAY, end=301 * DAY), 2 * 90 + 30),
        (Pace(100, 1000 * DAY), None, 2 * 365 + 30),
        (Pace(1000, DAY), None, 30),
        (None, None, 365),
    ],
)
def test_a_ticket_outlasts_the_predicted_end(monkeypatch, pace, outlook, days):
    async def measure(client, phase):
        return pace

    async def phases(timeout):
        return SimpleNamespace(newest=SimpleNamespace(number=0, manifest=SimpleNamespace(outer_steps=1000)))

    monkeypatch.setattr(expiry, "measure_pace", measure)
    client = SimpleNamespace(phases=phases, outlook=AsyncMock(return_value=outlook))
    assert asyncio.run(ticket_lifetime(client, 1.0)) == days * DAY


@pytest.mark.parametrize(
    ("by", "tokens", "every", "seconds"),
    [("steps", (0, 0), (0, 0), 2000), ("steps", (5, 15), (0, 0), 3000), ("time", (0, 0), (60, 30), 500)],
)
def test_an_extension_allows_for_rounds_of_another_length(by, tokens, every, seconds):
    before, after = (
        SimpleNamespace(
            outer_steps=110,
            round_tokens=tokens[at],
            round=SimpleNamespace(by=by, every=every[at], inner_steps=(10, 20)[at]),
        )
        for at in range(2)
    )
    assert seconds_left(Pace(10, 10.0), before, after) == seconds


def test_the_warnings_are_bounded_and_give_the_command():
    tickets = [Expiry("ticket", f"{n:08}", 0, "lab\x1b[2J", 3) for n in range(12)]
    *named, more, server = describe_expiring([*tickets, Expiry("delegation", "12D3", 0)], int(400 * DAY), 0.0)
    assert len(named) == 10
    assert "used by 3 nodes, expires at 1970-01-01 00:00 UTC, before the new end" in named[0]
    assert "\x1b" not in named[0]
    assert "2 more invitations" in more
    assert "--to 12D3 --days 730" in server
    assert "cannot be predicted" in describe_expiring(tickets, None, 0.0)[0]
