"""What peers keep of earlier phases, and a server's folder against its stated size."""

import asyncio
from dataclasses import replace

import pytest

from atoll.bootstrap.peer.archive import ArchiveOptions
from atoll.protocol.archive.disk_needs import RunSize, bytes_in, server_disk, written_bytes
from atoll.protocol.phases import offers
from atoll.protocol.phases.disks import FolderDisks, store_folder

from ..lanes import staged_manifest
from ..steered import SteeredRun, steerable
from ..support.served_run import ENDLESS, ServedRun
from ..support.steered_runs import play, reach
from ..swarm import manifest

OFTEN = manifest(budget=ENDLESS, state={"checkpoint_every": 2})


def steered(*names):
    run = SteeredRun(steerable(OFTEN))
    for name in names:
        run.add(name)
    return run


async def ask_for_offers(run, phase):
    """Ask every peer as the owner's command does before a change."""
    for name in list(run.followers):
        peer, asker = run.hosts[name].peer_id, run.network.host(f"asker {len(run.network.hosts)}")
        await asker.run(lambda transport, peer=peer: offers.ask_offers(transport, peer, phase.id, 10.0))


async def change_and_train(run, kind="set"):
    await ask_for_offers(run, run.log.newest)
    phase = await run.change(kind)
    await reach(run, phase.outer_step + 1)


def stored_phases(run, name):
    running = [phase for phase in run.log.phases if phase.state == "running"]
    return [phase.number for phase in running if run.disks[name].names(store_folder(phase.manifest))]


def stored_bases(run, name):
    return sum(file.endswith(".safetensors") for file in run.disks[name].names("phases/bases-0/checkpoints"))


def test_quick_changes_leave_the_stores_of_two_phases():
    run = steered("a", "b", "archive")

    async def main():
        for _ in range(4):
            await change_and_train(run)
        for name in run.followers:
            assert (stored_phases(run, name), stored_bases(run, name)) == ([3, 4], 2)

    play(run, main)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("then", [None, "pause", "stop"])
def test_a_promised_store_goes_without_a_further_running_phase(then, monkeypatch):
    monkeypatch.setattr(offers, "PROMISE", 20.0)
    run = steered("a", "b", "archive")

    async def main():
        first = run.log.newest
        await change_and_train(run)
        await ask_for_offers(run, first)
        await change_and_train(run)
        assert stored_phases(run, "a") == [0, 1, 2]
        if then is not None:
            await run.change(then)
        await asyncio.sleep(22)
        assert [stored_phases(run, name) for name in run.followers] == [[1, 2]] * 3

    play(run, main)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pause", "stop"])
def test_a_restart_removes_what_a_release_has_left_in_a_run_that_rests(kind):
    run = steered("a", "b", "archive")

    async def main():
        for _ in range(2):
            await change_and_train(run)
        await run.change(kind)
        await asyncio.sleep(5)
        for name in ("a", "archive"):
            run.disks[name].write("store/run.json", [b"{}"])
            run.restart(name)
        await asyncio.sleep(10)
        assert stored_phases(run, "a") == stored_phases(run, "archive") == [1, 2]

    play(run, main)


def test_a_node_removes_the_old_stores_of_a_stage_that_it_has_left():
    run = SteeredRun(steerable(staged_manifest(2, rounds=10**6, quorum=1)))
    for name in ("a", "b", "archive"):
        run.add(name)

    async def main():
        await reach(run, 1)
        other = store_folder(run.manifest.chains[1 - run.peers["a"][0].manifest.index])
        await reach(run, (await run.change("set")).outer_step + 1)
        run.disks["a"].write(f"{other}/head", [b""])
        await reach(run, (await run.change("set")).outer_step + 1)
        assert not run.disks["a"].names(other)

    run.network.run(main())
    assert run.violations == []


def test_the_folder_of_a_phase_goes_with_the_last_thing_in_it(tmp_path):
    for name in ("phase-1/stage-0/store/log", "phase-2/store", "phase-2/history"):
        (tmp_path / name).mkdir(parents=True)
    for name in ("phase-1/stage-0/store", "phase-2/store", "store"):
        FolderDisks(tmp_path).remove(name)
    assert sorted(tmp_path.rglob("*")) == [tmp_path / "phase-2", tmp_path / "phase-2/history"]


@pytest.mark.long
def test_a_server_stays_within_its_stated_size_across_quick_changes(tmp_path):
    first = manifest(
        parameters=20_000, budget=ENDLESS, state={"checkpoint_every": 2, "chunk": 4096}, round={"max_group": 2}
    )
    budget = 5 * 8 * first.state.parameters
    run = ServedRun(tmp_path, first, ArchiveOptions(budget, 5.0))
    folders = {
        "stores": ["**/store"],
        "bases": ["phases/bases-0", "history/initial.safetensors"],
        "archive": ["**/history/checkpoints", "**/history/log"],
        "commits": ["**/history/lineage"],
    }
    peaks, outer_steps = dict.fromkeys(folders, 0), []

    async def train(steps):
        for _ in range(steps):
            await run.train(1)
            outer_steps.append(run.outer_step())
            for part, patterns in folders.items():
                paths = [path for pattern in patterns for path in tmp_path.glob(pattern)]
                peaks[part] = max(peaks[part], bytes_in(paths))

    async def main():
        await train(4)
        for _ in range(4):
            chain = run.log.newest.id
            await run.visit(lambda transport, chain=chain: offers.ask_offers(transport, run.peer, chain, 10.0))
            await run.change("set")
            await train(4)

    run.play(main)
    size = replace(RunSize.from_manifest(run.manifest), outer_steps=max(outer_steps))
    stated = server_disk(size, budget, has_observer=False)
    for part, peak in peaks.items():
        assert 0 < peak <= getattr(stated, part), part
    # The logs have allowances that would hide everything else at this size.
    assert stated.total - stated.logs < 2 * sum(peaks.values())
    assert sum(peaks.values()) / 2 < written_bytes(tmp_path) <= stated.total - stated.logs
