"""Whom a peer that catches up asks for the chunks of a commit."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from atoll.protocol.engine.catch_up import MAX_DONORS, CatchUp

from .contexts import context_at, head_at

CROWD = [f"peer {number}" for number in range(2 * MAX_DONORS)]


@pytest.mark.parametrize(
    ("heights", "donors"),
    [
        pytest.param({"level": 12, "ahead": 13}, ["planned", "level", "ahead"], id="they have come within reach"),
        pytest.param({"behind": 11, "unreachable": 12}, ["planned"], id="they cannot deliver"),
        pytest.param(dict.fromkeys(CROWD, 12), ["planned", *CROWD[: MAX_DONORS - 1]], id="only a few of a crowd"),
    ],
)
def test_which_peers_are_asked_besides_the_donors_of_the_plan(heights, donors):
    context = context_at(0.0)
    context.stopping = False
    context.messenger.failing = lambda peer: peer == "unreachable"
    context.fetcher.chunks = AsyncMock()
    claimed = {"planned": head_at(12)} | {peer: head_at(height) for peer, height in heights.items()}
    other_parts = [Mock()] * 10
    catch_up = CatchUp(context, Mock(claimed=claimed), *other_parts, arrived=AsyncMock())
    plan = Mock(donors=["planned"], head=head_at(12), path=[], offered={"planned": head_at(12)})

    asyncio.run(catch_up._fetch(plan, Mock(position=Mock(head=head_at(12)))))
    _, asked, _ = context.fetcher.chunks.call_args.args
    assert asked == donors
