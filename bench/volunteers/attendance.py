"""Follows runs by date through histories of attendance: ``python -m bench.volunteers.attendance [CASE...]``.

The exit code is 1 if a regular history misses a target.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

from tests.simulated.attendance.histories import CASES, REGULAR
from tests.simulated.attendance.server import follow

from ..support.common import Row, table

COLUMNS = [
    ("case", "case", "s"),
    ("date", "date", "g"),
    ("end", "end", ".2f"),
    ("decay", "in the decay", ".1%"),
    ("used", "compute used", ".0%"),
    ("changes", "changes", "d"),
    ("most", "later, in a day", "d"),
    ("alerts", "alerts", "d"),
    ("misses", "misses", "s"),
]


def measure(name: str, *, has_log: bool) -> Row:
    with tempfile.TemporaryDirectory() as folder:
        outcome = follow(CASES[name], Path(folder))
    print(f"followed {name}", file=sys.stderr)
    if has_log:
        for day, text in sorted(outcome.said + outcome.alerts):
            print(f"  day {day:5.2f}: {text}", file=sys.stderr)
    swarm = outcome.swarm
    return {
        "case": name,
        "date": outcome.date,
        "end": outcome.end,
        "decay": outcome.decay_share,
        "used": swarm.commits[-1].tokens / swarm.offered_tokens if swarm.commits else None,
        "changes": len(outcome.changes),
        "most": outcome.most_daily_changes,
        "alerts": len(outcome.alerts),
        "misses": ",".join(outcome.misses()),
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.volunteers.attendance", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"any of {', '.join(CASES)}; by default all")
    parser.add_argument("--log", action="store_true", help="print each change, note and alert")
    options = parser.parse_args()
    for name in options.cases:
        if name not in CASES:
            parser.error(f"there is no case {name}; the cases are {', '.join(CASES)}")
    rows = [measure(name, has_log=options.log) for name in options.cases or CASES]
    print(table(rows, COLUMNS))
    return int(any(row["misses"] for row in rows if row["case"] in REGULAR))


if __name__ == "__main__":
    sys.exit(main())
