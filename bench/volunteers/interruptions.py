"""Simulates a run of two weeks whose volunteers also use their PCs: ``python -m bench.volunteers.interruptions``.

The plan is that of ``atoll host --preset 150m --nodes 12 --days 14 --gpu rtx3060``, at its real scale. A case is a
list of conditions, such as ``interrupted+churn``:

- ``interrupted``: every node rests for 20 minutes in each hour, beginning at a minute of its own.
- ``together``: all nodes rest in the same 20 minutes.
- ``churn``: one node leaves or fails in about every second round, for a third of a round to four rounds.
- ``slow``: a third of the links are ten times slower.

The shares cover the time in which a node runs and may train. A trainer needs a minute to start after each rest, which
counts as ``starting``. The exit code is 1 if the case ``interrupted`` merges less than 90 %.
"""

import argparse
import random
import statistics
import sys
from dataclasses import replace
from itertools import takewhile

from tests.churn.options import parse
from tests.churn.scenarios import ORDINARY_BACK, ORDINARY_EVERY, Card, Scenario, World, with_slow_third, world_of
from tests.churn.trial import ScenarioTrial
from tests.simulated.schedules import ORDINARY, draw_schedule

from atoll.organiser.planning.gpus import GPUS

from ..support.common import Row, table

CASES = ("steady", "interrupted", "together", "churn", "slow", "churn+slow", "interrupted+churn+slow")
NODES = 12
VOCABULARY = "model.vocab=49152"
"""That of the default tokenizer, which the plan would otherwise have to download."""
HOUR = 3600.0
INTERRUPTION = 1200.0
TRAINER_START = 60.0
TARGET = 0.9
KINDS = ("merged", "starting", "behind", "paused", "partial", "clipped", "lost")
COLUMNS = [
    ("case", "case", "s"),
    ("minutes", "minutes in a round", ".1f"),
    *((kind, kind, ".1%") for kind in KINDS),
    ("worst", "merged in the worst seed", ".1%"),
]


def world_with(conditions: list[str], gpu: str, seed: int, rounds: int, settings: list[str]) -> World:
    planned = (Card(gpu),) * NODES
    cards = with_slow_third(planned) if "slow" in conditions else planned
    world = world_of(Scenario("", {"preset": "150m", "days": 14.0}, planned, cards), rounds, (VOCABULARY, *settings))
    if "churn" not in conditions:
        return world
    length = world.round_seconds
    # The end of a fault of the kind "leave" would also end an interruption.
    kinds = [kind for kind in ORDINARY if kind != "leave" or "interrupted" not in conditions]
    back = ORDINARY_BACK[0] * length, ORDINARY_BACK[1] * length
    faults = draw_schedule(
        list(world.machines.hosts), seed, kinds=kinds, every=ORDINARY_EVERY * length, back=back, down=len(cards) // 3
    )
    return replace(world, faults=tuple(takewhile(lambda fault: fault.at < rounds * length, faults)))


def interrupt_hourly(trial: ScenarioTrial, name: str, start: float) -> None:
    loop = trial.swarm.network.loop

    def begin() -> None:
        trial.swarm.pause(name, "its owner is using the computer")
        loop.kernel_at(loop.time() + INTERRUPTION + TRAINER_START, trial.swarm.pause, name, "")
        loop.kernel_at(loop.time() + HOUR, begin)

    loop.kernel_at(start, begin)


def simulate(case: str, gpu: str, seed: int, rounds: int, settings: list[str]) -> Row:
    conditions = case.split("+")
    world = world_with(conditions, gpu, seed, rounds, settings)
    trial = ScenarioTrial(parse(["--scenario", "150m"]), seed, world)  # The scenario only selects the world's faults.
    rng = random.Random(f"interruptions {seed}")
    common_start = rng.uniform(0, HOUR)
    for name in world.machines.hosts:
        if "together" in conditions:
            interrupt_hourly(trial, name, common_start)
        elif "interrupted" in conditions:
            interrupt_hourly(trial, name, rng.uniform(0, HOUR))
    result = trial.run()
    # The ledger leaves out the trainer's start, because it is simulated as a part of the rest.
    starting = TRAINER_START / (HOUR - INTERRUPTION) if {"together", "interrupted"} & set(conditions) else 0.0
    shares = {kind: share * (1 - starting) for kind, share in result.scores.present.items()}
    print(f"{case}, seed {seed}: {shares['merged']:.1%}", *result.violations, sep="\n  ", file=sys.stderr)
    return {"minutes": world.round_seconds / 60, "starting": starting, **shares}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.volunteers.interruptions", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help=f"any of {', '.join(CASES)}; by default all")
    parser.add_argument("--gpu", choices=GPUS, default="rtx3060")
    parser.add_argument("--rounds", type=int, default=8)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--set", action="append", default=[], metavar="FIELD=VALUE", help="a setting of the plan")
    options = parser.parse_args()
    for case in options.cases:
        if case not in CASES:
            parser.error(f"there is no case {case}; the cases are {', '.join(CASES)}")
    rows = []
    for case in options.cases or CASES:
        found = [simulate(case, options.gpu, seed, options.rounds, options.set) for seed in range(options.seeds)]
        means = {key: statistics.fmean(row[key] for row in found) for key in found[0]}
        rows.append({"case": case, "worst": min(row["merged"] for row in found), **means})
    print(table(rows, COLUMNS))
    return int(any(row["merged"] < TARGET for row in rows if row["case"] == "interrupted"))


if __name__ == "__main__":
    sys.exit(main())
