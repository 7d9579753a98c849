"""What ``atoll host`` does with the folder of an outdated run, apart from signing."""

import asyncio
import shutil
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from atoll.bootstrap.hosting import upgrading
from atoll.bootstrap.hosting.upgrade_attempt import BEHIND_NAT, FEW_NODES, try_upgrade
from atoll.bootstrap.hosting.upgrading import Attempt, Result, Upgrader

FIXTURES = Path(__file__).parents[3] / "fixtures"


def printed(key, state="running", results=()):
    lines = []
    phase = SimpleNamespace(needs_upgrade=True, state=state)
    upgrader = Upgrader(key, [], knows_all_commits=True, say=lines.append, warn=lines.append)
    asyncio.run(upgrader.run("ADDRESS", lambda: phase, AsyncMock(side_effect=results)))
    return lines


def test_without_the_key_the_server_says_what_to_run():
    assert printed(None)[-1] == "    atoll run upgrade ADDRESS --key owner.key"


@pytest.mark.parametrize("state", ["paused", "stopped"])
def test_a_halted_run_is_left_to_its_owner(state):
    assert printed(Path("my key"), state)[-1] == "    atoll run resume ADDRESS --key 'my key'"


def test_a_server_with_another_python_moves_the_run_or_names_the_command():
    data = {"source": "stdlib", "files": "0" * 64, "python": "3.11.7"}
    phase = SimpleNamespace(needs_upgrade=False, state="running", manifest=SimpleNamespace(data=data))
    attempt = AsyncMock(return_value=Result("done", ["Moved."]))
    for key, last in ((None, "    atoll run set ADDRESS --data stdlib --key owner.key"), (Path("key"), "Moved.")):
        lines = []
        asyncio.run(Upgrader(key, [], True, lines.append, lines.append).run("ADDRESS", lambda: phase, attempt))
        assert "standard library of Python 3.11.7" in lines[0]
        assert lines[-1] == last


def test_each_cause_is_told_once_and_a_refusal_ends_the_attempts(monkeypatch):
    monkeypatch.setattr(upgrading.asyncio, "sleep", sleep := AsyncMock())
    results = [
        Result("failed"),
        *[Result("waiting", ["no peer"])] * 3,
        Result("failed"),
        Result("refused", ["no data"]),
    ]
    assert [line.rpartition(": ")[2] for line in printed(Path("key"), results=results)[1:]] == ["no peer", "no data"]
    assert [call.args[0] for call in sleep.await_args_list] == [300, 10, 20, 40, 600]


@pytest.mark.parametrize(("admit", "reason"), [("open", FEW_NODES), ("list", BEHIND_NAT)])
def test_an_unconfirmed_state_is_explained(admit, reason):
    manifest = SimpleNamespace(access=SimpleNamespace(admit=admit))
    steering = AsyncMock(state_warnings=lambda: ["too few nodes"])
    steering.look.return_value = SimpleNamespace(needs_upgrade=True, state="running", manifest=manifest)
    assert asyncio.run(try_upgrade(steering, Attempt([], knows_all_commits=True))) == Result("waiting", [reason])


def test_only_an_outdated_run_gets_an_upgrader(host, signed):
    assert host(*signed).server.upgrader is None
    shutil.copytree(FIXTURES / "v7/host", "old")
    assert host(state="old").server.upgrader.knows_all_commits
    assert not host("--manifest", "old/run.toml", state="copy").server.upgrader.knows_all_commits
