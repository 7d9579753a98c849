"""Measures how a node behaves on a volunteer's computer: ``python -m bench.volunteers.guest pause|give-way|...``.

- ``pause``: a node on the simulated CUDA device is paused beside one on the CPU. ``freed_s`` runs from the request to
  the end of the trainer's process. The utilisation is the other node's, for equal times before and after the request.
- ``give-way``: a node on the CPU gives way to a busy program, and later to a named one. ``freed_s`` runs from the
  program's start to the trainer's end, and ``back_s`` from the program's end to the next trainer. Nothing else may
  load the machine.
- ``ranks``: a node of three machines with one rank each loses one, and later gets it back. ``missed`` counts the outer
  steps that a second node took without it.
- ``busy``: a trainer starts and makes its first step on one core with twenty busy processes. Its limits are shortened.

Requires Linux, and for ``pause`` a C++ compiler.
"""

import argparse
import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from unittest import mock

import psutil
from tests import cuda
from tests.real import leaks
from tests.real.harness import MODEL, Place, Process, Swarm, disagreements, place, small_manifest, text_folder, until
from tests.real.trainers import processes
from tests.support.programs import foreign, named

from atoll.node.islands.trainer import base_supervisor, supervisor
from atoll.node.models.config import ModelConfig
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.wire.messages import Span

from ..support.common import Row, stamp

WINDOW = 30.0
"""Seconds. Rounds go by time, so that each window has as many of them."""
SIGNALS = {"busy": "--give-way", "named": "--pause-for=game"}
"""The kinds of programs to which the node gives way, each with its option."""
BUSY_PROCESSES = 20


def _swarm(here: Place, **rules: float | str) -> Swarm:
    return Swarm(here, small_manifest(text_folder(here.folder / "text"), round=rules, rounds=100_000))


def _utilisation(node: Process, since: float, stop: float) -> float:
    """Return the share of this time that a node spent in inner steps."""
    first, *_, last = [event for event in node.all("progress") if since <= event["t"] <= stop]
    return (last["trained"] - first["trained"]) / (last["t"] - first["t"])


def pause(here: Place) -> Row:
    swarm = _swarm(here, inner_steps=100_000, by="time", every=10.0, silence=5.0, quorum=1)
    other = swarm.start("other")
    with mock.patch.dict(os.environ, cuda.environment("bfloat16")):
        node = swarm.start("node", "--device", "cuda")
    node.wait_for("start"), other.wait_for("start")
    other.wait("a round of both", lambda: processes.together(other, node, 0))
    time.sleep(WINDOW)
    trainer, asked = node.trainer(), time.time()
    (node.state / "paused").touch()
    until("the trainer's end", lambda: not leaks.alive(trainer), 60)
    freed = time.time() - asked
    node.wait_for("rest", step="left")
    daemon = psutil.Process(node.p2pd())
    before = sum(daemon.io_counters()[-2:])
    time.sleep(WINDOW + 1)
    return {
        "freed_s": freed,
        "handed_in": bool(processes.together(other, node, asked)),
        "utilisation_before": _utilisation(other, asked - WINDOW, asked),
        "utilisation_after": _utilisation(other, asked, asked + WINDOW),
        # This includes what the daemon exchanges with its own node, so it is an upper bound.
        "paused_bytes_per_s": (sum(daemon.io_counters()[-2:]) - before) / (WINDOW + 1),
    }


def _has_ended(pid: int) -> bool:
    return not leaks.alive(pid)


def give_way(here: Place) -> Row:
    swarm = _swarm(here, inner_steps=100_000, by="time", every=10.0, silence=5.0, quorum=1)
    other, node = swarm.start("other"), swarm.start("node", *SIGNALS.values())
    node.wait_for("start"), other.wait_for("start")
    programs = {"busy": [sys.executable, "-S", "-c", "while 1: pass"], "named": [named(here.folder, "game"), 600]}
    found = {}
    for kind in SIGNALS:
        since = time.time()
        other.wait("a round of both", partial(processes.together, other, node, since))
        trainer, began = node.trainer(), time.time()
        with foreign(*programs[kind]):
            until("the trainer's end", partial(_has_ended, trainer), 60)
            freed = time.time() - began
            node.next("rest", step="left")
        ended = time.time()
        found[kind] = {
            "freed_s": freed,
            "handed_in": bool(processes.together(other, node, began)),
            "back_s": node.next("trainer", 300)["t"] - ended,
        }
    return found


def ranks(here: Place) -> Row:
    swarm = _swarm(here, inner_steps=100_000, by="time", every=20.0, silence=5.0, quorum=1)
    with socket.create_server(("127.0.0.1", 0)) as free:
        shared = ["--nnodes", "2:3", "--rdzv-endpoint", f"127.0.0.1:{free.getsockname()[1]}"]

    def machine(number: int) -> Process:
        options = ["--device", "cpu", "--threads", "1", "--node-rank", str(number), *shared]
        return Process(here, f"machine-{len(here.processes)}", ["node", swarm.address, *options])

    node, other = swarm.start("node", "--node-rank", "0", *shared), swarm.start("other")
    lost = [machine(1), machine(2)][1]
    node.wait_for("start"), other.wait_for("start")
    node.wait("a round of both", lambda: processes.together(node, other, 0))
    time.sleep(12)
    killed = time.time()
    lost.signal(signal.SIGKILL)
    smaller = node.wait_for("trainer", ranks=2)
    back = node.wait("another round of both", lambda: processes.together(node, other, smaller["t"]))[0]
    missed = [one for one in other.all("commit", averaged=True) if killed < one["t"] and one["round"] < back["round"]]
    machine(2)
    larger = node.next("trainer", ranks=3)
    node.wait("a round with all ranks", lambda: processes.together(node, other, larger["t"]))
    return {
        "ranks": [event["ranks"] for event in node.all("trainer")],
        "restart_s": smaller["t"] - killed,
        "missed": sum(not one["contributors"].get(node.peer) for one in missed),
        "steps_before": [event["steps"] for event in node.all("progress") if event["t"] < killed][-1],
        "lost_steps": [event["lost_steps"] for event in node.all("ended")],
        "disagreements": disagreements([node, other]),
    }


def busy(here: Place, limit: float = 2.0) -> Row:
    async def train() -> Row:
        began, model = time.monotonic(), ModelConfig.from_table(MODEL | {"width": 256, "ffn": 1024, "context": 128})
        island, events = await processes.start(device="cpu", threads=1, model=model, batch=64)
        try:
            ready = time.monotonic()
            island.lease([Span(0, 6400)])
            await island.resume(reload=True, spent=1, outer_step=0)
            await asyncio.sleep(limit)
            with contextlib.suppress(ResourceError):
                await island.freeze()
            await island.resume(reload=False, spent=0, outer_step=0)
            await processes.until(lambda: island.progress().steps >= 1, 600)
            times = {"limit_s": limit, "start_s": ready - began, "first_step_s": island.progress().step_time}
            return times | {
                "total_s": time.monotonic() - began,
                "ended": [one["reason"] for one in events.named("ended")],
            }
        finally:
            await island.close()

    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    spinning = [sys.executable, "-S", "-c", "while 1: pass"]
    crowd = [subprocess.Popen(spinning, process_group=0) for _ in range(BUSY_PROCESSES)]
    try:
        with (
            mock.patch.object(base_supervisor, "first_limit", return_value=limit),
            mock.patch.object(base_supervisor, "START_TIMEOUT", 5 * limit),
            mock.patch.object(supervisor, "FREEZE_TIMEOUT", 1.0),
            mock.patch("atoll.node.islands.trainer.watchdog.SLACK", limit),
        ):
            return asyncio.run(train())
    finally:
        for process in crowd:
            process.kill()
            process.wait()


def main() -> None:
    cases = {"pause": pause, "give-way": give_way, "ranks": ranks, "busy": busy}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=cases)
    case = cases[parser.parse_args().case]
    with tempfile.TemporaryDirectory() as folder, place(Path(folder)) as here:
        print(json.dumps(case(here) | stamp(), indent=1))


if __name__ == "__main__":
    main()
