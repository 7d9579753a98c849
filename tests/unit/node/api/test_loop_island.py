"""How the peer's side of a user's loop uses up leases and paces the loop, in runs from ``create_run``."""

import asyncio
import time
from types import SimpleNamespace

import numpy as np
import pytest
from torch import nn

import atoll
from atoll.node.islands import user_loop
from atoll.node.islands.loop_channel import Sync
from atoll.node.islands.shared_memory import Counters
from atoll.protocol.wire.messages import Span
from tests.support.patching import override

LEASE = 1_000_000


class Loop:
    """Stands in for the process of a loop whose steps take no time, although they report ``step_time``."""

    def __init__(self, manifest, step_time):
        self.totals = Counters(step_time=step_time)
        memory = SimpleNamespace(array=np.ones(manifest.state.parameters, np.float32), read=lambda: self.totals)
        self.island = user_loop.LoopIsland(manifest, memory, lambda: None, [slice(None)])
        self.warnings = []

    async def start(self, lease=LEASE):
        self.island.lease([Span(0, lease)])
        await self.island.set_head(0, self.island.local)
        await self.island.resume(reload=False, spent=0, outer_step=0)
        self.allowed = (await self.island.attach()).steps
        self.island._memory.array[:] = 1

    async def train(self, steps, samples):
        while steps:
            taken = min(self.allowed, steps)
            steps -= taken
            self.totals.steps += taken
            self.totals.tokens += taken * samples
            await self.island.absorb(Sync(steps=self.totals.steps, samples=self.totals.tokens))
            reply = await self.island.proceed()
            self.allowed = reply.steps
            self.warnings += reply.warnings


@pytest.fixture
def play(tmp_path):
    def playing(scenario, step_time=1.0, **options):
        manifest = atoll.create_run(nn.Linear(2, 2), tmp_path / "run.toml", key=tmp_path / "key", **options)
        return asyncio.run(scenario(Loop(manifest, step_time)))

    return playing


@pytest.mark.parametrize(("samples", "warning"), [(40, None), (100, None), (32, "far more"), (128, "far fewer")])
def test_in_a_run_that_counts_samples_a_step_leases_those_and_an_unplanned_size_warns_once(play, samples, warning):
    async def scenario(loop):
        await loop.start()
        for _ in range(3):
            await loop.train(10, samples)
        return loop.island.progress(), loop.warnings

    progress, warnings = play(scenario, peers=2, batch_size=64)
    assert progress.units == progress.tokens == LEASE - progress.leased == 30 * samples
    assert [warning in message for message in warnings] == ([True] if warning else [])


def test_the_short_last_batch_of_an_epoch_does_not_warn(play):
    async def scenario(loop):
        await loop.start()
        await loop.train(20, 64)
        await loop.train(1, 5)
        return loop.warnings

    assert play(scenario, peers=2, batch_size=64) == []


def test_a_loop_that_follows_its_share_of_the_batch_is_not_warned(play):
    async def scenario(loop):
        await loop.start()
        loop.island.set_batch(500)
        await loop.train(30, 500)
        return loop.warnings

    assert play(scenario, peers=8, batch_size=64) == []


@pytest.mark.parametrize(("step_time", "is_slowed"), [(1e-4, True), (0.1, False)])
def test_only_a_very_quick_loop_is_slowed_and_only_beyond_the_planned_steps(play, monkeypatch, step_time, is_slowed):
    monkeypatch.setattr(user_loop, "SHORTEST_ROUND", 0.5)

    async def scenario(loop):
        rests, end_rest = [], loop.island._end_rest
        override(loop.island, "_end_rest", lambda: (rests.append(loop.totals.steps), end_rest()))
        await loop.start()
        await loop.train(49, 64)
        await loop.island.snapshot(10**6, [slice(None)])
        began = time.monotonic()
        await loop.train(99, 64)
        return rests, time.monotonic() - began

    rests, seconds = play(scenario, step_time, peers=2, batch_size=64)
    if is_slowed:
        assert (rests[0], seconds > 0.45) == (49 + 50, True)
    else:
        assert rests == []


@pytest.mark.parametrize(("slow_steps", "most"), [(1, 20), (3, 20), (100, 120)])
def test_slow_steps_do_not_let_a_loop_that_has_become_quick_run_through_its_lease(play, slow_steps, most):
    async def scenario(loop):
        await loop.start()
        await loop.train(slow_steps, 32)
        loop.totals.step_time = 1e-3
        await loop.train(min(loop.allowed, 1000), 32)
        return loop.totals.steps

    assert play(scenario, 5.0, peers=2, batch_size=32, inner_steps=20) <= most


def test_a_sampler_that_runs_out_in_the_first_round_asks_for_a_whole_round(play):
    async def scenario(loop):
        await loop.start(3200)
        await loop.island.draw(3200, wait=False)
        await loop.train(12, 256)
        drawing = asyncio.create_task(loop.island.draw(200, wait=True))
        await asyncio.sleep(0)
        drawing.cancel()
        return loop.island.progress().units

    assert 2 * play(scenario) >= 50 * 256
