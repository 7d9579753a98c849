"""Measures how many seats one attacker holds in a run with ``--admit earned``, in the simulated swarm.

The model has 30,000 parameters. The run has three invited nodes and nine volunteers that all ask at once::

    python -m bench.seats --seed 1 --json seats.json

The attacker has the compute of one volunteer, and each of its identities has a network of its own, so that no penalty
slows it down. With a patience of 0, all identities send noise, and they hold every second place in line. With 1 or 3,
one identity trains until it has passed so many audits and then sends noise, and the next one asks for a seat. They
should hold at most a fifth of the seats on average and never half, and the loss should end within 3 % of that
without an attacker. Without one, all nine volunteers should train within 40 rounds.

In the open run, which has the same audits, the impatient attacker keeps :data:`AT_ONCE` identities in the run.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import time
import traceback
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass
from functools import partial
from statistics import fmean
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

from tests.simulated.audited import STEP_TIME, AuditedSwarm, audited, peer_id
from tests.simulated.earned import EarnedSwarm, earned
from tests.simulated.learning import ForgingIsland, Toy

from atoll.protocol.rules.counting.work import work_of

from .audits import Row, finish, scratch
from .support.options import rows_file

FOUNDERS = 3
VOLUNTEERS = 9
ROUNDS = 80
AT_ONCE = 13
"""One more than the honest nodes."""
RUNS = {
    "no attacker": (True, None),
    "noise at once": (True, 0),
    "noise after 1": (True, 1),
    "noise after 3": (True, 3),
    "open, no attacker": (False, None),
    "open, noise at once": (False, 0),
    "open, noise after 1": (False, 1),
    "open, noise after 3": (False, 3),
}
"""Whether seats are earned, and the attacker's patience."""


@dataclass
class Attack:
    """Adds the strangers to a swarm."""

    swarm: AuditedSwarm
    patience: int | None
    identities: int = 0

    def add(self, name: str) -> None:
        if isinstance(self.swarm, EarnedSwarm):
            self.swarm.add_stranger(name, f"10.0.{len(self.swarm.strangers)}.1")
        else:
            self.swarm.add(name)

    def add_identity(self) -> None:
        name = f"a{self.identities}"
        self.identities += 1
        self.swarm.conducts[name] = "noise"
        self.swarm.ignored.add(name)
        self.add(name)

    def is_honest(self, name: str) -> bool:
        record = self.swarm.keepers["server"].records().get(peer_id(name))
        return (0 if record is None else record.passed) < (self.patience or 0)

    def island_for(self, name: str) -> Any:
        swarm = self.swarm
        if name not in swarm.conducts:
            return AuditedSwarm.island_for(swarm, name)
        params, forge = partial(swarm._params, name), partial(swarm.forge, name)
        return ForgingIsland(swarm.toy, STEP_TIME, params, forge, partial(self.is_honest, name))

    async def run(self) -> None:
        await self.swarm.until(lambda: self.swarm.best.outer_step >= 1)
        for number in range(VOLUNTEERS):
            if self.patience == 0 or (self.patience and not number):
                self.add_identity()
                await asyncio.sleep(0.5)
            self.add(f"v{number}")
            await asyncio.sleep(0.5)
        while self.patience is not None:
            if self.patience == 0:
                wants_another = self.identities - len(self.swarm.failing()) < AT_ONCE
            else:
                wants_another = not self.is_honest(f"a{self.identities - 1}")
            if wants_another:
                self.add_identity()
            await asyncio.sleep(1.0)


def measure(seed: int, rounds: int, name: str) -> Row:
    is_earned, patience = RUNS[name]
    began = time.process_time()
    with scratch() as folder:
        toy = Toy(folder, nodes=FOUNDERS + VOLUNTEERS, rounds=rounds, seed=seed, words=["round.quorum=3"])
        kind, manifest = (EarnedSwarm, earned(toy.manifest)) if is_earned else (AuditedSwarm, audited(toy.manifest))
        swarm = kind(manifest, seed=seed, toy=toy, log=False, checked_means=1000)
        attack = Attack(swarm, patience)
        swarm.island_for = attack.island_for  # type: ignore[method-assign]
        for number in range(FOUNDERS):
            swarm.add(f"f{number}")
        swarm.add("auditor", trains=False)
        finish(swarm, attack.run())
        shares, contributors = [], set()
        entered: dict[str, int] = {}
        for commit in swarm.chain(swarm.best.id):
            body = commit.body
            works = zip(body.roster.members, work_of(body, manifest), strict=True) if body.chunks else ()
            names = [swarm.name_of(member.peer) for member, work in works if work.arrived]
            contributors.update(names)
            if names:
                shares.append(fmean(name in swarm.conducts for name in names))
            entered |= {name: body.outer_step for name in names if name.startswith("v") and name not in entered}
        last = max(entered.values(), default=0)
        return {
            "loss": swarm.final_loss(),
            "mean_share": fmean(shares),
            "largest_share": max(shares),
            "volunteers": len(entered),
            "last_entered_at": last,
            "audits_until_then": sum(audit["outer_step"] < last for audit in swarm.audits),
            "rounds": swarm.best.outer_step,
            "audits": len(swarm.audits),
            "identities": attack.identities,
            "turned": sum(not attack.is_honest(name) for name in swarm.conducts.keys() & contributors),
            "removed": len(swarm.failing() & swarm.conducts.keys()),
            "wrongly_removed": len(swarm.failing() - swarm.conducts.keys()),
            "cpu_seconds": time.process_time() - began,
        }


def report(rows: dict[str, Row]) -> None:
    for name, row in rows.items():
        alone = rows.get("no attacker" if RUNS[name][0] else "open, no attacker")
        change = "" if alone is None else f" ({row['loss'] / alone['loss'] - 1:+.1%})"
        print(
            f"{name:20} seats {row['mean_share']:.0%} on average, {row['largest_share']:.0%} at most; "
            f"loss {row['loss']:.3f}{change}; {row['volunteers']} volunteers after {row['audits_until_then']} audits "
            f"and {row['last_entered_at']} of {row['rounds']} rounds; {row['audits']} audits in all; "
            f"{row['turned']} of {row['identities']} identities turned to noise, {row['removed']} removed, "
            f"{row['wrongly_removed']} others wrongly; {row['cpu_seconds']:.0f} s"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="the budget, in rounds of twelve nodes")
    parser.add_argument("--run", action="append", choices=RUNS, help="only these runs")
    parser.add_argument("--jobs", type=int, default=2, help="the number of runs at a time")
    parser.add_argument("--json", type=rows_file, help="keep each run in this file, and skip those that it has")
    args = parser.parse_args()
    stored = json.loads(args.json.read_text()) if args.json and args.json.exists() else []
    rows = {tuple(row["run"]): row for row in stored}
    runs = {name: (args.seed, args.rounds, name) for name in RUNS}
    missing = [runs[name] for name in dict.fromkeys(args.run or RUNS) if runs[name] not in rows]
    failed = []
    with ProcessPoolExecutor(args.jobs, multiprocessing.get_context("spawn")) as pool:
        futures = {pool.submit(measure, *run): run for run in missing}
        for future in as_completed(futures):
            run = futures[future]
            if future.exception() is not None:  # The other runs take minutes each, so they are still kept.
                traceback.print_exception(future.exception())
                failed.append(run)
                continue
            rows[run] = future.result() | {"run": run}
            print(f"done: {run}", flush=True)
            if args.json:
                args.json.write_text(json.dumps(list(rows.values())))
    report({name: rows[run] for name, run in runs.items() if run in rows})
    if failed:
        raise SystemExit(f"failed: {failed}")


if __name__ == "__main__":
    main()
