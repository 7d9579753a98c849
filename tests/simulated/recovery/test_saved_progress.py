"""Inner steps that no commit has averaged yet are saved to disk. These tests check what survives a crash."""

import asyncio
import json
from typing import Any

import pytest

from tests.support.patching import override

from ..swarm import Life, Swarm, manifest

pytestmark = pytest.mark.slow

H, STEP = 200, 0.1
KEEP = 2.0


def build(keep_every: float = KEEP) -> Swarm:
    """Three peers with rounds of 20 s."""
    rules = {"inner_steps": H, "first_lease": 8 * H, "max_lease": 32 * H, "grace": 0.0, "weight_cap": 10**6}
    swarm = Swarm(manifest(round=rules, budget={"rounds": 8}), keep_every=keep_every)
    for name in ("p0", "p1", "p2"):
        swarm.add(name)
    return swarm


def to_the_end(swarm: Swarm) -> None:
    async def main() -> None:
        async with asyncio.timeout(600):
            while not all(lives[-1].done for lives in swarm.lives.values()):
                await asyncio.sleep(0.5)

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []


def crash_after(swarm: Swarm, event: str, step: int, delay: float, back: float, *, power_cut: bool = False) -> None:
    """Kill p1 so many seconds after it reports the event at that outer step, and start it again after ``back`` more."""
    loop, struck = swarm.network.loop, False

    def look(name: str, reported: str, fields: dict[str, Any]) -> None:
        nonlocal struck
        at = swarm.life("p1").peer.head.outer_step
        if not struck and (name, reported, at) == ("p1", event, step):
            struck = True
            loop.kernel_at(loop.time() + delay, lambda: swarm.crash("p1", power_cut=power_cut))
            loop.kernel_at(loop.time() + delay + back, swarm.restart, "p1")

    swarm.hooks.append(look)


def test_a_slow_disk_gets_the_weights_of_the_frozen_moment() -> None:
    """The peer trains on while its progress is written. Later weights would not match the saved count of steps."""
    swarm, saved = build(), []

    def seconds(function: Any, args: tuple[Any, ...], _: Any) -> float:
        if getattr(function, "__name__", "") != "save_progress":
            return 0.0
        saved.append((args[1], args[1].copy()))
        return 10 * STEP

    async def main() -> None:
        await asyncio.sleep(15.0)

    override(swarm.network, "offload_seconds", seconds)
    swarm.network.run(main())
    assert saved
    assert all((written == frozen).all() for written, frozen in saved)


@pytest.mark.long_after(2)
@pytest.mark.parametrize("power_cut", [False, True])
@pytest.mark.parametrize("back", [1.0, 25.0])
def test_a_crash_loses_only_unsaved_inner_steps(power_cut: bool, back: float) -> None:
    """Back within the round, or in the middle of the next: what was saved stands in the next commit, once."""
    swarm = build()
    crash_after(swarm, "digest", 3, 15.0, back, power_cut=power_cut)
    to_the_end(swarm)
    assert [name for _, name, _ in swarm.named("restored")] == ["p1"]
    first, second = swarm.lives["p1"]
    before = {unit for span in first.island.used for unit in span}  # type: ignore[union-attr]
    again = {unit for span in second.island.used for unit in span}  # type: ignore[union-attr]
    averaged = [
        {unit for span in units for unit in span}
        for commit in swarm.chain(swarm.best_head().id)
        for name, units in swarm.brought(commit)
        if name == "p1"
    ]
    late = next(units for units in averaged if units & again)
    kept = len(late & before - again)
    # 15 s of training, of which the last KEEP may be missing.
    assert (15.0 - KEEP) / STEP * 4 - 8 <= kept <= 15.0 / STEP * 4
    # It trained on at once, with the samples that it had.
    assert before & again
    assert swarm.life("p1").island.revoked == 0  # type: ignore[union-attr]


def test_a_clean_shutdown_loses_no_inner_steps() -> None:
    """Told to leave in the middle of a round, and started again: no step is lost."""
    swarm = build(keep_every=100.0)

    async def main() -> None:
        while swarm.life("p1").peer.head.outer_step < 3:
            await asyncio.sleep(0.1)
        await asyncio.sleep(15.0)
        swarm.life("p1").peer.stop()
        while not swarm.life("p1").done:
            await asyncio.sleep(0.01)
        swarm.restart("p1")
        async with asyncio.timeout(600):
            while not all(lives[-1].done for lives in swarm.lives.values()):
                await asyncio.sleep(0.5)

    swarm.network.run(main())
    swarm.check_samples()
    assert swarm.violations == []
    islands = [life.island for life in swarm.lives["p1"]]
    used = sum(len(span) for island in islands for span in island.used)  # type: ignore[union-attr]
    averaged = [
        len(span)
        for commit in swarm.chain(swarm.best_head().id)
        for name, units in swarm.brought(commit)
        if name == "p1"
        for span in units
    ]
    assert sum(averaged) == used


def test_no_progress_is_saved_when_saving_is_disabled() -> None:
    swarm = build(keep_every=0.0)
    crash_after(swarm, "digest", 3, 15.0, 1.0)
    to_the_end(swarm)
    assert swarm.named("restored") == []
    assert all("progress.safetensors" not in disk.files for disk in swarm.disks.values())


def test_saved_steps_that_were_already_averaged_are_dropped_on_restart() -> None:
    """Killed after its chunks had been averaged and before it logged the commit, a peer finds its saved steps at the
    head that it knows; the commit that it then fetches names them as averaged."""
    dropped = 0
    for delay in (0.02, 0.05, 0.08, 0.11, 0.14, 0.17):
        swarm = build(keep_every=12.0)  # the samples of 8 s were still leased when it was saved, and are averaged too
        crash_after(swarm, "seal", 3, delay, 0.3)
        to_the_end(swarm)
        told = [fields["message"] for _, name, fields in swarm.named("warning") if name == "p1"]
        dropped += "the inner steps that were saved have been averaged; they are dropped" in told
    assert dropped >= 2


def test_a_damaged_progress_file_is_ignored() -> None:
    swarm = build()
    loop = swarm.network.loop

    def spoil() -> None:
        data = bytearray(swarm.disks["p1"].files["progress.safetensors"])
        data[-1] ^= 1
        swarm.disks["p1"].files["progress.safetensors"] = bytes(data)

    def look(name: str, event: str, fields: dict[str, Any]) -> None:
        if (name, event) == ("p1", "digest") and fields["outer_step"] == 3 and len(swarm.lives["p1"]) == 1:
            loop.kernel_at(loop.time() + 15.5, spoil)

    swarm.hooks.append(look)
    crash_after(swarm, "digest", 3, 15.0, 1.0)
    to_the_end(swarm)
    assert swarm.named("restored") == []


def test_saving_does_not_keep_a_slow_peer_out_of_rounds() -> None:
    """A call that comes while it freezes to save waits for two freezes, longer than the caller does."""
    rules = {"inner_steps": H, "first_lease": 8 * H, "max_lease": 32 * H, "grace": 0.0, "silence": 2.0, "quorum": 2}
    swarm = Swarm(manifest(round=rules, budget={"rounds": 12}), steps={"p2": 3.9}, keep_every=KEEP)
    for name in ("p0", "p1", "p2"):
        swarm.add(name)

    def slow(name: str, event: str, fields: dict[str, Any]) -> None:
        if name == "p2":
            swarm.life(name).island.freeze_time = 3.9  # type: ignore[union-attr]

    swarm.hooks.append(slow)
    to_the_end(swarm)
    brought = [m.peer for c in swarm.chain(swarm.best_head().id) for m in c.body.roster.members if m.weight]
    assert brought.count("sim-p2") > 9


def test_a_clean_shutdown_saves_steps_made_during_an_earlier_save() -> None:
    """The saving before has not ended when the peer is told to leave: it holds fewer steps."""
    swarm = build()

    async def main() -> tuple[Life, int]:
        while not swarm.lives["p1"]:
            await asyncio.sleep(0.01)
        life, begun = swarm.life("p1"), 0
        transport: Any = life.peer.transport
        offload = transport.offload_writing

        async def slow(function: Any, /, *args: Any, **kwargs: Any) -> Any:
            nonlocal begun
            if function.__name__ == "save_progress" and not begun:
                begun = json.loads(args[2])["steps"]
                swarm.network.loop.kernel_at(swarm.network.loop.time() + 3.0, life.peer.stop)
                await asyncio.sleep(4.0)
            return await offload(function, *args, **kwargs)

        override(transport, "offload_writing", slow)
        while not life.done:
            await asyncio.sleep(0.01)
        return life, begun

    life, begun = swarm.network.run(main())
    kept = life.peer.store.load_progress(life.peer.head.id)
    assert kept is not None
    assert json.loads(kept[1])["steps"] >= begun + 25
