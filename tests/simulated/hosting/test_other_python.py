"""A run on the standard library goes on after its machines have got another Python."""

import asyncio
import platform
from unittest.mock import AsyncMock

import pytest

from atoll.bootstrap.hosting.upgrade_attempt import try_upgrade
from atoll.bootstrap.hosting.upgrading import Attempt, Result
from atoll.node.data import stdlib
from atoll.node.data.corpus import library_pins
from atoll.node.data.holdout import File
from atoll.organiser.steering.changes import Change
from atoll.organiser.steering.proposal import Verdict
from atoll.protocol.phases.follower import PhaseFollower
from atoll.protocol.wire.cursor import leased_at

from ..support.terminal import NOTHING, TABLES, no_daemon_threads, play  # noqa: F401
from ..support.threads import no_threads  # noqa: F401
from ..swarm import manifest

pytestmark = pytest.mark.slow
NODES = "p0", "p1", "p2"
EARLIER = {"source": "stdlib", "files": "0" * 64, "python": "3.11.7", "count": 700}
PINS = {"data.files", "data.python", "data.count"}
ATTEMPT = Attempt([], knows_all_commits=True)


@pytest.fixture(autouse=True)
def small_library(monkeypatch):
    monkeypatch.setattr(stdlib, "read", lambda: [File("os.py", b"import sys\n" * 100)])
    monkeypatch.setitem(TABLES, "data", EARLIER)


@pytest.fixture
def update_python(monkeypatch):
    """Return a function that restarts nodes, which then wait for another library as real ones do."""
    is_outdated = PhaseFollower.awaits_upgrade.fget

    async def update_python(run, names=NODES):
        def awaits_upgrade(follower):
            is_updated = any(follower is run.followers.get(name) for name in names)
            is_blocked = follower.phase.state == "running" and follower.phase.manifest.data["python"] == "3.11.7"
            return is_outdated(follower) or (is_updated and is_blocked)

        monkeypatch.setattr(PhaseFollower, "awaits_upgrade", property(awaits_upgrade))
        for name in names:
            run.restart(name)
        await asyncio.sleep(40)

    return update_python


def run_of(rounds=60, quorum=2):
    return manifest(budget={"rounds": rounds}, round={"quorum": quorum})


def check_moved(run):
    newest = run.log.newest
    assert newest.manifest.data == EARLIER | library_pins()
    assert leased_at(newest.bases[0].cursor) > 0


def test_the_server_moves_the_run_once_its_nodes_wait(update_python):
    async def scenario(terminal):
        run = terminal.run
        await terminal.reach(3)
        assert await try_upgrade(await terminal.open(), ATTEMPT) == Result("waiting")
        await update_python(run)
        reached = run.outer_step()
        result = await try_upgrade(await terminal.open(), ATTEMPT)
        run.log.load(terminal.client._log.dump())
        assert result.status == "done"
        assert f"standard library of Python {platform.python_version()}" in result.lines[-1]
        check_moved(run)
        assert run.log.newest.outer_step == reached
        assert run.log.newest.manifest.budget == run.manifest.budget
        await terminal.reach(reached + 2)
        assert await try_upgrade(await terminal.open(), ATTEMPT) == Result("done")

    play(run_of(), scenario)


def test_one_waiting_node_and_the_observer_do_not_shut_the_others_out(update_python):
    async def scenario(terminal):
        await terminal.reach(3)
        await update_python(terminal.run, ["p0", "p1"])
        attempt = Attempt([], knows_all_commits=True, observer=terminal.run.hosts["p0"].peer_id)
        assert await try_upgrade(await terminal.open(), attempt) == Result("waiting")

    play(run_of(), scenario)


@pytest.mark.parametrize("command", ["upgrade", "extend", "resume"])
def test_the_commands_that_continue_a_run_move_it(update_python, command):
    async def scenario(terminal):
        await terminal.reach(3)
        if command == "resume":
            await terminal.do("pause")
        await update_python(terminal.run)
        arguments = () if command == "upgrade" else (NOTHING,)
        done = await terminal.do(command, *arguments, **{"rounds": 5} if command == "extend" else {})
        assert done["changes"].keys() - {"budget.rounds"} == PINS
        assert done["followed"] == len(NODES)
        check_moved(terminal.run)
        await terminal.reach(done["outer_step"] + 2)

    play(run_of(), scenario)


def test_an_organiser_with_a_newer_python_leaves_a_run_that_trains_alone():
    async def scenario(terminal):
        await terminal.reach(2)
        assert isinstance(await (await terminal.open()).upgrade(), Verdict)
        assert (await terminal.do("extend", NOTHING, rounds=5))["changes"].keys() == {"budget.rounds"}

    play(run_of(), scenario)


def test_naming_the_library_again_keeps_the_budget_and_the_position(update_python, monkeypatch):
    """Other data of this size would cut the budget to a few epochs."""

    async def scenario(terminal):
        await terminal.reach(3)
        await update_python(terminal.run)
        steering = await terminal.open()
        settings = steering.phase.manifest.replace(data=library_pins())
        monkeypatch.setattr(steering.proposer, "revised", AsyncMock(return_value=settings))
        monkeypatch.setattr(steering.proposer, "epoch_tokens", AsyncMock(return_value=100))
        proposal = await steering.set(Change.read(data=["stdlib"]))
        assert proposal.changes().keys() == PINS
        assert proposal.transition(0.0).bases[0].cursor == proposal.bases[0].cursor

    play(run_of().replace(round={"by": "tokens", "every": 1000, "grace": 0.0}), scenario)
