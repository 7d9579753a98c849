"""Checks the planner's model of unequal machines against real nodes: ``python -m bench.volunteers.speeds``.

Three nodes of an open run train on 127.0.0.1. At first, all their trainers are stopped for most of the time. Then one
runs freely, as if its card had been replaced. The gain in tokens per second is compared with that of ``atoll plan``.
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from tests.real.harness import OWNER, Process, Swarm, TooLate, place, until

from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.drafts.manifest_defaults import initial_digest
from atoll.organiser.drafts.new_draft import make_draft
from atoll.organiser.drafts.tables import Tables

from ..support.common import end_on_sigterm
from ..support.options import at_least

NODES, BATCH, STEPS = 3, 8, 10
PERIOD = 0.2
"""The seconds in which a slowed trainer stops and runs once."""
SETTLING, PATIENCE = 3, 900.0
"""The outer steps after a change that are not measured, and the seconds that one may take."""


def slow_down(nodes: Iterable[Process], factor: float) -> None:
    """Let about a second pass, in which the trainers of these nodes run for only one part in ``factor``."""
    trainers = []
    for node in nodes:
        if node.code is None and node.all("start"):
            with contextlib.suppress(StopIteration):
                trainers.append(node.trainer())
    for _ in range(round(1 / PERIOD)):
        for number, share in ((signal.SIGSTOP, 1 - 1 / factor), (signal.SIGCONT, 1 / factor)):
            for trainer in trainers:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(trainer, number)
            time.sleep(share * PERIOD)


def measured(swarm: Swarm, slow: int, options: argparse.Namespace) -> float:
    """Return the committed tokens per second while ``slow`` nodes are slowed down."""
    nodes = list(swarm.nodes.values())

    def reach(step: int) -> dict[str, float]:
        def commits() -> list[dict[str, float]]:
            slow_down(nodes[:slow], options.factor)
            return nodes[0].all("commit", outer_step=step)

        return until(f"outer step {step}", commits, PATIENCE, state=swarm.story)[0]

    begin = max((one["outer_step"] for one in nodes[0].all("commit")), default=0) + SETTLING
    first, last = reach(begin), reach(begin + options.rounds)
    return (last["tokens"] - first["tokens"]) / (last["t"] - first["t"])


def planned(folder: Path, factor: int) -> float:
    """Return the planner's tokens per second if one node is ``factor`` times as fast as the others."""
    kinds = (NODES - 1, 1), (1, factor)
    tables = (f"[[machine]]\ncount = {count}\ntflops = {0.01 * speed}\ngpu_memory = '8GB'\n" for count, speed in kinds)
    (path := folder / "machines.toml").write_text("".join(tables))
    words = f"plan --preset demo --tokens 1B --batch {BATCH} --up 10Gbit --down 10Gbit --json --machines".split()
    done = subprocess.run([sys.executable, "-m", "atoll", *words, path], stdout=subprocess.PIPE, check=True)
    return float(json.loads(done.stdout)["tokens_per_second"])


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.volunteers.speeds", description=__doc__)
    parser.add_argument("--factor", type=at_least(2), default=8, help="how much faster the new card is")
    parser.add_argument("--rounds", type=at_least(1), default=6)
    options = parser.parse_args()
    end_on_sigterm()
    given = read_flags({"preset": "demo", "batch": BATCH}, [f"round.inner_steps={STEPS}"])
    run = make_draft(replace(given, tokens=10**8, peers=NODES)).manifest
    run = run.replace(state={"theta0": initial_digest(Tables.of(run.model_dump()).model, run.layout)})
    with tempfile.TemporaryDirectory(prefix="atoll-speeds-") as name, place(folder := Path(name)) as here:
        expected = planned(folder, options.factor) / planned(folder, 1)
        try:
            swarm = Swarm(here, run.sign(OWNER))
            for node in [swarm.start(f"node-{number}") for number in range(NODES)]:
                node.wait_for("start")
            equal, unequal = (measured(swarm, slow, options) for slow in (NODES, NODES - 1))
        except TooLate as error:
            print(f"error: {error}", file=sys.stderr)
            return 1
    print(f"three slow nodes: {equal:,.0f} tokens/s; with one {options.factor} times as fast: {unequal:,.0f} tokens/s")
    print(f"that is {unequal / equal:.2f} times as many, and the planner gives {expected:.2f}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
