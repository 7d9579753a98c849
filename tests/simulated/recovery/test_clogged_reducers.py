"""A reducer whose link collapses still answers pings, and must not cost much more than one that crashes."""

from __future__ import annotations

import asyncio

import pytest

from atoll.protocol.averaging.reducer import Reducer
from atoll.protocol.engine.conduct.penalties import Role
from atoll.protocol.engine.trigger.late_peers import LatePeers

from ..support.elastic_swarms import elastic_swarm, play, until
from ..support.small_swarms import SILENCE
from ..swarm import round_of

pytestmark = pytest.mark.slow


def before_a_last_chunk(monkeypatch, swarm, act):
    """Let one reducer that does not coordinate await ``act`` before its last average. Return when that ended."""
    finish, chosen, times = Reducer._finish, [], []

    async def finish_after_acting(reducer, index):
        peer = reducer._transport.peer_id
        is_last = index == reducer.part.first + reducer.part.count - 1
        coordinator = list(swarm.seals.values())[-1].coordinator
        if is_last and not chosen and swarm.best.outer_step >= 2 and peer != coordinator:
            chosen.append(peer)
            await act(swarm.hosts[swarm.name_of(peer)])
            times.append(swarm.network.loop.time())
        await finish(reducer, index)

    monkeypatch.setattr(Reducer, "_finish", finish_after_acting)
    return times


async def collapse(host):
    await asyncio.sleep(SILENCE / 5)  # Its contributions have arrived.
    host.bandwidth(upload=1_000, download=300)


async def next_commit(swarm):
    height = swarm.best.height
    await until(lambda: swarm.best.height > height)
    return swarm.network.loop.time()


def penalised_reducers(swarm):
    return [peer for name in swarm.steps for peer in swarm.life(name).peer._context.penalties.of(Role.REDUCER)]


def five_nodes():
    return elastic_swarm([0.1] * 5, parameters=65536, chunk=4096, bandwidth=640_000)


def test_a_clogged_reducer_is_replaced_within_a_failure_timeout(monkeypatch):
    swarm = five_nodes()
    collapsed = before_a_last_chunk(monkeypatch, swarm, collapse)

    async def main():
        await until(lambda: swarm.named("reassign"))
        await next_commit(swarm)
        await asyncio.sleep(0.2)
        return penalised_reducers(swarm)

    assert len(swarm.network.run(main(), limit=600)) == 4  # Any of the others may coordinate next.
    assert 0 < swarm.named("reassign")[0][0] - collapsed[0] < SILENCE


@pytest.mark.long
@pytest.mark.parametrize("is_reset", [False, True], ids=["on one stream", "across a reset"])
def test_a_reducer_that_sends_keep_alives_keeps_its_partition_for_longer(monkeypatch, is_reset):
    swarm = five_nodes()

    async def wait(host):
        await asyncio.sleep(0.3 * SILENCE)
        leader = swarm.life(swarm.name_of(list(swarm.seals.values())[-1].coordinator)).peer
        for stream in list(round_of(leader)._streams.values()):
            if is_reset and stream.peer == host.peer_id:
                await stream.close()
        await asyncio.sleep(0.9 * SILENCE)

    resumed = before_a_last_chunk(monkeypatch, swarm, wait)

    async def main():
        await until(lambda: resumed or swarm.named("reassign"))
        await next_commit(swarm)

    play(swarm, main())
    assert not swarm.named("reassign")


@pytest.mark.long
def test_the_next_round_does_not_wait_for_a_clogged_reducer(monkeypatch):
    swarm, commits = five_nodes(), []
    before_a_last_chunk(monkeypatch, swarm, collapse)
    monkeypatch.setattr(LatePeers, "_longest_wait", lambda _: 10 * SILENCE)

    async def main():
        await until(lambda: swarm.named("reassign"))
        commits.extend([await next_commit(swarm), await next_commit(swarm)])

    play(swarm, main())
    assert commits[1] - commits[0] < 1.5 * SILENCE
