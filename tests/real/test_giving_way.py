"""A real node on a PC whose owner starts other programs."""

import json
import os
import signal
import sys
import time

import pytest

from ..support.programs import foreign, named
from . import leaks
from .harness import LEAVE, START, Process, Swarm, disagreements, place, silence, small_manifest, text_folder

SITE = """
import contextlib
import os

import psutil

from atoll.node.runtime.own_pc import giving_way, programs

giving_way.QUIET_FOR = giving_way.MAX_QUIET_FOR = 3.0
giving_way.is_on_battery = lambda: False
programs.BUSY_CORES = 0.05  # A busy machine gives the program little time.
all_pids = psutil.pids


def pids_of_this_test():
    pids = []
    for pid in all_pids():
        with contextlib.suppress(psutil.Error):
            if psutil.Process(pid).environ().get({mark!r}) == os.environ[{mark!r}]:
                pids.append(pid)
    return pids


psutil.pids = pids_of_this_test
"""


@pytest.mark.slow
@pytest.mark.cold
def test_a_node_gives_way_to_a_busy_program_and_a_named_one_but_not_to_another_node(tmp_path, monkeypatch):
    def status(*words):
        process = Process(here, f"status-{len(here.processes)}", ["status", *words])
        assert process.ended(START) == 0, process.story()
        return process.out.read_text()

    def has_contributed(since):
        return any(node.peer in one["contributors"] for one in other.all("commit", averaged=True) if one["t"] > since)

    (tmp_path / "sitecustomize.py").write_text(SITE.format(mark=leaks.MARK))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    rules = {"inner_steps": 300, "silence": silence(), "quorum": 1}
    with place(tmp_path) as here:
        swarm = Swarm(here, small_manifest(text_folder(tmp_path / "text"), round=rules, rounds=10_000))
        other, node = swarm.start("other"), swarm.start("node", "--give-way", "--pause-for", "Secret-Game")
        node.wait_for("start")
        node.wait("its work", lambda: has_contributed(0))
        assert node.all("rest") == []
        busy = [named(tmp_path, "secret-build", sys.executable), "-S", "-c", "while True: pass"]
        game = [named(tmp_path, "secret-game"), 600]
        for command, detail in [(busy, "secret-build is using the CPU"), (game, "Secret-Game is running")]:
            trainer = node.trainer()
            with foreign(*command, env=here.environment()):
                node.wait_for("rest", step="left", detail=detail)
                assert not leaks.alive(trainer)
                assert node.last("progress")["tokens"] == 0, "work was left over"
                assert detail in status("--state", str(node.state))
                public = status(swarm.address, "--json")
                shown = {peer["name"]: peer for peer in json.loads(public)["peers"]}["node"]
                assert (shown["state"], "gives way" in shown["reason"]) == ("paused", True)
                assert "secret" not in public.lower()
            ended = time.time()
            node.next("rest", step="over")
            node.wait("its work", lambda: has_contributed(ended + 3))  # noqa: B023
        assert len(node.all("rest", step="over")) == 2
        assert disagreements([node, other]) == []
        assert [event for event in node.all("warning") if "its own container" not in event["message"]] == []
        node.signal(signal.SIGTERM)
        assert node.ended(LEAVE) == 0
