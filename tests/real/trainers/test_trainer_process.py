"""The trainer child as a real process."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from atoll.node.islands.process_island import TrainerProcess
from atoll.node.islands.trainer import base_supervisor, restarts, watchdog
from atoll.node.islands.trainer import supervisor as module
from atoll.node.islands.trainer.base_worker import NICENESS
from atoll.node.islands.trainer.child import DIES_FIRST
from atoll.node.models.config import ModelConfig
from atoll.node.models.data_config import DataConfig
from atoll.node.models.tensor_specs import tensor_specs
from atoll.protocol.base import child_process
from atoll.protocol.base.errors import DataError, ResourceError
from atoll.protocol.diloco.initial_weights import theta0
from atoll.protocol.wire.messages import Span

from ...stopping import stop
from ...support.slowness import Deadline, is_within, scaled
from ..leaks import below
from .processes import MODEL, Events, run, shorten, start, until

pytestmark = [pytest.mark.slow, pytest.mark.real]


def niceness_of_session(pid: int | None) -> int | None:
    """Return the niceness of the process's autogroup, or None if the scheduler has no autogroups."""
    try:
        return int(Path(f"/proc/{pid}/autogroup").read_text().split("nice")[1])
    except OSError, IndexError:
        return None


def dies_first(pid: int | None) -> bool:
    """Return whether the out-of-memory killer prefers this process, on systems that support the setting."""
    score = Path(f"/proc/{pid}/oom_score_adj")
    return not score.exists() or int(score.read_text()) == DIES_FIRST


@pytest.mark.long
def test_it_trains_on_its_lease_and_stands_still_when_frozen() -> None:
    async def body(island: TrainerProcess, events: Events) -> None:
        theta = island.local.copy()
        island.lease([Span(0, 60), Span(100, 61)])
        assert island.progress().leased == 120, "in whole steps"
        await asyncio.sleep(0.3)
        assert island.progress().steps == 0, "it was not told of global parameters yet"
        await island.resume(reload=True, spent=1, outer_step=0)
        # units count as used before their step begins, so wait for the step as well
        await until(lambda: island.progress().steps == 30)
        progress = island.progress()
        assert progress.leased == 0, "the rest is too small for a step"
        assert (progress.steps, progress.units, progress.tokens) == (30, 120, 120 * 32)
        assert progress.loss is not None
        assert progress.loss < 5.5
        assert sum(progress.token_mix) == pytest.approx(4 * 32, rel=0.1), "the tokens of a step"
        assert progress.step_time > 0
        island.lease([Span(200, 100_000)])
        await until(lambda: island.progress().steps > 40)
        snapshot = await island.freeze()
        frozen = island.local.copy()
        assert not np.array_equal(frozen, theta)
        assert snapshot.units == 4 * snapshot.steps
        assert snapshot.leased == 121 + 100_000 - snapshot.units
        await asyncio.sleep(0.2)
        assert np.array_equal(frozen, island.local)
        assert island.progress().steps == snapshot.steps

        await island.resume(reload=False, spent=0.25, outer_step=1)
        assert island.progress().steps >= round(snapshot.steps * 0.75)
        await until(lambda: island.progress().steps > snapshot.steps)
        await island.freeze()
        island.local[:] = theta
        await island.resume(reload=True, spent=1, outer_step=2)
        assert island.progress().steps <= 2
        island.revoke()
        await until(lambda: island.progress().leased == 0)
        steps = (await island.freeze()).steps
        await island.resume(reload=False, spent=0, outer_step=2)
        await asyncio.sleep(0.2)
        assert island.progress().steps == steps, "nothing is leased"
        island.lease([Span(7, 8)])
        await until(lambda: island.progress().steps == steps + 2)
        assert events.named("trainer")[0]["device"] == "cpu"
        # The child must not starve its parent in another session, so its autogroup must be nice too.
        assert niceness_of_session(island.pid) in (None, NICENESS)
        # When memory runs out, the child must die before its parent or the user's programs.
        assert dies_first(island.pid)

    run(body, device="cpu")


@pytest.mark.long
def test_a_step_that_takes_long_does_not_hold_up_a_freeze() -> None:
    """A peer that answered only between steps would miss most rounds if its steps took over 10 seconds."""
    slow = ModelConfig.from_table({"width": 128, "heads": 4, "kv_heads": 4, "ffn": 512, "layers": 4, "context": 512})

    async def body(island: TrainerProcess, events: Events) -> None:
        begun = island.local.copy()

        async def freeze_in_the_step() -> None:
            await until(lambda: island._memory.read().begun > 0)
            snapshot = await island.freeze()
            assert (snapshot.steps, island._memory.read().ran > 0) == (0, True), "it ended the step first"
            assert np.array_equal(island.local, begun)

        island.lease([Span(0, 16)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await freeze_in_the_step()
        assert json.loads(island.keep())["spans"] == [[0, 16]], "what it had begun is lost with it"
        island.lease([Span(100, 16)])
        assert json.loads(island.keep())["spans"] == [[0, 16], [100, 16]]
        # Revoking the lease cancels the step without a trace.
        island.revoke()
        await until(lambda: island._memory.read().ran == 0)
        await island.resume(reload=True, spent=0, outer_step=0)
        assert not island._supervisor._observation(island._tally.read()).should_step
        assert (island._memory.read().begun, island._memory.read().stepping) == (0, 0)
        # The next one goes on after the freeze.
        island.lease([Span(200, 16)])
        await freeze_in_the_step()
        await island.resume(reload=True, spent=0, outer_step=0)
        await until(lambda: island.progress().steps == 1)
        assert (island.progress().units, island.progress().leased) == (16, 0)
        assert not np.array_equal(island.local, begun)
        assert not events.named("ended")

    run(body, model=slow, batch=16, threads=1)


@pytest.mark.long
def test_it_trains_on_from_a_snapshot_and_is_moved_without_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    async def at_limit(island: TrainerProcess, steps: int) -> np.ndarray:
        await until(lambda: island.progress().steps == steps)
        await asyncio.sleep(0.1)
        assert island.progress().steps == steps, "it is as far ahead as it may be"
        return island.local.copy()

    async def body(island: TrainerProcess, events: Events) -> None:
        assert island.frozen is not None
        half, n = len(island.local) // 2, len(island.local)
        shift = np.linspace(-1, 1, n, dtype=np.float32)

        def moved(theta: np.ndarray) -> np.ndarray:
            return theta + shift

        whole = [slice(0, half), slice(half, n)]
        runs = [slice(0, half), slice(half, n)]
        island.lease([Span(0, 100_000)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps > 10)
        snapshot = await island.snapshot(5, whole)
        assert 0 < snapshot.stopped < 1
        theta = await at_limit(island, snapshot.steps + 5)
        assert not np.array_equal(island.frozen, theta)
        assert np.abs(island.frozen - theta).max() < 1, "they are five steps apart"
        assert snapshot.leased == 100_000 - snapshot.units
        # Without samples, the weights change only through the move.
        island.revoke()
        island.frozen[:] = shift
        counted = await island.move(runs, spent=0.5, outer_step=1, of=snapshot)
        assert counted.stopped > 0.1, "it has waited at its limit"
        assert counted.steps == snapshot.steps + 5
        np.testing.assert_array_equal(island.local, moved(theta))
        assert island.progress().steps == snapshot.steps + 5 - round(snapshot.steps / 2)

        # An aborted round lifts the step limit. A pause at the limit survives a restart.
        island.lease([Span(0, 100_000)])
        island.frozen[:] = 7
        before = (await island.snapshot(3, whole[1:])).steps
        assert (island.frozen[:half] == 7).all(), "of a fragment, no more than that is copied"
        assert (island.frozen[half:] != 7).all()
        await at_limit(island, before + 3)
        await island.resume(reload=False, spent=0, outer_step=1)
        await until(lambda: island.progress().steps > before + 10)
        snapshot = await island.snapshot(4, whole)
        theta = await at_limit(island, snapshot.steps + 4)
        os.kill(island.pid or 0, signal.SIGKILL)
        await until(lambda: island.failed is not None)
        await until(lambda: island.failed is None)
        np.testing.assert_array_equal(await at_limit(island, snapshot.steps + 4), theta)

        # With two rounds in flight, the older round's limit applies regardless of later contributions.
        await island.resume(reload=False, spent=0, outer_step=1)
        await until(lambda: island.progress().steps > snapshot.steps + 10)
        older = await island.snapshot(9, whole[:1])
        newer = await island.snapshot(9, whole[1:], older.steps + 9)
        assert older.steps <= newer.steps <= older.steps + 9
        await at_limit(island, older.steps + 9)
        island.frozen[:half] = 0
        counted = await island.move([slice(0, half)], spent=1, outer_step=2, of=older, until=newer.steps + 9)
        assert counted.steps == older.steps + 9
        await at_limit(island, newer.steps - older.steps + 9)
        await island.resume(reload=False, spent=0, outer_step=2, until=newer.steps - older.steps + 12)
        await at_limit(island, newer.steps - older.steps + 12)
        await island.resume(reload=False, spent=0, outer_step=2)
        await until(lambda: island.progress().steps > 40)
        snapshot = await island.snapshot(4, whole)
        theta = await at_limit(island, snapshot.steps + 4)

        # Without a child, the parent applies the move. An unresponsive child is killed first.
        monkeypatch.setattr(module, "FREEZE_TIMEOUT", 0.5)
        for kind in (signal.SIGKILL, signal.SIGSTOP):
            if kind is signal.SIGSTOP:
                stop(island.pid or 0)
            else:
                os.kill(island.pid or 0, kind)
                await until(lambda: island.failed is not None)
            island.frozen[:] = shift
            island.revoke()
            counted = await island.move(runs, spent=1, outer_step=2, of=snapshot)
            assert (counted.steps, counted.stopped) == (snapshot.steps + 4, 0)
            np.testing.assert_array_equal(island.local, moved(theta))
            await until(lambda: island.failed is None)
            island.lease([Span(0, 100_000)])
            snapshot = await island.snapshot(4, whole)
            theta = await at_limit(island, snapshot.steps + 4)

        # If the child had started the move, the weights are undefined.
        stop(island.pid or 0)
        counters = island._memory.read()
        counters.moved = island._supervisor._asked + 1
        island._memory.write(counters)
        with pytest.raises(ResourceError, match="while its parameters were being moved"):
            await island.move(runs, spent=1, outer_step=3, of=snapshot)
        island.local[:] = theta
        await island.resume(reload=True, spent=1, outer_step=3)
        await until(lambda: island.progress().steps > 5)

    run(body, device="cpu", overlap=True)


@pytest.mark.long
def test_it_tells_what_its_time_went_into() -> None:
    async def spent(island: TrainerProcess, seconds: float) -> dict[str, float]:
        """Return how much each time counter grows while the trainer is left alone for the given time."""
        before, now = island.progress().fields, time.monotonic()
        await asyncio.sleep(scaled(seconds))
        after, passed = island.progress().fields, time.monotonic() - now
        added = {name: after[name] - before[name] for name in ("trained", "held", "waited")}
        assert abs(sum(added.values()) - passed) < scaled(0.1), "every moment is in one account"
        return {name: took / scaled(1) for name, took in added.items()}

    async def body(island: TrainerProcess, events: Events) -> None:
        assert (await spent(island, 0.3))["waited"] > 0.2, "no round keeps it before the first"
        island.lease([Span(0, 100_000)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps > 5)
        assert (await spent(island, 0.5))["trained"] > 0.25
        snapshot = await island.snapshot(2, [slice(0, len(island.local))])
        await until(lambda: island.progress().steps == snapshot.steps + 2)
        assert (await spent(island, 0.3))["held"] > 0.15, "it is as far ahead as it may be"
        await island.freeze()
        assert (await spent(island, 0.3))["held"] > 0.25, "nothing runs that could end"
        # The time counters survive a death, and the time without a child is added to none of them.
        before = island.progress().fields
        os.kill(island.pid or 0, signal.SIGKILL)
        await until(lambda: island.failed is not None)
        await until(lambda: island.failed is None)
        after = island.progress().fields
        assert after["trained"] == before["trained"]
        assert after["held"] < before["held"] + scaled(0.5)
        await island.resume(reload=True, spent=1, outer_step=1)
        await until(lambda: island.progress().steps > 5)
        island.revoke()
        await until(lambda: island.progress().leased == 0)
        assert (await spent(island, 0.3))["waited"] > 0.15, "there is nothing to train on"
        assert island.progress().fields["trained"] > before["trained"]

    run(body, device="cpu", overlap=True)


@pytest.mark.long
def test_what_the_child_counts_meanwhile_is_never_overwritten(monkeypatch: pytest.MonkeyPatch) -> None:
    """A slow parent must not overwrite a new lease generation, or used samples would seem unused."""

    async def body(island: TrainerProcess, events: Events) -> None:
        island.lease([Span(0, 40)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps == 10)
        for generation in range(1, 4):
            await island.freeze()
            read = island._memory.read

            def slowly(read: Any = read, generation: int = generation) -> Any:
                counters = read()
                end = time.monotonic() + 1
                while read().epoch < generation and time.monotonic() < end:
                    time.sleep(0.001)
                return counters

            island.revoke()
            with monkeypatch.context() as patch:
                patch.setattr(island._memory, "read", slowly)
                await island.resume(reload=True, spent=1, outer_step=0)
            assert island.progress().steps == 0
            island.lease([Span(100 * generation, 40)])
            await until(lambda: island.progress().steps == 10)
            assert island.progress().leased == 0
            assert island.progress().units == 40

    run(body, device="cpu")


@pytest.mark.long
def test_a_revoke_between_two_children_is_known_to_the_next() -> None:
    async def body(island: TrainerProcess, events: Events) -> None:
        island.lease([Span(0, 40)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps == 10)
        assert island.pid is not None
        os.kill(island.pid, signal.SIGKILL)
        await until(lambda: island.restarts == 1)
        island.revoke()
        island.lease([Span(100, 20)])
        assert island.progress().leased == 20
        await until(lambda: island.progress().steps == 15)
        assert island.progress().leased == 0, "used samples count as used"

    run(body, device="cpu")


@pytest.mark.long
@pytest.mark.parametrize("heard", [True, False], ids=["heard", "unheard"])
def test_what_a_commit_took_is_off_once_though_the_child_dies(heard: bool) -> None:
    async def body(island: TrainerProcess, events: Events) -> None:
        island.lease([Span(0, 40)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps == 10)
        snapshot = await island.freeze()
        assert snapshot.steps == 10
        child = island.pid
        assert child is not None
        if not heard:
            stop(child)
        await island.resume(reload=False, spent=0.5, outer_step=1)
        assert island.progress().steps == 5
        if heard:
            await until(lambda: island._memory.read().steps == 5)
        os.kill(child, signal.SIGKILL)
        await until(lambda: island.restarts == 1)
        # Between two children, too, and while the next one starts.
        assert island.progress().steps == 5
        await island.resume(reload=False, spent=0, outer_step=1)
        island.lease([Span(100, 8)])
        await until(lambda: island.progress().steps == 7)
        assert (await island.freeze()).units == 28
        await island.resume(reload=False, spent=1, outer_step=2)
        assert island.progress().steps == 0
        await until(lambda: island._memory.read().steps == 0)

    run(body, device="cpu")


@pytest.mark.long
def test_what_was_kept_is_taken_up_by_another_process() -> None:
    """A new trainer continues from saved weights, counters and leases without reusing a sample."""

    async def whole() -> None:
        first, _ = await start(device="cpu")
        try:
            first.lease([Span(0, 42), Span(100, 1000)])
            await first.resume(reload=True, spent=1, outer_step=0)
            await until(lambda: first.progress().steps >= 12)
            snapshot = await first.freeze()
            kept, theta = first.keep(), first.local.copy()
        finally:
            await first.close()
        second, _ = await start(device="cpu")
        try:
            for wrong in ("", "{}", kept.replace('"steps":', '"steps":-'), kept.replace('"units"', '"unit"')):
                with pytest.raises(ValueError, match="unreadable"):
                    second.restore(wrong)
            second.restore(kept)
            progress = second.progress()
            assert (progress.steps, progress.tokens, progress.units) == (
                snapshot.steps,
                snapshot.tokens,
                snapshot.units,
            )
            assert progress.leased == snapshot.leased // 4 * 4
            second.local[:] = theta
            await second.resume(reload=True, spent=0, outer_step=0)
            await until(lambda: second.progress().steps >= snapshot.steps + 5)
            again = await second.freeze()
            assert again.units == 4 * again.steps
            assert again.units + again.leased == 1042
            left = json.loads(second.keep())["spans"]
            used = [unit for start, count in ((0, 42), (100, 1000)) for unit in range(start, start + count)]
            assert [unit for start, count in left for unit in range(start, start + count)] == used[again.units :]
            assert not np.array_equal(second.local, theta)
            with pytest.raises(ValueError, match="orders"):
                second.restore(kept)
        finally:
            await second.close()

    asyncio.run(whole())


@pytest.mark.long
def test_two_islands_with_the_same_units_learn_the_same() -> None:
    async def body(island: TrainerProcess, events: Events) -> None:
        other, _ = await start(device="cpu", micro_batch=2)
        try:
            for one in (island, other):
                one.lease([Span(0, 40)])
                await one.resume(reload=True, spent=1, outer_step=0)
            await until(lambda: island.progress().leased == other.progress().leased == 0)
            await island.freeze()
            await other.freeze()
            np.testing.assert_allclose(island.local, other.local, atol=5e-3)
        finally:
            await other.close()

    run(body, device="cpu")


def test_a_killed_child_is_replaced_and_loses_nothing() -> None:
    async def body(island: TrainerProcess, events: Events) -> None:
        island.lease([Span(0, 1_000_000)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps > 30)
        os.kill(island.pid or 0, signal.SIGKILL)
        await until(lambda: island.failed is not None)
        before = island.progress()
        assert before.steps > 30
        # It was not frozen, so it continues training.
        await until(lambda: island.progress().steps > before.steps + 10)
        assert island.restarts == 1
        assert any("SIGKILL" in fields["message"] for fields in events.named("warning"))
        assert len(events.named("trainer")) == 2
        snapshot = await island.freeze()
        # The interrupted step drew units but produced no update.
        assert 1_000_000 - snapshot.leased - snapshot.units in (0, 4)

        await island.resume(reload=False, spent=1, outer_step=1)
        os.kill(island.pid or 0, signal.SIGKILL)
        await until(lambda: island.failed is not None)
        with pytest.raises(ResourceError, match="SIGKILL"):
            await island.freeze()
        theta = theta0(1, tensor_specs(MODEL))
        island.local[:] = theta
        await until(lambda: island.failed is None)
        await asyncio.sleep(0.2)
        assert np.array_equal(island.local, theta), "after a failed freeze it waits for resume"
        await island.resume(reload=True, spent=1, outer_step=1)
        await until(lambda: island.progress().steps > 5)

    run(body, device="cpu")


@pytest.mark.long
@pytest.mark.parametrize("asked", [False, True])
def test_a_child_that_is_not_needed_ends_until_it_is(asked: bool) -> None:
    async def body(island: TrainerProcess, events: Events) -> None:
        island.lease([Span(0, 1_000_000)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps > 5)
        frozen = await island.freeze()
        island.rest()
        await until(lambda: island.pid is None)
        assert island.progress().steps == frozen.steps
        if asked:
            with pytest.raises(ResourceError, match="the run is over"):
                await island.freeze()
        else:
            await island.resume(reload=True, spent=1, outer_step=1)
        await until(lambda: island.failed is None)
        if asked:
            assert (await island.freeze()).steps == frozen.steps
            await island.resume(reload=True, spent=1, outer_step=1)
        await until(lambda: island.progress().steps > 5)
        assert len(events.named("trainer")) == 2
        assert (events.named("warning"), events.named("ended"), island.restarts) == ([], [], 0), "nothing has failed"

    run(body, device="cpu")


@pytest.mark.long
@pytest.mark.cold
def test_a_child_that_is_only_starting_ends_too_when_it_is_not_needed() -> None:
    async def body(island: TrainerProcess, events: Events) -> None:
        first = island.pid
        os.kill(first or 0, signal.SIGKILL)
        await until(lambda: island.pid not in (None, first))
        assert island.failed is not None, "not ready yet"
        island.rest()
        await until(lambda: island.pid is None)
        island.lease([Span(0, 1_000_000)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps > 5)

    run(body, device="cpu")


@pytest.mark.long
def test_a_stopped_child_fails_its_freeze_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "FREEZE_TIMEOUT", 0.5)

    async def body(island: TrainerProcess, events: Events) -> None:
        island.lease([Span(0, 1_000_000)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps > 5)
        stop(island.pid or 0)
        begun = time.monotonic()
        with pytest.raises(ResourceError, match="did not answer within"):
            await island.freeze()
        assert is_within(time.monotonic() - begun, 3)
        await until(lambda: island.failed is None)
        monkeypatch.undo()
        assert (await island.freeze()).steps > 5

    run(body, device="cpu")


@pytest.mark.long
def test_a_slow_first_step_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new child's timeout must not depend on the speed of the previous child, which may have had a GPU."""
    monkeypatch.setattr(module, "FREEZE_TIMEOUT", 0.2)

    async def body(island: TrainerProcess, events: Events) -> None:
        island.lease([Span(0, 1_000_000)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps > 50)
        before = island.pid or 0
        told = Events.__call__

        def stop_the_next(self: Events, event: str, fields: dict[str, Any]) -> None:
            told(self, event, fields)
            if event == "trainer":  # before it is told to train
                stop(fields["pid"])

        monkeypatch.setattr(Events, "__call__", stop_the_next)
        os.kill(before, signal.SIGKILL)
        await until(lambda: len(events.named("trainer")) == 2)
        pid = island.pid or 0
        assert pid != before
        asyncio.get_running_loop().call_later(3.0, os.kill, pid, signal.SIGCONT)
        await island.freeze()
        assert island.pid == pid

    run(body, device="cpu")


@pytest.mark.long
def test_a_child_that_hangs_is_noticed_though_nobody_asks_it_anything(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten(monkeypatch)

    async def body(island: TrainerProcess, events: Events) -> None:
        island.lease([Span(0, 1_000_000)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps > 30)
        for count in (1, 2):
            stop(island.pid or 0)
            stopped = time.monotonic()
            await until(lambda: island.failed is not None)
            # Its last step may have been slow on a busy machine.
            assert time.monotonic() - stopped < island._supervisor._watchdog.limit + scaled(5)
            before = island.progress().steps
            assert before > 30
            await until(
                lambda count=count, before=before: (  # type: ignore[misc]
                    island.restarts == count and island.progress().steps > before + 10
                )
            )
        assert [fields["message"] for fields in events.named("warning")] != []
        assert all("It hangs" in fields["message"] for fields in events.named("warning"))
        for ended in events.named("ended"):
            assert ended["hung"] is True
            assert ended["silent"] > ended["limit"] >= 2
            assert (ended["lost_steps"], ended["lost_tokens"]) == (0, 0), "its parameters are in shared memory"
            assert ended["lost_units"] in (0, 4), "a step that was cut off"
        lost = sum(ended["lost_units"] for ended in events.named("ended"))
        snapshot = await island.freeze()
        assert 1_000_000 - snapshot.leased - snapshot.units == lost

        # A child that already hangs when it is resumed is detected too.
        stop(island.pid or 0)
        await asyncio.sleep(scaled(3))
        assert island.failed is None, "a frozen one has nothing to do"
        await island.resume(reload=False, spent=1, outer_step=1)
        await until(lambda: island.restarts == 3 and island.progress().steps > 10)
        assert island.progress().units <= 4 * island.progress().steps

    run(body, device="cpu")


@pytest.mark.long
def test_who_stands_still_for_a_reason_is_not_taken_to_hang(monkeypatch: pytest.MonkeyPatch) -> None:
    """A child may be idle without samples, when frozen, at its step limit, or after the parent has stalled."""
    shorten(monkeypatch)

    async def body(island: TrainerProcess, events: Events) -> None:
        await asyncio.sleep(scaled(4))
        island.lease([Span(0, 43)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps == 10)
        await asyncio.sleep(scaled(4))
        island.lease([Span(100, 1_000_000)])
        await until(lambda: island.progress().steps > 20)
        await island.freeze()
        await asyncio.sleep(scaled(4))
        await island.resume(reload=False, spent=0, outer_step=0)
        await until(lambda: island.progress().steps > 40)
        snapshot = await island.snapshot(3, [slice(0, len(island.local))])
        await until(lambda: island.progress().steps == snapshot.steps + 3)
        await asyncio.sleep(scaled(4))
        await island.resume(reload=False, spent=0, outer_step=0)
        await until(lambda: island.progress().steps > snapshot.steps + 20)
        child = island.pid or 0
        stop(child)
        stall = 1 + watchdog.CHECK_INTERVAL + watchdog.MAX_CHECK_DELAY + watchdog.SLACK
        time.sleep(stall)  # noqa: ASYNC251 - this process stands still
        os.kill(child, signal.SIGCONT)
        await until(lambda: island.progress().steps > snapshot.steps + 40)
        assert island.restarts == 0
        assert events.named("warning") == events.named("ended") == []

    run(body, device="cpu", overlap=True)


@pytest.mark.long
def test_it_gives_up_after_too_many_deaths(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restarts, "MAX_RESTARTS", 1)
    monkeypatch.setattr(restarts, "RESTART_DELAY", 0.0)
    # after SIGKILL a smaller micro-batch would be tried

    async def body(island: TrainerProcess, events: Events) -> None:
        for expected in (0, 1):
            await until(lambda: island.failed is None)
            assert island.restarts == expected
            os.kill(island.pid or 0, signal.SIGABRT)
            await until(lambda: island.failed is not None)
        await until(lambda: island.failed is not None and "failed again" in str(island.failed))
        with pytest.raises(ResourceError, match="failed again"):
            await island.freeze()
        with pytest.raises(ResourceError, match="failed again"):
            await asyncio.wait_for(island.watch(), scaled(5))
        await island.resume(reload=True, spent=1, outer_step=0)

    run(body, device="cpu")


@pytest.mark.long
@pytest.mark.cold
def test_a_child_killed_while_it_starts_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """A kill during start-up, usually by the out-of-memory killer, is no reason to give up."""
    monkeypatch.setattr(restarts, "RESTART_DELAY", 0.0)

    def child() -> int:
        return next(
            (pid for pid, command in below(os.getpid()).items() if "atoll.node.islands.trainer.child" in command), 0
        )

    async def body() -> None:
        starting = asyncio.create_task(start(device="cpu"))
        await until(lambda: child() != 0)
        os.kill(child(), signal.SIGKILL)
        island, events = await starting
        try:
            assert island.restarts == 1
            assert island.failed is None
            assert events.named("warning")[0]["message"].startswith("the trainer was ended by SIGKILL")
            assert events.named("trainer")[0]["micro_batch"] == 4, "no step was too large"
        finally:
            await island.close()

    asyncio.run(body())


@pytest.mark.long
@pytest.mark.parametrize("error", ["MemoryError()", "RuntimeError('DefaultCPUAllocator: can\\'t allocate memory')"])
def test_a_child_that_runs_out_of_memory_is_followed_by_one_with_half_of_the_micro_batch(
    error: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The micro-batch shrinks until it fits, regardless of the restart limit. Only one sequence fits here."""
    child = tmp_path / "python"
    child.write_text(
        f"#!{sys.executable}\nimport sys\nfrom atoll.node.models import transformer as model\n"
        "from atoll.node.islands.trainer import child as worker\nrun = model.Transformer.outputs\n"
        f"def scarce(self, batch):\n    if len(batch.inputs) > 1:\n        raise {error}\n    return run(self, batch)\n"
        "model.Transformer.outputs = scarce\nworker.main()\n"
    )
    child.chmod(0o700)
    monkeypatch.setattr(child_process, "sys", SimpleNamespace(executable=str(child)))
    monkeypatch.setattr(restarts, "MAX_RESTARTS", 0)
    monkeypatch.setattr(restarts, "RESTART_DELAY", 0.0)

    async def body(island: TrainerProcess, events: Events) -> None:
        island.lease([Span(0, 400)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await until(lambda: island.progress().steps > 3)
        assert [event["micro_batch"] for event in events.named("trainer")] == [4, 2, 1]
        assert island.failed is None

    run(body, device="cpu")


@pytest.mark.long
def test_data_that_are_gone_end_it_at_once_with_the_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restarts, "RESTART_DELAY", 0.0)
    text = tmp_path / "text.txt"
    text.write_text("all work and no play makes a dull text\n" * 500)

    async def body(island: TrainerProcess, events: Events) -> None:
        text.unlink()
        os.kill(island.pid or 0, signal.SIGKILL)
        with pytest.raises(DataError, match="failed again"):
            await asyncio.wait_for(island.watch(), scaled(60))
        with pytest.raises(ResourceError, match="there is no trainer"):
            await island.freeze()
        assert island.restarts == 1

    run(body, device="cpu", data=DataConfig(source="text", path=str(text)))


@pytest.mark.long
def test_what_cannot_start_says_why(tmp_path: Path) -> None:
    async def refused(kind: type[Exception], match: str, **options: Any) -> None:
        with pytest.raises(kind, match=match):
            await start(**options)

    asyncio.run(refused(ResourceError, "cuda:63", device="cuda:63"))
    asyncio.run(refused(DataError, "differs from the run's", data=DataConfig(files="0" * 64)))
    # An error in the parent is raised, so that no caller waits forever.
    unheard_of = DataConfig(source="text").model_copy(update={"path": "\udcff"})
    asyncio.run(refused(UnicodeEncodeError, "surrogates", data=unheard_of))


@pytest.mark.long
@pytest.mark.cold  # A fork can be ready before the shortest wait has ended.
def test_much_text_is_told_of_and_has_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    text = tmp_path / "text.txt"
    text.write_text("all work and no play makes a dull text\n" * 5000)
    monkeypatch.setattr(base_supervisor, "TOLD_FROM", 1)
    monkeypatch.setattr(base_supervisor, "START_TIMEOUT", 40.0)
    monkeypatch.setattr(base_supervisor, "SLOWEST_READ", 1e4)

    async def body(island: TrainerProcess, events: Events) -> None:
        assert events.named("reading") == [{"bytes": text.stat().st_size}]

    run(body, device="cpu", data=DataConfig(source="text", path=str(text)))
    monkeypatch.setattr(base_supervisor, "SLOWEST_READ", 1e12)
    monkeypatch.setattr(base_supervisor, "START_TIMEOUT", 0.001)
    monkeypatch.setattr("atoll.node.islands.trainer.restarts.RESTART_DELAY", 0.01)
    with pytest.raises(ResourceError, match="6 times in a row and failed again: the trainer was not ready within 0 s"):
        asyncio.run(start(device="cpu", data=DataConfig(source="text", path=str(text))))


PARENT = """
import asyncio, sys
from atoll.node.models.config import DataConfig, InnerConfig, ModelConfig
from atoll.node.islands.process_island import TrainerProcess
from atoll.protocol.wire.messages import Span
async def main():
    island = await TrainerProcess.start(ModelConfig.from_table({}), DataConfig(), InnerConfig(), 50, 10, device="cpu")
    island.lease([Span(0, 10**9)])
    await island.resume(reload=True, spent=1, outer_step=0)
    print(island.pid, flush=True)
    await asyncio.sleep(600)
asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.parametrize("stopped", [False, True])
@pytest.mark.cold
def test_the_child_ends_when_its_parent_is_killed(stopped: bool) -> None:
    with subprocess.Popen([sys.executable, "-c", textwrap.dedent(PARENT)], stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        child = int(parent.stdout.readline())
        assert os.getsid(child) == child
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            os.kill(child, number)
        if stopped:
            stop(child)
        assert _alive(child), "Ctrl-C is the parent's business, and so is a service manager's SIGTERM"
        parent.kill()
        parent.wait()
    deadline = Deadline(10)
    while _alive(child):
        assert not deadline.is_over()
        time.sleep(0.02)


def _alive(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat") as file:
            return file.read().rsplit(")", 1)[1].split()[0] != "Z"
    except FileNotFoundError:
        return False
