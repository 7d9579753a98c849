"""The island of a user's loop, driven by hand from both sides."""

import asyncio
import contextlib

import pytest

from atoll.node.islands.loop_channel import Sync
from atoll.node.islands.shared_memory import Counters, SharedMemory
from atoll.node.islands.user_loop import LoopIsland, Superseded
from atoll.protocol.wire.messages import Span
from tests.simulated.swarm import manifest, start_params


@contextlib.asynccontextmanager
async def attached(told=None, **rules):
    """Yield an island with weights of zero and 8 leased units, and a function with which the loop takes steps."""
    with contextlib.closing(SharedMemory.create(1000)) as memory:
        island = LoopIsland(
            manifest(round={"silence": 0.1, **rules}),
            memory,
            lambda: None,
            [slice(None)],
            ([] if told is None else told).append,
        )

        def steps(total, change):
            memory.write(Counters(steps=total, tokens=10 * total, step_time=0.001))
            memory.array[:] = change
            return Sync(steps=total, samples=10 * total)

        await island.set_head(0, start_params())
        island.lease([Span(0, 8)])
        await island.resume(reload=True, spent=1.0, outer_step=0)
        await island.attach()
        yield island, steps


async def commit(island, outer_step, weights):
    snapshot = await island.freeze()
    island.local[:] = weights
    await island.resume(reload=True, spent=1.0, outer_step=outer_step)
    await island.set_head(outer_step, island.local)
    return snapshot


@pytest.mark.parametrize(("rules", "kept"), [({}, 3), ({"stale": "drop"}, 0)])
def test_steps_that_miss_a_round_count_afterwards_unless_the_run_drops_them(rules, kept):
    async def main():
        async with attached(told := [], **rules) as (island, steps):
            request = steps(3, 3.0)
            assert (await commit(island, 1, 100.0)).steps == 0
            assert island.is_paused
            await island.absorb(request)
            assert (await island.proceed()).load
            assert (await island.freeze()).tokens == 10 * kept
            assert set(island.local) == {100.0 + kept}
            assert [message[:20] for message in told] == ([] if kept else ["3 steps were dropped"])

    asyncio.run(main())


@pytest.mark.parametrize("change", [float("nan"), float("inf"), -3e38])
def test_a_non_finite_change_is_rejected_and_earlier_steps_stay(change):
    async def main():
        async with attached() as (island, steps):
            await island.absorb(steps(2, 2.0))
            await island.absorb(steps(3, change))
            reply = await island.proceed()
            assert (reply.rejected, reply.load, island.progress().steps) == (True, True, 2)
            assert set(island.local) == {2.0}

    asyncio.run(main())


def test_a_loop_that_changes_nothing_for_a_round_is_told_once():
    async def main():
        async with attached(told := [], inner_steps=2) as (island, steps):
            for total, change in enumerate([0, 0, 1, 0, 0, 0, 0], 1):
                await island.absorb(steps(total, change))
                assert len(told) == (total >= 6)
            assert "have not changed in 3 steps" in told[0]

    asyncio.run(main())


def test_steps_on_a_revoked_lease_are_dropped():
    async def main():
        async with attached() as (island, steps):
            island.revoke()
            await island.absorb(steps(3, 3.0))
            assert island.progress().steps == 0
            assert not island.local.any()

    asyncio.run(main())


def test_a_loop_without_a_lease_waits_until_it_is_interrupted():
    async def main():
        async with attached() as (island, steps):
            await island.absorb(steps(8, 8.0))
            waiting = asyncio.create_task(island.proceed())
            await asyncio.sleep(0)
            island.interrupt()
            with pytest.raises(Superseded):
                await waiting
            island.lease([Span(20, 5)])
            assert (await island.proceed()).steps == 5
            assert (await island.draw(2, wait=False)).spans == [(20, 2)]
            async with attached() as (other, _):
                other.revoke()
                other.restore(island.keep())
                assert (await other.draw(9, wait=False)).spans == [(22, 3)]
                assert (await other.freeze()).steps == 8

    asyncio.run(main())


def test_the_loop_is_told_its_share_of_the_batch():
    async def main():
        async with attached() as (island, _):
            island.set_batch(11.6)
            assert (await island.proceed()).batch == 12

    asyncio.run(main())
