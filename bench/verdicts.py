"""Calculates how many rounds a verdict takes in a planned run, from the measured time of a probe.

The auditor's own rules choose the commits and the rows, and weigh the counts. Only the counts are drawn by chance. Take
the seconds from ``python -m bench.probes time``, and the miss rates from ``python -m bench.probes strength``::

    python -m bench.verdicts --row 14.4 --check 47 --missed 0.11 0.03 -- --preset 150m --nodes 12 --days 14

All members have passed long ago. Then one joins, or one begins to send noise, at a random moment between two commits.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from dataclasses import dataclass, field
from itertools import count

import numpy as np

from atoll.node.runtime.auditing.model_prober import WHITENING_ROWS
from atoll.protocol.audit.allowance import Allowance
from atoll.protocol.audit.collection import COMPARED
from atoll.protocol.audit.findings import CHANCE, NAMED_AT, SPECIFIC, TESTS, Count, Findings, honest_rate_of
from atoll.protocol.audit.judge import Examined, weigh
from atoll.protocol.audit.spot_check import CONTROLS, rows_for
from atoll.protocol.wire.messages import Span

CORES = 2
SETTLED = 30
"""The rounds before the change."""
GIVE_UP = 200


@dataclass(frozen=True)
class Run:
    """Times are in rounds."""

    members: int
    fragments: int
    rows: int
    """Those of a member's round."""
    row_time: float
    check_time: float
    missed: tuple[float, float]


@dataclass
class Audits:
    """One auditor, who watches member 0 join or stop training."""

    run: Run
    random: np.random.Generator
    is_newcomer: bool
    allowance: Allowance = field(default_factory=Allowance)
    findings: dict[int, Findings] = field(default_factory=dict)

    def rounds_to_verdict(self) -> float:
        run = self.run
        interval = 1 / run.fragments
        changes_at = SETTLED + self.random.random() * interval
        idle_at = 0.0
        collected: float | None = None
        for commit in count(1):
            now = commit * interval
            if collected is not None and idle_at < now:
                idle_at, is_over = self._check(collected, max(idle_at, collected), changes_at)
                collected = None
                if is_over or now > SETTLED + GIVE_UP:
                    break
            watched = self.findings.get(0, Findings(0))
            is_urgent = now > changes_at and (self.is_newcomer or watched.is_doubted)
            if self.random.random() < self.allowance.chance(interval, run.members * run.rows, is_urgent=is_urgent):
                collected = now
        return idle_at - changes_at

    def _check(self, commit_at: float, begins_at: float, changes_at: float) -> tuple[float, bool]:
        """Check a commit, and return when that ends, and whether member 0 has its verdict."""
        run = self.run
        changed = min(max(commit_at - changes_at, 0.0), 1.0)  # The share of the round in the commit.
        has_joined = changed >= 1 / run.fragments
        members = range(int(self.is_newcomer and not has_joined), run.members)
        claims = {number: [Span(0, run.rows)] for number in members}
        findings = {number: self.findings.setdefault(number, Findings(0)) for number in members}
        newcomers = {0} if self.is_newcomer else set()
        rows = rows_for(claims, findings, newcomers, self.allowance.probes_in(1.0), self.random)
        most = max(rows.values())
        probes = max(sum(rows.values()), most + max(most, CONTROLS))
        duration = probes * run.row_time + run.check_time
        self.allowance.note_check(duration, probes)

        scored = 1 - WHITENING_ROWS / probes
        examined = {}
        for number, wanted in rows.items():
            idle = changed if number == 0 and not self.is_newcomer else 0.0
            counts = self._counts(round(wanted * scored), idle)
            findings[number].note_counts(counts, run.rows / COMPARED)
            examined[number] = Examined("", counts, findings[number].load, run.rows, round(commit_at * run.rows))
        outcomes = {}
        for number, member in examined.items():
            rates = [honest_rate_of(findings[number], test, [findings[n] for n in rows]) for test in TESTS]
            outcomes[number], _ = weigh(findings[number], member, 0, rates, SPECIFIC)
        is_over = outcomes.get(0) == "passed" if self.is_newcomer else findings[0].suspicion >= NAMED_AT
        return begins_at + duration, is_over

    def _counts(self, rows: int, idle: float) -> tuple[Count, Count]:
        specific, general = (self.random.binomial(rows, rate + idle * (CHANCE - rate)) for rate in self.run.missed)
        return Count(int(specific), rows), Count(int(general), rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--row", type=float, required=True, help="the CPU seconds of a row")
    parser.add_argument("--check", type=float, required=True, help="the further CPU seconds of a check")
    parser.add_argument("--missed", type=float, nargs=2, default=[0.15, 0.05], help="honest rows that each test misses")
    parser.add_argument("--trials", type=int, default=200)
    parser.add_argument("plan", nargs="+", help="the options of `atoll plan`")
    args = parser.parse_args()
    plan = json.loads(subprocess.check_output([sys.executable, "-m", "atoll", "plan", *args.plan, "--json"]))
    settings = plan["settings"]
    seconds = plan["seconds_to_finish"] / plan["rounds"]
    rows = settings["batch"] * settings["inner_steps"]
    times = args.row / CORES / seconds, args.check / CORES / seconds
    run = Run(settings["nodes"], settings["fragments"], rows, *times, tuple(args.missed))
    print(f"{run.members} members with {rows:,} rows in a round of {seconds / 60:.0f} minutes")
    random = np.random.default_rng(0)
    for name, is_newcomer in ("a newcomer passes", True), ("a member that stops training is named", False):
        rounds = [Audits(run, random, is_newcomer).rounds_to_verdict() for _ in range(args.trials)]
        median, late = np.quantile(rounds, [0.5, 0.9])
        print(f"{name} after {median:.1f} rounds, and within {late:.1f} in nine of ten trials")


if __name__ == "__main__":
    main()
