"""A real node from which Linux's facilities are hidden. No Mac takes part."""

import json
import os
import signal
from pathlib import Path

import pytest

from ..support import like_a_mac
from . import leaks
from .harness import START, Process, Swarm, place, small_manifest, text_folder, until


@pytest.mark.long
@pytest.mark.cold
def test_a_node_stays_awake_only_while_it_trains_and_leaves_nothing_running(tmp_path, monkeypatch):
    def is_awake():
        return any(map(leaks.alive, like_a_mac.caffeinate_calls(tmp_path)))

    def run(command):
        process = Process(here, command, [command, "--state", str(node.state), "--json"])
        assert process.ended(START) == 0, process.story()
        return json.loads(process.out.read_text())["nodes"][str(node.state)]

    monkeypatch.setenv("PYTHONPATH", like_a_mac.site_folder(tmp_path), prepend=os.pathsep)
    with place(tmp_path) as here:
        swarm = Swarm(here, small_manifest(text_folder(tmp_path / "text"), round={"quorum": 1}, rounds=10_000))
        node = swarm.start("node")
        node.wait_for("commit", averaged=True)
        assert "memfd:atoll" not in Path(f"/proc/{node.pid}/maps").read_text()
        assert is_awake()

        assert run("pause") == "paused"
        node.wait("sleep is allowed", lambda: not is_awake())
        run("resume")
        node.next("commit", averaged=True)
        assert is_awake()
        assert node.all("warning") == []

        children = node.below()
        node.signal(signal.SIGKILL)
        node.ended(START)
        until("its children end", lambda: not any(map(leaks.alive, children)), START)
        (node.state / "lock").write_text(f"{os.getpid()}\n")  # Its process id has been reused.
        assert run("pause") == "not running"
