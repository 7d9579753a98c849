"""Calculates how many rounds a verdict takes in a planned run, from the measured time of a probe.

The auditor's own rules choose the commits and the members, and weigh the looks. Only their results are drawn by chance.
Take the seconds from ``python -m bench.probes time``, and the z from ``python -m bench.probes strength``::

    python -m bench.verdicts --row 14.4 --look 47 --z 4 -- --preset 150m --nodes 12 --days 14

All members have passed long ago. Then one joins, or one begins to send noise, at a random moment between two commits.
"""

import argparse
import json
import subprocess
import sys
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import count

import numpy as np

from atoll.protocol.audit.allowance import Allowance
from atoll.protocol.audit.auditor import HANDOVER
from atoll.protocol.audit.collection import COMPARED
from atoll.protocol.audit.findings import NAMED_AT, Findings, weigh
from atoll.protocol.audit.look import Look
from atoll.protocol.audit.records import PASSES_FOR_TRUST
from atoll.protocol.audit.spot_check import Candidate, rows_for, rows_of_look

CORES = 2
SETTLED = 30
"""The rounds before the change."""
GIVE_UP = 200
HONEST_ALIGNMENT = 10.0


@dataclass(frozen=True)
class Run:
    """Times are in rounds."""

    members: int
    fragments: int
    rows: int
    """Those of a member's round."""
    row_time: float
    look_time: float
    z: float
    """That of honest work."""


@dataclass
class Audits:
    """One auditor, who watches the member "0" join or stop training."""

    run: Run
    random: np.random.Generator
    is_newcomer: bool
    allowance: Allowance = field(default_factory=Allowance)
    findings: defaultdict[str, Findings] = field(default_factory=lambda: defaultdict(lambda: Findings(0)))
    passes: int = 0

    def rounds_to_verdict(self) -> float:
        run = self.run
        interval = 1 / run.fragments
        changes_at = SETTLED + self.random.random() * interval
        idle_at = 0.0
        collected: float | None = None
        for commit in count(1):
            now = commit * interval
            is_urgent = now > changes_at and (self.is_newcomer or self.findings["0"].is_doubted)
            is_chosen = self.random.random() < self.allowance.chance(
                interval, run.members * run.rows, is_urgent=is_urgent
            )
            # The coin for this commit drops the waiting evidence, unless the checker has taken that in time.
            taken_until = now - (1 - HANDOVER) * interval if is_chosen else now
            if collected is not None and idle_at < taken_until:
                idle_at, is_over = self._check(collected, max(idle_at, collected), changes_at)
                collected = None
                if is_over or now > SETTLED + GIVE_UP:
                    break
            if is_chosen:
                collected = now
        return idle_at - changes_at

    def _check(self, commit_at: float, begins_at: float, changes_at: float) -> tuple[float, bool]:
        """Check a commit, and return when that ends, and whether the watched member has its verdict."""
        run = self.run
        changed = min(max(commit_at - changes_at, 0.0), 1.0)  # The share of the round in the commit.
        has_joined = changed >= 1 / run.fragments
        members = {str(n): self.findings[str(n)] for n in range(int(self.is_newcomer and not has_joined), run.members)}
        rows = rows_of_look(run.rows, COMPARED)
        candidates = {
            int(peer): Candidate(rows, float(peer == "0" and self.is_newcomer) + known.suspicion, 1 + known.waited)
            for peer, known in members.items()
        }
        chosen = rows_for(candidates, self.allowance.probes_in(1.0), self.random)
        probes = 2 * sum(chosen.values())
        duration = probes * run.row_time + len(chosen) * run.look_time
        self.allowance.note_check(duration, probes)

        looks = {str(n): self._look(rows, 1 - changed if n == 0 and not self.is_newcomer else 1.0) for n in chosen}
        verdicts = weigh(members, looks, 0, 0)
        self.passes += "0" in verdicts and verdicts["0"].outcome == "passed"
        is_over = self.passes >= PASSES_FOR_TRUST if self.is_newcomer else self.findings["0"].suspicion >= NAMED_AT
        return begins_at + duration, is_over

    def _look(self, rows: int, share: float) -> Look:
        z, alignment = self.random.normal([share * self.run.z, share * HONEST_ALIGNMENT])
        return Look(rows, 1, z, self.run.z, alignment, is_aligned_if_honest=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--row", type=float, required=True, help="the CPU seconds of a row")
    parser.add_argument("--look", type=float, required=True, help="the further CPU seconds of a look")
    parser.add_argument("--z", type=float, default=4.0, help="the result of the specific test for honest work")
    parser.add_argument("--trials", type=int, default=200)
    parser.add_argument("plan", nargs="+", help="the options of `atoll plan`")
    args = parser.parse_args()
    plan = json.loads(subprocess.check_output([sys.executable, "-m", "atoll", "plan", *args.plan, "--json"]))
    settings = plan["settings"]
    seconds = plan["seconds_to_finish"] / plan["rounds"]
    rows = settings["batch"] * settings["inner_steps"]
    times = args.row / CORES / seconds, args.look / CORES / seconds
    run = Run(settings["nodes"], settings["fragments"], rows, *times, args.z)
    print(f"{run.members} members with {rows:,} rows in a round of {seconds / 60:.0f} minutes")
    random = np.random.default_rng(0)
    for name, is_newcomer in ("a newcomer is trusted", True), ("a member that stops training is flagged", False):
        rounds = [Audits(run, random, is_newcomer).rounds_to_verdict() for _ in range(args.trials)]
        median, late = np.quantile(rounds, [0.5, 0.9]) * seconds / 3600
        print(f"{name} after {median:.1f} hours, and within {late:.1f} in nine of ten trials")


if __name__ == "__main__":
    main()
