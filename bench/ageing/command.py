"""Compares a server whose run has 3,000 commits with one whose run has 30,000.

Both histories are valid and signed. They have 32 members, and a new identity in every tenth commit. The manifest is
that of a new hosted run with a tiny model, and its epoch is 100 times as long as the longer history.

A real server starts once on each history, and may tidy it. On later starts, its RAM and the CPU time until its first
answer, of a poll of the page, of `atoll status`, of `atoll export` and of a newcomer's join may be 1.25 times as much
for the longer history. A command's CPU time includes the server's. `atoll verify` may be linear, and must show its
progress. In the last tenth of the longer history, members may download 1.3 times the files that they need, and all must
have a range. A file holds 200 commits of one member's samples, and a member keeps its last two files.

The two servers take turns, because the speed of a shared machine drifts. The exit code is 1 if a target is missed.
Requires Linux.
"""

import argparse
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path

from ..support.common import end_on_sigterm, machine
from ..support.options import at_least, output
from .comparison import compare
from .histories import provide, state_folder
from .processes import harness
from .server import Figures, Server

MAX_RATIO = 1.25
FLAT = (
    "MB of RAM",
    "CPU s until the first answer",
    "CPU ms of a poll of the page",
    "CPU s of atoll status",
    "CPU s of atoll export",
    "CPU s of a join",
)
"""The figures to which :data:`MAX_RATIO` applies."""
LIMITS = {"downloaded / needed": 1.3, "most members without a range": 0}
SILENT_SECONDS = 10.0
"""The longest that `atoll verify` may run without a line of progress."""


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commits", type=at_least(20), nargs=2, default=[3000, 30_000], metavar=("FEW", "MANY"))
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="as in `atoll host`")
    parser.add_argument("--folder", type=Path, help="keep the histories here, or reuse them")
    parser.add_argument("--repeats", type=at_least(1), default=3, help="of which each figure is the median")
    parser.add_argument("--polls", type=at_least(1), default=7, help="the polls of the page, which are 3 s apart")
    parser.add_argument("--verify-all", action="store_true", help="verify the longer history too")
    parser.add_argument("--only-leases", action="store_true", help="make the histories, and start no server")
    parser.add_argument("--json", type=output, metavar="FILE", help="write the figures here too")
    options = parser.parse_args()
    if options.commits[0] >= options.commits[1]:
        parser.error("--commits needs the smaller number first")
    return options


def missed_targets(shorter: Figures, longer: Figures) -> list[str]:
    missed = [name for name in FLAT if name in longer and longer[name] > MAX_RATIO * shorter[name]]
    missed += [name for name, limit in LIMITS.items() if longer[name] > limit]
    if shorter.get("s of atoll verify", 0) > SILENT_SECONDS and not shorter["lines of progress"]:
        missed.append("lines of progress")
    return missed


def print_table(lengths: Sequence[int], shorter: Figures, longer: Figures, missed: Sequence[str]) -> None:
    print(f"{'commits':48}{lengths[0]:10,}{lengths[1]:10,}{'ratio':>8}")
    for name, few in shorter.items():
        line = f"{name:48}{few:10.2f}"
        if name in longer:
            line += f"{longer[name]:10.2f}"
            line += f"{longer[name] / few:8.2f}" if few else " " * 8
        if name in FLAT:
            line += f"  target: a ratio of at most {MAX_RATIO}"
        if name in LIMITS:
            line += f"  target: at most {LIMITS[name]}"
        print(f"{line}  MISSED" if name in missed else line)


def main() -> int:
    options = parse()
    end_on_sigterm()
    print(machine())
    warnings: set[str] = set()
    with tempfile.TemporaryDirectory() as scratch, harness.place(Path(scratch, "processes")) as here:
        folder = (options.folder or Path(scratch, "histories")).resolve()
        record = provide(here, folder, options.commits, options.set)
        shorter, longer = columns = record.pop("leases")
        heads = record.pop("heads")
        if not options.only_leases:
            states = [state_folder(folder, commits) for commits in options.commits]
            servers = [Server(here, state, head) for state, head in zip(states, heads, strict=True)]
            for figures, measured in zip(columns, compare(here, servers, options), strict=True):
                figures.update(measured)
            warnings = servers[0].warnings | servers[1].warnings

    missed = missed_targets(shorter, longer)
    print(f"protocol {record['protocol']}; the histories were made in {record['seconds']:.0f} s")
    if record["is_reused"]:
        print("the histories were reused, so a server may have tidied them before its first start")
    print_table(options.commits, shorter, longer, missed)
    for warning in sorted(warnings):
        print(f"a server warned: {warning}")
    if options.json is not None:
        result = {"machine": machine(), **record, "shorter": shorter, "longer": longer}
        options.json.write_text(json.dumps(result | {"missed": missed, "warnings": sorted(warnings)}, indent=1) + "\n")
    return 1 if missed else 0
