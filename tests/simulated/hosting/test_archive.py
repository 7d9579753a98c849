"""An archive on the simulated network: what it keeps, what newcomers get from it, and its anchors."""

import asyncio

import pytest

from atoll.protocol.archive import archive
from atoll.protocol.archive.history import INITIAL_FILE
from atoll.protocol.archive.transfer import RemoteHistory
from atoll.protocol.archive.verifier import Verifier
from atoll.protocol.wire.anchor import peek
from atoll.protocol.wire.transport import Admission
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..archive import Archived
from ..support.anchored import chain_of, hand_over, sealed, until
from ..support.archived import play, step, swarm_of
from ..swarm import start_params


def withhold_initial_state(swarm):
    """Keep the nodes from serving the initial state."""

    def hook(name, event, fields):
        swarm.life(name).peer.state_server.initial = None

    swarm.hooks.append(hook)


async def verify_remotely(swarm, peer, *, is_archive):
    found = []

    async def program(transport):
        source = RemoteHistory(transport, swarm.manifest, peer, is_archive=is_archive)
        found.append(await Verifier(swarm.manifest, FastSigner(transport.peer_id), source).run())

    swarm.network.host(f"auditor at {swarm.network.loop.time()}").run(program)
    await until(swarm, lambda: bool(found))
    return found[0]


@pytest.mark.long_after(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "changes", [{}, {"round": {"fragments": 2}}, {"codec": {"name": "lowrank", "window": 3, "kept": 0.8}}], ids=str
)
def test_the_whole_history_verifies_after_nodes_have_pruned_it(changes):
    swarm = swarm_of(**changes)
    archived = Archived(swarm)

    async def main():
        await step(swarm, 17)
        assert not swarm.life("p0").peer.store.reaches_start()
        assert await archived.judge() == []
        report = await verify_remotely(swarm, archived.host.peer_id, is_archive=True)
        assert (report.problems, report.is_complete) == ([], True)
        assert report.replayed == report.signed == [[1, report.head.height]]
        assert {report.digest} == swarm.digests[report.head.id.hex()]
        assert set(report.contributors) == {host.peer_id for host in swarm.hosts.values()}
        from_node = await verify_remotely(swarm, swarm.hosts["p0"].peer_id, is_archive=False)
        assert (from_node.problems, from_node.is_complete) == ([], False)
        assert {from_node.digest} == swarm.digests[from_node.head.id.hex()]

    play(swarm, main)
    assert archived.warnings == []


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_initial_served", [True, False])
@pytest.mark.parametrize("steps", [2, pytest.param(8, marks=pytest.mark.slow)])
def test_newcomers_continue_from_an_archive_that_has_just_restarted(steps, is_initial_served):
    swarm = swarm_of(round={"quorum": 1})
    if not is_initial_served:
        withhold_initial_state(swarm)
    archived = Archived(swarm)

    async def main():
        await step(swarm, steps)
        assert await archived.exodus(120.0) == []
        assert (INITIAL_FILE in archived.history_disk.files) == is_initial_served
        await step(swarm, 14)
        assert await archived.judge() == []

    play(swarm, main)


def test_an_archive_that_starts_at_a_checkpoint_keeps_the_commits_before_it():
    swarm = swarm_of()
    withhold_initial_state(swarm)

    async def main():
        await step(swarm, 7)
        archived = Archived(swarm)
        await until(swarm, lambda: bool(archived.events) and archived.archive.peer.is_loaded)
        assert (await archived.verify()).is_complete
        assert archived.history_disk.names("log")[0].startswith("log/000000000001-")

    play(swarm, main)


@pytest.mark.long
def test_an_archive_keeps_the_commits_that_nodes_prune_while_it_fetches_the_initial_state(monkeypatch):
    swarm = swarm_of()
    fetch = archive.Archive._download_initial

    async def slowly(*args):
        state = await fetch(*args)
        await step(swarm, 17)
        return state

    monkeypatch.setattr(archive.Archive, "_download_initial", slowly)
    archived = Archived(swarm)

    async def main():
        await step(swarm, 20)
        assert not swarm.life("p0").peer.store.reaches_start()
        assert await archived.judge() == []

    play(swarm, main)


@pytest.mark.slow
def test_the_head_is_published_while_the_state_is_still_loading():
    swarm = swarm_of(round={"quorum": 1})
    archived = Archived(swarm)

    def seconds_of(function, *_):
        """Reading the checkpoint takes longer than a node waits before it starts a run by itself."""
        is_read = function.__name__ in ("load", "_can_load")
        return 40.0 if is_read and function.__self__ in (archived.archive, archived.archive.store) else 0.0

    async def main():
        await step(swarm, 7)
        override(swarm.network, "offload_seconds", seconds_of)
        assert await archived.exodus(200.0) == []

    play(swarm, main)


def test_the_initial_state_comes_from_local_files_if_they_match():
    swarm = swarm_of(0)
    right = Archived(swarm, "right", initial=start_params)
    wrong = Archived(swarm, "wrong", initial=lambda: start_params() + 1)
    play(swarm, lambda: asyncio.sleep(3.0))
    assert (right.archive.history.has_initial, wrong.archive.history.has_initial) == (True, False)


@pytest.mark.slow
def test_the_budget_limits_averages_and_checkpoints_but_not_commits():
    swarm = swarm_of(state={"checkpoint_every": 2})
    archived = Archived(swarm, budget=40_000)

    async def main():
        for number in range(1, 25):
            await step(swarm, number)
            files = archived.history_disk.files.items()
            assert sum(len(data) for name, data in files if name.endswith("tensors") and "/" in name) <= 20_000
            assert archived.archive.history.used <= 40_000
        assert await archived.judge() == []
        report = await archived.verify()
        assert report.signed[0][0] == 1 < report.replayed[-1][0]

    play(swarm, main)


@pytest.mark.long
def test_a_full_disk_costs_old_averages_and_not_the_chain():
    swarm = swarm_of()
    archived = Archived(swarm)
    archived.history_disk.capacity = 45_000

    async def main():
        await step(swarm, 20)
        assert await archived.judge() == []

    play(swarm, main)


@pytest.mark.long
def test_a_late_archive_gets_the_commits_of_another():
    swarm = swarm_of()
    Archived(swarm)

    async def main():
        await step(swarm, 17)
        late = Archived(swarm, "late")
        await step(swarm, 27)
        assert await late.judge() == []
        assert (await late.verify()).unsigned == []

    play(swarm, main)


@pytest.mark.long
@pytest.mark.parametrize("is_anchored", [True, False])
def test_a_long_outage_is_bridged_by_the_bodies_since_the_anchor(is_anchored):
    swarm = swarm_of()
    archived = Archived(swarm, anchor_every=5.0)

    async def main():
        await step(swarm, 1)
        if is_anchored:
            archived.delegate(3600)
        await step(swarm, 9)
        archived.host.crash()
        await step(swarm, 41)
        archived.restart()
        await step(swarm, 58)
        report = await archived.verify()
        assert report.problems == []
        assert (report.is_complete, bool(report.unsigned)) == (is_anchored, is_anchored)
        assert len(report.replayed) == 2
        assert any("has a gap" in warning for warning in archived.warnings) != is_anchored

    play(swarm, main)


@pytest.mark.slow
def test_a_remote_verifier_names_the_commit_with_a_changed_byte():
    swarm = swarm_of()
    archived = Archived(swarm)

    async def main():
        await step(swarm, 12)
        files = archived.history_disk.files
        for folder, height in (("log", 3), ("lineage", 8), ("checkpoints", 6)):
            name = max(name for name in files if name.startswith(f"{folder}/{height:012d}"))
            files[name] = files[name][:-40] + bytes([files[name][-40] ^ 1]) + files[name][-39:]
        report = await verify_remotely(swarm, archived.host.peer_id, is_archive=True)
        found = [(problem.height, problem.part) for problem in report.problems]
        assert found == [(3, "averages"), (6, "checkpoint"), (8, "commit")]

    play(swarm, main)


@pytest.mark.long
def test_a_delegated_anchor_beats_a_heavier_fork_and_stays_out_of_records():
    swarm = swarm_of(5)
    archived = Archived(swarm, anchor_every=5.0)
    heavy, light = ["p0", "p1", "p2"], ["p3", "p4"]

    async def main():
        await step(swarm, 2)
        hand_over(swarm, "p0", owners := sealed(swarm, swarm.life("p0").peer.head))
        await step(swarm, 3)
        cut = swarm.network.cut(heavy, [*light, "archive"])
        await asyncio.sleep(20.0)
        archived.delegate(3600)
        anchors = archived.archive.peer.anchor_tracker.anchors
        await until(swarm, lambda: anchors.is_delegated)
        anchored = anchors.newest.head
        assert anchored.id not in chain_of(swarm, "p0")
        assert swarm.life("p0").peer.head.weight > swarm.life("p3").peer.head.weight
        cut.heal()
        await until(swarm, lambda: all(anchored.id in chain_of(swarm, name) for name in heavy), 90.0)
        archived.host.crash()
        await asyncio.sleep(5.0)
        newest = swarm.life("p0").peer.anchor_tracker.newest
        assert newest != peek(owners)
        swarm.restart("p0")
        await asyncio.sleep(1.0)
        peer = swarm.life("p0").peer
        assert (peer.anchor_tracker.newest, peer._record(0.0).anchor) == (newest, owners)
        hand_over(swarm, "p0", later := sealed(swarm, peer.head, newest.number + 1))
        assert peer.anchor_tracker.newest == peek(later)

    play(swarm, main)


@pytest.mark.slow
def test_an_anchor_that_is_older_than_the_log_does_not_stop_the_next_one():
    swarm = swarm_of(budget={"rounds": 30})
    archived = Archived(swarm, anchor_every=100.0)
    archived.delegate(3600)

    async def main():
        await step(swarm, 30)
        await asyncio.sleep(250.0)
        assert archived.archive.peer.anchor_tracker.newest.head == archived.archive.head
        assert not any("does not sign" in warning for warning in archived.warnings)

    play(swarm, main)


def test_anchoring_ends_with_the_delegation_and_resumes_with_a_new_one():
    swarm = swarm_of()
    archived = Archived(swarm, anchor_every=4.0)

    async def main():
        await step(swarm, 1)
        archived.delegate(15)
        await asyncio.sleep(20.0)
        last = swarm.life("p1").peer.anchor_tracker.newest
        await asyncio.sleep(10.0)
        assert swarm.life("p1").peer.anchor_tracker.newest == last is not None
        assert "has expired" in archived.warnings[-1]
        archived.delegate(3600)
        await until(swarm, lambda: swarm.life("p1").peer.anchor_tracker.newest != last, 10.0)

    play(swarm, main)


@pytest.mark.slow
def test_a_newcomer_gets_the_last_anchor_after_the_delegation_has_expired():
    swarm = swarm_of()
    archived = Archived(swarm, anchor_every=4.0)

    async def admit(name, transport):
        transport.admission = Admission(bootstrap_peers=[archived.host.peer_id] * (name == "newcomer"))

    async def main():
        await step(swarm, 1)
        archived.delegate(15)
        await asyncio.sleep(25.0)
        last, swarm.admit = swarm.life("p1").peer.anchor_tracker.newest, admit
        swarm.add("newcomer")
        swarm.add("stranger")  # Its address names another bootstrap peer.
        await asyncio.sleep(30.0)
        peer = swarm.life("newcomer").peer
        assert peer.anchor_tracker.newest == last is not None
        assert peer.anchor_tracker.holds(peer.head.id)
        assert swarm.life("stranger").peer.anchor_tracker.newest is None

    play(swarm, main)


def test_nodes_wait_for_the_archive_to_get_the_last_commit():
    swarm = swarm_of(budget={"rounds": 6})
    archived = Archived(swarm)
    archived.host.bandwidth(upload=float("inf"), download=2500.0)

    async def main():
        await until(swarm, lambda: all(lives and lives[-1].done for lives in swarm.lives.values()))
        assert archived.archive.head == swarm.best

    play(swarm, main)


@pytest.mark.slow
def test_an_archive_gets_the_initial_state_from_other_nodes_if_its_first_choice_is_slow(monkeypatch):
    swarm = swarm_of(3, parameters=65536)
    fetch_hashes = archive.fetch_hashes

    async def then_slow(transport, manifest, peer):
        hashes = await fetch_hashes(transport, manifest, peer)
        swarm.hosts[swarm.name_of(peer)].bandwidth(upload=2_000)  # The weights would take over two minutes.
        return hashes

    monkeypatch.setattr(archive, "fetch_hashes", then_slow)

    async def main():
        await step(swarm, 1)
        archived = Archived(swarm)
        await until(swarm, lambda: INITIAL_FILE in archived.history_disk.files, 30)

    swarm.network.run(main())
