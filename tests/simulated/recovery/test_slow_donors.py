"""Fast peers that return to a run in which only slow ones have gone on."""

from __future__ import annotations

import asyncio
import math

import pytest

from ..bound import Fault
from ..support.elastic_swarms import elastic_swarm, play, until
from ..support.small_swarms import SILENCE

pytestmark = pytest.mark.slow

SLOW, FAST = ["p0", "p1"], ["p2", "p3", "p4", "p5"]
SIZE, UPLINK = 1 << 17, 16_000
ONE_COPY = SIZE / (len(SLOW) * UPLINK)
"""The seconds in which the slow peers can send one commit."""


def seconds_until(is_done, cut_off=()):
    """Return the seconds from the fast peers' restart until ``is_done(peer, outer step of the run)`` for each."""
    swarm = elastic_swarm([0.5] * 6, parameters=SIZE, chunk=1 << 12, bandwidth=20 * UPLINK)
    for name in SLOW:
        swarm.hosts[name].bandwidth(upload=UPLINK, download=20 * UPLINK)
    now, seconds = swarm.network.loop.time, []

    async def main():
        await until(lambda: swarm.best.outer_step >= 3)
        await asyncio.sleep(1)
        for name in FAST:
            swarm.crash(name)
        outer_step = swarm.best.outer_step
        await until(lambda: swarm.best.outer_step > outer_step)
        outer_step, began = swarm.best.outer_step, now()
        swarm.network.faults.append(Fault(began, math.inf, frozenset(swarm.steps)))
        swarm.network.cut(cut_off, SLOW)
        for name in FAST:
            swarm.restart(name)
        await asyncio.sleep(0.5)
        connected = [name for name in FAST if name not in cut_off]
        await until(lambda: all(is_done(swarm.life(name).peer, outer_step) for name in connected))
        seconds.append(now() - began)

    play(swarm, main())
    return seconds[0]


def test_they_share_one_copy_of_the_commit():
    assert seconds_until(lambda peer, outer_step: peer.head.outer_step >= outer_step) < 2 * ONE_COPY


@pytest.mark.long
def test_they_soon_give_up_a_forerunner_that_cannot_download():
    assert seconds_until(lambda peer, _: peer._context.fetcher.unfinished, cut_off=["p2"]) < 3 * SILENCE
