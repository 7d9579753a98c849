"""Measures where the time of real trainers goes, and compares the simulator: ``python -m bench.volunteers.goodput``.

It needs root. ``atoll host`` plans a run of a tiny model for equal nodes with open ports. The nodes that come have 0.5,
1 and 1.5 times the planned speed, and their steps mostly sleep. Their uplinks have a fifth of their downlinks' rate.

The shares of time are weighted by speed, and leave out the first and the last rounds. ``waited`` is the time without a
step, which is part of the other kinds. The exit code is 1 if the two ledgers differ by more than five points.
"""

import argparse
import sys
import tempfile
from pathlib import Path

from tests.real.harness import TooLate, place
from tests.simulated.time_ledger import KINDS

from atoll.protocol.rules.manifest import Manifest

from ..support.common import Failed, Row, end_on_sigterm, read_rows, stamp, table, write_rows
from ..support.network import Unavailable
from ..support.options import above_zero, at_least, rows_file
from .real_ledger import loss_curve, real_shares, window
from .shaped_run import ShapedRun, draw_volunteers, shaped_links, write_machines
from .simulated_run import simulated_shares

ROOT = Path(__file__).resolve().parents[2]
TOLERANCE = 0.05
LOSS_POINTS = 8


def checkout(text: str) -> Path:
    if not (Path(text) / "src" / "atoll").is_dir():
        raise argparse.ArgumentTypeError(f"{text} has no src/atoll")
    return Path(text).resolve()


def measure(options: argparse.Namespace) -> Row:
    volunteers = draw_volunteers(options.nodes, options.links * options.mbit, options.seed, has_slow_links=options.slow)
    with (
        tempfile.TemporaryDirectory(prefix="atoll-goodput-") as folder,
        shaped_links(volunteers) as internet,
        place(Path(folder)) as here,
    ):
        machines = here.folder / "machines.toml"
        write_machines(machines, options.nodes, options.mbit)
        plan = ["--machines", str(machines), "--tokens", str(options.tokens)]
        plan += [f"--set={setting}" for setting in [f"model.seed={options.seed}", *options.set]]
        return ShapedRun(here, internet, volunteers, options.source, plan).play(options.seconds)


def print_run(record: Row) -> None:
    manifest = Manifest.from_toml(record["manifest"])
    rules = manifest.round
    first, last = window(record)
    rounds = (last["outer_step"] - first["outer_step"]) / rules.fragments
    print(
        f"inner steps {rules.inner_steps}, fragments {rules.fragments}, "
        f"overlap {rules.overlap}, {manifest.codec.name}; counted {rounds:g} rounds in {last['t'] - first['t']:.0f} s"
    )
    curve = loss_curve(record)
    shown = curve[:: -max(len(curve) // LOSS_POINTS, 1)][::-1]
    print("validation loss:", ", ".join(f"{loss:.3f} at {seconds:.0f} s" for seconds, loss in shown))


def print_ledgers(record: Row, ledgers: dict[str, dict[str, Row]]) -> None:
    kinds = [*KINDS, "waited"]
    titles = {node["name"]: f"speed {node['speed']:g}, {node['up']:g} Mbit/s" for node in record["nodes"]}
    rows = []
    for name, title in (titles | {"all": "all"}).items():
        for origin, ledger in ledgers.items():
            rows.append({"title": f"{title}, {origin}"} | {kind: ledger[name].get(kind, 0.0) for kind in kinds})
    print(table(rows, [("title", "", ""), *((kind, kind, ".1%") for kind in kinds)]))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.volunteers.goodput", description=__doc__)
    add = parser.add_argument
    add("--nodes", type=at_least(3), default=6)
    add("--mbit", type=above_zero, default=2.0, help="the planned rate of an uplink")
    add("--links", type=above_zero, default=1.0, metavar="FACTOR", help="the real links relative to the planned ones")
    add("--slow", action="store_true", help="make a third of the uplinks ten times slower")
    add("--seed", type=at_least(0), default=0, help="for the model, and for whose links are slow")
    add("--seconds", type=above_zero, default=200.0, help="how long to train")
    add("--tokens", type=at_least(1), default=7_200_000, help="the budget, from which the length of a round is planned")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="another manifest setting")
    add("--source", type=checkout, default=ROOT, metavar="DIR", help="run another checkout, and simulate nothing")
    add("--json", type=rows_file, metavar="FILE", help="keep the records, and reuse those that it holds")
    return parser.parse_args()


def main() -> int:
    options = parse()
    end_on_sigterm()
    settings = vars(options) | {"source": str(options.source), "json": None}
    rows = read_rows(options.json)
    try:
        if (row := next((row for row in rows if row.get("settings") == settings), None)) is None:
            row = {"settings": settings, "record": measure(options)} | stamp()
            rows.append(row)
            write_rows(options.json, rows)
        record = row["record"]
        print_run(record)
    except (Unavailable, Failed, TooLate) as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    ledgers = {"real": real_shares(record)}
    if options.source == ROOT:
        ledgers["simulated"] = simulated_shares(record, options.seed)
    row |= {"ledgers": ledgers, "losses": loss_curve(record)}
    write_rows(options.json, rows)
    print_ledgers(record, ledgers)
    if "simulated" not in ledgers:
        return 0
    gaps = {kind: abs(ledgers["real"]["all"].get(kind, 0.0) - ledgers["simulated"]["all"][kind]) for kind in KINDS}
    widest = max(gaps, key=gaps.__getitem__)
    print(f"the ledgers differ most in {widest}, by {100 * gaps[widest]:.1f} points")
    return int(gaps[widest] > TOLERANCE)


if __name__ == "__main__":
    sys.exit(main())
