"""The command line of ``python -m tests.paired``."""

import argparse
import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from bench.support.options import at_least, output

from atoll.early import INTERRUPTED
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.host_limits import cores

from .. import churn
from ..churn.options import numbers
from . import report, sides
from .sets import SETS, SeedSet
from .trees import ROOT, CannotCompare, tree_of

DESCRIPTION = """Compare two commits on the same simulated seeds, with the same faults in both.

The scores are the share of all present compute that is merged, and the time to finish the budget. Results are kept, so
only code that has changed runs again. The exit code is 1 if a seed fails only with the candidate, 2 if the two cannot
be compared, and 130 after Ctrl-C. A lower score does not change it."""
WORKING_TREE = "working tree"


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.paired", description=DESCRIPTION)
    add, recorded = parser.add_argument, ", ".join(sorted(path.stem for path in sides.BASELINES.glob("*.json")))
    add("baseline", help=f"a commit, a file that --save has written, or a recorded release ({recorded})")
    add("candidate", nargs="?", help="the same [the working tree, with its uncommitted changes]")
    add("--only", choices=list(SETS), help="run one set [both]")
    add("--seeds", type=numbers, metavar="A..B,C", help="other seeds; four times as many halve the interval")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="set a field in the candidate's runs")
    add("--luck", type=at_least(1), metavar="N", help="give the candidate's network other random numbers")
    add("--save", type=output, metavar="FILE", help="write the baseline's results, to name that file later")
    add("--cache", type=Path, default=ROOT / ".reports" / "paired", metavar="DIR", help="[.reports/paired]")
    add("--jobs", type=at_least(1), default=cores(), metavar="N", help="the processes that share the seeds [all cores]")
    add("--json", action="store_true", help="print the comparison as JSON")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> int:
    """Compare the two sides; returns the exit code."""
    args = parse(arguments)
    try:
        return compare(args)
    except (CannotCompare, ResourceError, OSError) as error:
        print(error, file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("interrupted; the same command goes on with the remaining seeds", file=sys.stderr)
        return INTERRUPTED


def compare(args: argparse.Namespace) -> int:
    sets = [replace(each, seeds=args.seeds or each.seeds) for name, each in SETS.items() if args.only in (None, name)]
    changes = [f"--set={setting}" for setting in args.set]
    if args.luck:
        changes.append(f"--luck={args.luck}")
    # Both sides are checked and copied first, so that a mistake costs no time, and later edits do not count.
    get_baseline = prepare(args, args.baseline, sets, [])
    get_candidate = prepare(args, args.candidate, sets, changes)
    if args.save is not None:
        sides.check_replaceable(args.save, sets)
    baseline = get_baseline()
    if args.save is not None:
        sides.save(baseline, args.save)
    candidate = get_candidate()
    names = args.baseline, " ".join([args.candidate or WORKING_TREE, *changes])
    found = {name: report.compare(baseline.sets[name], candidate.sets[name]) for name in baseline.sets}
    warnings = []
    if baseline.simulator != candidate.simulator:
        warnings.append(
            "different versions of the simulator have scored the two sides. If its changes can affect a score, "
            f"name the commit in place of its saved results: {baseline.commit or candidate.commit}"
        )
    if any(comparison.other_budget for comparison in found.values()):
        warnings.append(
            "the two sides have rounds of different sizes, and therefore different budgets. In runs this short, that "
            "alone moves both scores, because the first and the last rounds lose time"
        )
    if args.json:
        sets_found = {name: asdict(comparison) for name, comparison in found.items()}
        print(json.dumps({"baseline": names[0], "candidate": names[1], "sets": sets_found, "warnings": warnings}))
    else:
        print("\n\n".join(report.describe(name, names, found[name], candidate.sets[name]) for name in found))
    for warning in warnings:
        print(f"warning: {warning}", file=sys.stderr)
    if not all(comparison.pairs for comparison in found.values()):
        raise CannotCompare("a set has no seed with scores on both sides; replay one to see why")
    return 1 if any(comparison.new_failures for comparison in found.values()) else 0


def prepare(
    args: argparse.Namespace, name: str | None, sets: list[SeedSet], changes: list[str]
) -> Callable[[], sides.Side]:
    """Check one side, and return the function that gets its results. ``changes`` are options of ``tests.churn``."""
    path = None if name is None else sides.file_of(name)
    if path is not None:
        if changes:
            raise CannotCompare(f"--set and --luck cannot change the saved results {name}; name a commit")
        saved = sides.load(path, sets)
        return lambda: saved
    sets = [replace(each, options=(*each.options, *changes)) for each in sets]
    if changes:
        for each in sets:
            churn.parse([*each.options, f"--seed={each.seeds[0]}"])
    return partial(sides.run, name or WORKING_TREE, tree_of(name), sets, args.cache, args.jobs)
