"""Peers follow the owner's changes of a simulated run. ``python -m tests.churn --changes`` adds faults."""

import asyncio

import pytest

from atoll.protocol.chains.census import read_records
from atoll.protocol.phases.base_choice import BaseFinder
from atoll.protocol.phases.disks import store_folder
from atoll.protocol.rules import history
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import UPGRADE_ADVICE, base_at
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.transition import Announcement, sign_transition

from ..steered import SIGNER, SteeredRun, steerable
from ..support.steered_runs import NAMES, play, reach
from ..swarm import manifest
from ..tickets import OWNER


def steered(*, rounds=1000, hosts=dict.fromkeys(NAMES), access=None, data=None, **conditions):  # noqa: B008
    first = manifest(budget={"rounds": rounds}).replace(data=data or {})
    run = SteeredRun(steerable(first, **access or {}), **conditions)
    for name, peer_id in hosts.items():
        run.add(name, **{"peer_id": peer_id} if peer_id else {})
    return run


def named(run, event, name=None):
    return [fields for _, who, kind, fields in run.events if kind == event and name in (None, who)]


def test_a_change_continues_from_the_base_with_its_momentum_and_the_uncommitted_work():
    run = steered(keep_every=60.0)

    async def main():
        await asyncio.sleep(1.0)
        before = run.peers["a"][0].replica.state.copy()
        phase = await run.change("set", outer={"lr": 0.1})
        assert await run.until(lambda: len(run.running(phase)) == 3, run.manifest.round.silence)
        assert before.momentum.any()
        assert {peer.replica.state.digest() for _, peer in run.running(phase)} == {before.digest()}
        await reach(run, 6)

    play(run, main)
    assert [fields["phase"] for fields in named(run, "restored")] == [1, 1, 1]
    assert [fields["outer_step"] for fields in named(run, "commit", "a") if fields["outer_step"]] == [1, 2, 3, 4, 5, 6]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("kind", "changes"), [("rewind", {}), ("set", {"data": {"files": "other"}})])
def test_a_rewind_or_new_data_drops_the_uncommitted_work(kind, changes):
    run = steered(keep_every=60.0)

    async def main():
        await asyncio.sleep(1.0)
        phase = await run.change(kind, **changes)
        assert phase.outer_step == (0 if kind == "rewind" else 3)
        await reach(run, 5)

    play(run, main)
    assert named(run, "restored") == []


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_audited", [False, True])
def test_the_library_of_another_python_keeps_the_uncommitted_work_unless_it_would_be_audited(is_audited):
    run = steered(data={"files": "0" * 64, "python": "3.11.7"}, keep_every=60.0)
    audit = {"audit": {"auditor": OWNER.peer_id}, "round": {"robust": True, "allowance": 1}} if is_audited else {}

    async def main():
        await asyncio.sleep(1.0)
        phase = await run.change("set", data={"files": "1" * 64, "python": "3.11.8"}, **audit)
        assert await run.until(lambda: len(run.running(phase)) == 3, run.manifest.round.silence)
        await asyncio.sleep(0.1)

    play(run, main)
    assert len(named(run, "restored")) == (0 if is_audited else 3)


def test_a_pause_commits_nothing_and_a_stop_ends_all_peers_but_the_archive():
    run = steered(hosts=dict.fromkeys(("archive", *NAMES)))

    async def main():
        await run.change("pause")
        await asyncio.sleep(2.0)
        commits = len(named(run, "commit"))
        run.restart("a")
        await asyncio.sleep(60.0)
        assert (len(named(run, "commit")), any(run.peers.values())) == (commits, False)
        await run.change("resume")
        await reach(run, 5)
        await run.change("stop")
        assert await run.until(lambda: len(run.exits) == 3, 10)
        run.add("new")
        assert await run.until(lambda: "new" in run.exits, 20)
        assert {name: phase.state for name, phase in run.exits.items()} == dict.fromkeys((*NAMES, "new"), "stopped")

    play(run, main)


@pytest.mark.slow
def test_a_newcomer_and_a_peer_that_was_away_find_the_newest_phase_and_old_stores_are_removed():
    run = steered()

    async def main():
        run.crash("c")
        for outer_step in (5, 7, 20):
            await run.change("set", inner={"lr": outer_step})
            await reach(run, outer_step, without="c")
        await run.publish(sign_transition(Announcement(run.manifest.run_id, 1, "Upgrade\x1b by Friday"), SIGNER), ["a"])
        run.restart("c")
        run.add("new")
        await reach(run, 24)

    play(run, main)
    assert [fields["phase"] for fields in named(run, "phase", "new")] == [3]
    assert ["\x1b" in fields["text"] for fields in named(run, "announcement", "new")] == [False]
    stores = [bool(run.disks["a"].names(store_folder(phase.manifest))) for phase in run.log.phases]
    assert stores == [False, False, True, True]


def test_a_peer_that_missed_the_last_commit_fetches_that_instead_of_the_state():
    run = steered()

    async def main():
        run.crash("c")
        await reach(run, 4, without="c")
        await run.change("pause")
        await asyncio.sleep(2.0)
        run.restart("c")
        await asyncio.sleep(10.0)
        assert run.followers["c"]._handovers[0].bases.has(run.log.newest.bases[0].digest)
        assert [run.followers[name]._handovers[0].bases.donor.bytes_given for name in NAMES] == [0, 0, 0]

    play(run, main)


@pytest.mark.slow
def test_a_run_can_be_rewound_to_its_initial_weights_after_the_first_store_is_gone():
    run = steered()

    async def main():
        for outer_step in (4, 5):
            await run.change("set")
            await reach(run, outer_step)
        start = base_at(run.manifest, GENESIS, b"", 0, run.peers["a"][0].replica.position.cursor)
        await run.publish(sign_transition(run.log.newest.next_transition("rewind", [start], now=0), SIGNER), NAMES)
        await reach(run, 2)

    play(run, main)


def test_a_base_is_fetched_from_its_only_holder_although_that_cannot_be_dialled():
    run = steered(hosts={"a": None, "b": None})
    run.add("hidden", reachable=False)

    async def main():
        await run.change("pause")
        await asyncio.sleep(5.0)
        for name in "ab":
            run.crash(name)
            run.disks[name].files = {"phases/records": run.disks[name].files["phases/records"]}
            run.restart(name)
        await asyncio.sleep(5.0)
        await run.change("resume")
        await reach(run, 5)

    play(run, main)


@pytest.mark.slow
def test_a_damaged_base_is_replaced():
    run = steered()

    async def main():
        await run.change("set")
        await reach(run, 4)
        run.crash("a")
        files = run.disks["a"].files
        (name,) = (name for name in files if name.startswith("phases/bases-0/checkpoints/") and "tensors" in name)
        files[name] = files[name][:-1] + bytes([files[name][-1] ^ 1])
        run.restart("a")
        await reach(run, 8)

    play(run, main)


@pytest.mark.slow
def test_a_peer_that_is_added_to_the_access_list_takes_part_and_a_removed_one_does_not():
    ids = {name: Ed25519Signer.from_seed(name.encode() * 32).peer_id for name in (*NAMES, "d")}
    run = steered(hosts={name: ids[name] for name in NAMES}, access={"admit": "list", "peers": list(ids.values())[:3]})

    async def main():
        await run.change("set", access={"peers": list(ids.values())[1:]})
        run.add("d", peer_id=ids["d"])
        await reach(run, 8, without="a")

    play(run, main)
    assert set(named(run, "commit", "d")[-1]["contributors"]) == set(list(ids.values())[1:])


def outdated(protocol, *, is_steerable, rounds=1000):
    """Return a run of an earlier protocol, whose peers train as those of its release did."""
    tables = manifest(budget={"rounds": rounds}).model_dump() | {"protocol": protocol}
    tables["access"]["steerable"] = is_steerable
    tables["round"]["reclaim"] = protocol >= 7
    run = SteeredRun(Manifest.from_dict(tables).sign(OWNER), keep_every=60.0)
    run.is_old_release = True
    for name in NAMES:
        run.add(name)
    return run


async def update_atoll(run):
    """Stop all peers in good order, so that they save their work, and start them with today's release."""
    for name in NAMES:
        run.followers[name].stop()
        run.peers[name][0].stop()
    assert await run.until(lambda: len(run.exits) == len(NAMES), 30)
    run.is_old_release = False
    run.events.clear()
    for name in NAMES:
        run.restart(name)


async def find_base(run):
    """Return the newest state for which the peers with a record vouch, as the owner's command looks for it."""

    async def find(transport):
        records, _ = await read_records(transport, SIGNER, run.log.newest.id)
        finder = BaseFinder(transport, run.log.newest, [], [record.peer for record in records], SIGNER)
        (base,) = await finder.newest()
        assert not finder.warning
        assert {record.head for record in records} == {base.head}
        return base

    return await run.network.host("terminal").run(find)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("protocol", "is_steerable"), [(1, False), (12, True)])
def test_the_peers_of_an_outdated_run_wait_for_the_upgrade_and_continue_from_their_state(protocol, is_steerable):
    run = outdated(protocol, is_steerable=is_steerable)

    async def main():
        if is_steerable:
            await run.change("set", outer={"lr": 0.3})
            await reach(run, 5)
        await asyncio.sleep(1.0)
        old, before = run.log.newest, run.peers["a"][0].replica.state.copy()
        await update_atoll(run)
        run.add("new")
        await asyncio.sleep(60.0)
        assert not any(named(run, "commit", name) for name in NAMES)
        for name in (*NAMES, "new"):
            assert [fields["state"] for fields in named(run, "state", name)] == ["paused"]
            assert [fields["message"] for fields in named(run, "warning", name)] == [UPGRADE_ADVICE]

        base = await find_base(run)
        assert before.momentum.any()
        assert base.digest == before.digest()
        settings = Manifest.from_dict(history.upgraded(old.manifest.model_dump()))
        await run.publish(
            sign_transition(old.next_transition("set", [base], now=100, settings=settings), SIGNER), ["a"]
        )
        assert await run.until(lambda: len(run.running(run.log.newest)) == 4, run.manifest.round.silence)
        assert {peer.replica.state.digest() for _, peer in run.running(run.log.newest)} == {before.digest()}
        await reach(run, base.head.outer_step + 2)

    play(run, main)
    assert not named(run, "restored")
