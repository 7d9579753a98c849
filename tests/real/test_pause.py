"""A real node that its owner pauses."""

import json
import os
import re
import signal
import time
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

from atoll.protocol.base.units import parse_size
from atoll.protocol.wire.messages import Span
from tests import cuda
from tests.support.manifests import new_manifest

from . import leaks
from .harness import (
    LEAVE,
    MODEL,
    OWNER,
    START,
    Process,
    Swarm,
    disagreements,
    lies_at,
    place,
    silence,
    small_manifest,
    text_folder,
)
from .trainers import processes

CARD = pytest.mark.skipif(bool(cuda.why_unavailable()), reason=cuda.why_unavailable())


def command(here, *arguments):
    process = Process(here, f"command-{len(here.processes)}", [*arguments, "--json"])
    assert process.ended(START) == 0, process.err.read_text()
    return json.loads(process.out.read_text())


def open_gpus(pid):
    """Return the files of a GPU's driver that a process has mapped, as every process with a context has."""
    return re.findall(r"/dev/(?:nvidia|kfd|dxg)\S*", Path(f"/proc/{pid}/maps").read_text())


def contributed(node, since, peer=None):
    commits = [one for one in node.all("commit", averaged=True) if one["t"] > since]
    return sum(one["contributors"].get(peer or node.peer, 0) for one in commits)


@pytest.mark.parametrize(
    ("device", "rules"),
    [
        pytest.param("cpu", {}, marks=pytest.mark.long, id="cpu"),
        pytest.param("cuda", {}, marks=[pytest.mark.long, CARD], id="card"),
        pytest.param("cuda", {"overlap": 5, "fragments": 2}, marks=[pytest.mark.long, CARD], id="streaming"),
    ],
)
def test_a_paused_node_hands_in_its_work_and_comes_back(tmp_path, monkeypatch, device, rules):
    monkeypatch.chdir(cuda.ROOT)
    rules = {"inner_steps": 300, "silence": silence(), "quorum": 1} | rules
    with place(tmp_path) as here:
        swarm = Swarm(here, small_manifest(text_folder(tmp_path / "text"), round=rules, rounds=10_000))
        other = swarm.start("other")
        with mock.patch.dict(os.environ, cuda.environment("bfloat16") if device == "cuda" else {}):
            node = swarm.start("node", "--device", device)
        node.wait("a contribution", lambda: contributed(node, 0))
        trainer, folder = node.trainer(), str(node.state)
        assert command(here, "pause", "--state", folder) == {"nodes": {folder: "paused"}}
        assert not os.path.exists(f"/proc/{trainer}")
        assert not open_gpus(node.popen.pid), "the node itself holds memory on the card"
        left = node.wait_for("rest", step="left")
        last = [one for one in node.all("progress") if one["t"] < left["t"]][-1]
        assert last["tokens"] == 0, node.story()
        assert not node.all("ended")

        other.next("commit", averaged=True)
        shown = {one["name"]: one for one in command(here, "status", swarm.address)["peers"]}["node"]
        assert (shown["state"], "atoll resume" in shown["reason"]) == ("paused", True)
        assert command(here, "status", "--state", folder, "--max-age", "20")["healthy"]
        assert not [one for one in node.all("commit") if one["t"] > left["t"]]
        assert not [one for one in other.all("void") if one["t"] > node.wait_for("rest", step="asked")["t"]]

        resumed = time.time()
        command(here, "resume", "--state", folder)
        other.wait("the node's work", lambda: contributed(other, resumed, node.peer))
        assert disagreements([node, other]) == []
        assert node.all("warning") == []
        (node.state / "paused").touch()
        node.next("rest", step="left")
        node.signal(signal.SIGTERM)
        assert node.ended(LEAVE) == 0


@pytest.mark.slow
def test_a_parked_trainer_serves_a_round_without_a_child_and_continues(tmp_path):
    async def body(island, events):
        whole = slice(0, len(island.local))
        island.lease([Span(0, 12)])
        await island.resume(reload=True, spent=1, outer_step=0)
        await processes.until(lambda: island.progress().steps == 3)
        child, trained = island.pid, island.local.copy()
        await island.park(tmp_path / "optimizer")
        assert (island.is_paused, island.lacks, leaks.alive(child)) == (True, "", False)
        sent = await island.snapshot(5, [whole])
        assert (sent.steps, np.array_equal(island.frozen, trained)) == (3, True)
        island.frozen[:] = 0.001
        await island.move([slice(0, whole.stop)], spent=1.0, outer_step=1, of=sent)
        assert np.array_equal(island.local, trained + np.float32(0.001))
        assert (island.progress().steps, island.pid) == (0, None)
        island.lease([Span(100, 8)])
        island.unpark()
        await processes.until(lambda: island.progress().steps == 2)
        assert ((await island.freeze()).steps, island.is_paused) == (2, False)
        assert events.named("warning") == events.named("ended") == []

    processes.run(body, device="cpu", overlap=True)


@pytest.mark.long
def test_the_node_of_a_stage_is_paused_and_rejoins_its_lane(tmp_path):
    data, rules = text_folder(tmp_path / "text"), {"inner_steps": 10, "silence": silence(), "quorum": 1}
    manifest = new_manifest(data=data, model=MODEL | {"layers": 2}, batch=2, round=rules, stages={"count": 2})
    with place(tmp_path) as here:
        swarm = Swarm(here, manifest.sign(OWNER))
        node, _ = swarm.start("node", "--stage", "1"), swarm.start("other", "--stage", "0")
        node.wait_for("commit", averaged=True)
        trainer, folder = node.trainer(), str(node.state)
        assert command(here, "pause", "--state", folder) == {"nodes": {folder: "paused"}}
        assert not os.path.exists(f"/proc/{trainer}")
        resumed = time.time()
        command(here, "resume", "--state", folder)
        node.wait("its work", lambda: contributed(node, resumed))


@pytest.mark.long
def test_the_doctor_states_the_traffic_of_a_month(tmp_path):
    with place(tmp_path) as here:
        rules = {"by": "time", "every": 864.0}
        manifest = small_manifest(text_folder(tmp_path / "text"), round=rules, rounds=10_000)  # It lasts 100 days.
        found = command(here, "doctor", Swarm(here, manifest).address, "--device", "cpu", *lies_at(manifest))
    (told,) = [finding["message"] for finding in found["findings"] if finding["check"] == "traffic"]
    each, month, day = map(parse_size, re.findall(r"[\d.]+ \w?B", told))
    assert day == pytest.approx(100 * each, rel=0.02)
    assert month == pytest.approx(30 * day, rel=0.02)


@pytest.mark.long
def test_a_paused_node_follows_the_run_in_silence_and_exits_at_its_end(tmp_path):
    rules = {"inner_steps": 100, "silence": silence(), "quorum": 1}
    with place(tmp_path) as here:
        swarm = Swarm(here, small_manifest(text_folder(tmp_path / "text"), round=rules, rounds=25))
        node, other = swarm.start("node", "--log", "plain"), swarm.start("other")
        node.wait("a contribution", lambda: contributed(node, 0))
        command(here, "pause", "--state", str(node.state))
        assert node.ended(4 * START) == 0
        assert other.all("state", state="finished")
        assert node.all("progress")[-1]["outer_step"] == 25
        shown = node.out.read_text().partition("takes no part in rounds")[2].splitlines()[1:]
        shown = [line for line in shown if " now: this node is paused " not in line]  # The reminder of any long wait.
        assert [line[9:] for line in shown[:2]] == [
            "the run has finished without this node",
            "this node has left the run",
        ]
        assert shown[3].startswith("You have contributed ")
        assert shown[4:] == ["To get the model:", f"  atoll export {swarm.address} -o my-model"]
        states = {one["name"]: one["state"] for one in command(here, "status", swarm.address)["peers"]}
        assert states["node"] == "leaving"
