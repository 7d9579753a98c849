"""A peer stops downloading a fork once its own chain has become the heavier one."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from atoll.protocol.engine.catch_up import CatchUp, Overruled
from atoll.protocol.wire.messages import better

from .contexts import context_at, head_at

FORK = replace(head_at(11), weight=10)


@pytest.mark.parametrize(
    ("own_weight", "fork_weight", "is_fork_anchored", "fetched"),
    [
        pytest.param(11, 10, False, 1, id="our chain has overtaken it"),
        pytest.param(10, 10, False, 3, id="our commit only grants leases"),
        pytest.param(11, 11, False, 3, id="the fork has grown too"),
        pytest.param(11, 10, True, 3, id="the fork is anchored"),
    ],
)
def test_how_many_of_a_forks_commits_are_fetched(own_weight, fork_weight, is_fork_anchored, fetched):
    context = context_at(0.0)
    context.guide.surpasses = lambda head, anchored, own: is_fork_anchored or better(head, own)
    heads = Mock(claimed={"other": replace(FORK, weight=fork_weight)})
    inbox = Mock(commits=[(b"", Mock(body=SimpleNamespace(parent=context.head.id, weight=own_weight)))])
    plan = Mock(head=FORK, checkpoint=None, path=[], offered={"other": FORK})
    restorer = AsyncMock()
    restorer.rebuild.return_value.position.head = plan.base
    catch_up = CatchUp(context, heads, *[Mock()] * 4, inbox, restorer, *[Mock()] * 4, arrived=Mock())

    async def commits(*_):
        for _ in range(3):
            yield Mock(), []

    catch_up._download.commits = commits
    with contextlib.suppress(Overruled):
        asyncio.run(catch_up._build_state(plan))
    assert restorer.extend.await_count == fetched
