"""Measures how much of the gain of a learning-rate decay the mean of a run's recent states recovers.

Four simulated peers train a small model with the defaults of a new run and the protocol's codec, merging and outer
step, as in ``atoll compare``. All runs of a seed have the same tokens. Two do not decay: one keeps a constant rate, and
one is stopped halfway through the default schedule. They are compared with a decay over the last fifth and with the
default schedule. The target is that the mean of the states in the last fifth recovers half of the gain.
::

    python -m bench.quality.weight_average --json trials.json
"""

import argparse
from dataclasses import replace
from statistics import fmean
from typing import Any

import numpy as np
import torch
from bench.support.common import Row, read_rows, stamp, write_rows
from bench.support.options import at_least, rows_file

from atoll.node.runtime.checks.preflight import prepare_kernels
from atoll.organiser.compare.rows import changed
from atoll.organiser.compare.scenario import Scenario
from atoll.organiser.compare.simulate import Simulation
from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.drafts.new_draft import make_draft
from atoll.protocol.rules.manifest import Manifest

PEERS, BATCH, INNER_STEPS = 4, 4, 10
SIZES = {"width": 32, "layers": 2, "heads": 2, "kv_heads": 2, "ffn": 96, "context": 32}
PAIRS = {"constant": "last fifth", "stopped": "default"}
"""For each run without a decay, the run whose decay it lacks."""
COUNTS = (2, 4, 8, 16)
"""How many evenly spaced states are averaged."""


def new_run(rounds: int, seed: int) -> Manifest:
    words = [f"model.{key}={value}" for key, value in (SIZES | {"seed": seed}).items()]
    given = read_flags({"batch": BATCH, "inner_steps": INNER_STEPS}, words)
    tokens = rounds * INNER_STEPS * PEERS * BATCH * SIZES["context"]
    return make_draft(replace(given, tokens=tokens, peers=PEERS)).manifest


def trial(name: str, rounds: int, seed: int) -> Row:
    """Return the loss of the last weights, and for a run without a decay those of the means."""
    manifest = new_run(rounds, seed)
    changes: dict[str, dict[str, Any]] = {
        "default": {},
        "last fifth": {"decay": "wsd"},
        "constant": {"final_lr": 1.0},
        "stopped": {"warmup": float(manifest.inner["warmup"]) / 2},
    }
    schedule = 2 * rounds if name == "stopped" else rounds
    manifest = changed(manifest, {"inner": changes[name]})
    simulation = Simulation(manifest, Scenario(peers=PEERS), lambda done, total: None, schedule)
    simulation.begin()
    states = {}
    for tick in range(1, simulation.ticks + 1):
        simulation.tick(tick)
        states[simulation.commits] = simulation.params.copy()
    row: Row = {"name": name, "rounds": rounds, "seed": seed, "last": simulation.evaluator.loss(simulation.params)}
    newest = max(states)
    for count in COUNTS if name in PAIRS else ():
        steps = {newest - newest * number // (5 * count) for number in range(count)}
        row[f"mean of {count}"] = simulation.evaluator.loss(np.mean([states[step] for step in steps], axis=0))
    return row | stamp()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=at_least(1), default=3)
    parser.add_argument("--rounds", type=at_least(5), default=80)
    parser.add_argument("--json", type=rows_file, help="keep the trials in this file, and reuse those in it")
    options = parser.parse_args()
    prepare_kernels()
    torch.set_num_threads(1)
    rows = {(row["name"], row["seed"]): row for row in read_rows(options.json) if row["rounds"] == options.rounds}
    seeds = range(options.seeds)
    for seed in seeds:
        for name in (*PAIRS, *PAIRS.values()):
            if (name, seed) not in rows:
                rows[name, seed] = trial(name, options.rounds, seed)
                write_rows(options.json, list(rows.values()))
    for name, decayed in PAIRS.items():
        last = [rows[name, seed]["last"] for seed in seeds]
        best = [rows[decayed, seed]["last"] for seed in seeds]
        print(f"{name}: {fmean(last):.3f}; with the decay ({decayed}): {fmean(best):.3f}")
        for count in COUNTS:
            means = [rows[name, seed][f"mean of {count}"] for seed in seeds]
            shares = [(before - mean) / (before - after) for before, mean, after in zip(last, means, best, strict=True)]
            by_seed = ", ".join(f"{share:.0%}" for share in shares)
            print(f"  mean of {count}: {fmean(means):.3f}, which recovers {by_seed} of the gain, by seed")


if __name__ == "__main__":
    main()
