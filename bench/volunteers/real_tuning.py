"""Races a tuned run of real nodes against an untouched one: ``python -m bench.volunteers.real_tuning``.

It needs root. Both runs are those of :mod:`.goodput`, on links that are slower than planned. In one of them, the
organiser calls ``atoll run tune --yes`` until it has measured the run. The result is how soon each run reaches the
validation loss at which the worse one ends. The exit code is 1 if the tuned run is not 1.5 times as fast.
"""

import argparse
import json
import math
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from tests.real.harness import TooLate, place

from ..support.common import Failed, Row, end_on_sigterm, read_rows, stamp, write_rows
from ..support.network import Unavailable
from ..support.options import above_zero, at_least, rows_file
from .goodput import ROOT
from .shaped_run import PATIENCE, ShapedRun, draw_volunteers, shaped_links, write_machines

TARGET = 1.5
RETRY_EVERY = 10.0

Curve = list[tuple[float, float]]
"""Pairs of the seconds since the first lease and the validation loss."""


def race(options: argparse.Namespace, *, is_tuned: bool) -> Row:
    volunteers = draw_volunteers(options.nodes, options.links * options.mbit, options.seed, has_slow_links=False)
    with (
        tempfile.TemporaryDirectory(prefix="atoll-tuning-") as folder,
        shaped_links(volunteers) as internet,
        place(Path(folder)) as here,
    ):
        machines = here.folder / "machines.toml"
        write_machines(machines, options.nodes, options.mbit)
        plan = ["--machines", str(machines), "--tokens", str(options.tokens)]
        plan += [f"--set={setting}" for setting in [f"model.seed={options.seed}", *options.set]]
        run = ShapedRun(here, internet, volunteers, ROOT, plan)
        began = run.nodes[0].wait_for("commit", PATIENCE)["t"]
        tuned = None
        while time.time() < began + options.seconds and all(node.code is None for node in run.nodes):
            time.sleep(RETRY_EVERY)
            if is_tuned and (tuned is None or tuned["measured"] is None):
                tuned = json.loads(run.command("run", "tune", run.address, f"--key={run.key}", "--yes", "--json"))
                tuned["seconds"] = time.time() - began
        last = json.loads(run.command("plan", run.address, "--json"))
        return {"curve": curve_of(run, began), "tuned": tuned, "last": last, "server": run.server.out.read_text()}


def curve_of(run: ShapedRun, began: float) -> Curve:
    times: dict[int, float] = {}
    for node in run.nodes:
        for event in node.all("commit"):
            times[event["outer_step"]] = min(event["t"], times.get(event["outer_step"], math.inf))
    return [(times[step] - began, loss) for step, loss in run.losses() if step in times]


def seconds_to(curve: Curve, goal: float) -> float:
    """Return when a curve first reaches a loss, between its points."""
    for (before, higher), (after, lower) in pairwise(curve):
        if higher > goal >= lower:
            return before + (after - before) * (higher - goal) / (higher - lower)
    return curve[0][0]


def describe(name: str, row: Row) -> None:
    print(f"== {name}")
    if tuned := row["tuned"]:
        print(f"after {tuned['seconds']:.0f} s:", *tuned["advice"]["explanation"])
        print("predicted:", tuned["tuned"])
    print("at the end:", row["last"]["current"], *row["last"]["advice"]["explanation"])


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.volunteers.real_tuning", description=__doc__)
    add = parser.add_argument
    add("--nodes", type=at_least(3), default=3)
    add("--mbit", type=above_zero, default=2.0, help="the planned rate of an uplink")
    add("--links", type=above_zero, default=0.25, metavar="FACTOR", help="the real links relative to the planned ones")
    add("--seed", type=at_least(0), default=0)
    add("--seconds", type=above_zero, default=420.0, help="how long each run trains")
    add("--tokens", type=at_least(1), default=3_600_000, help="the budget, from which the length of a round is planned")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="another setting, such as codec.name=int4")
    add("--json", type=rows_file, metavar="FILE", help="keep the runs, and reuse those that it holds")
    return parser.parse_args()


def main() -> int:
    options = parse()
    end_on_sigterm()
    rows = read_rows(options.json)
    curves: dict[str, Curve] = {}
    row: Row | None
    for name in ("tuned", "untouched"):
        settings = vars(options) | {"json": None, "run": name}
        if (row := next((row for row in rows if row.get("settings") == settings), None)) is None:
            try:
                row = {"settings": settings, **race(options, is_tuned=name == "tuned"), **stamp()}
            except (Unavailable, Failed, TooLate) as error:
                print(f"error: {error}", file=sys.stderr)
                return 1
            rows.append(row)
            write_rows(options.json, rows)
        describe(name, row)
        curves[name] = row["curve"]
    if min(map(len, curves.values())) < 2:
        print("error: a run has fewer than two validation losses; raise --seconds", file=sys.stderr)
        return 1
    goal = max(min(loss for _, loss in curve) for curve in curves.values())
    tuned, untouched = (seconds_to(curve, goal) for curve in curves.values())
    print(f"a loss of {goal:.3f}: after {tuned:.0f} s against {untouched:.0f} s, {untouched / tuned:.2f} times as soon")
    return int(untouched < TARGET * tuned)


if __name__ == "__main__":
    sys.exit(main())
