"""Measures what a crowd gains by the same date: ``python -m bench.volunteers.by_date``.

Four times the planned nodes come to a run with a constant rate and a final decay. The model and the simulation are
those of :mod:`.crowd`. The target is that the run which tunes itself ends by the same date, and at least 5 % below the
loss of the run that nobody changes, in which the further volunteers stand by.
"""

import argparse
import multiprocessing
import statistics
import sys
from concurrent.futures import ProcessPoolExecutor

from atoll.protocol.rules.manifest import Manifest

from ..support.options import at_least
from .crowd import MODEL, SEQUENCE, learn, new_run
from .tuned_learning import learn_by_date

CROWD = 4
"""The volunteers for each planned node."""
CASES = {
    "untuned": "nobody changes the run, so its usual seats end the planned budget early, and the others stand by",
    "self-tuned": "`atoll run tune --until` steers the run, as often as its server would",
    "standing-by": "the usual seats divide the planned batch until the date, and the other volunteers stand by",
    "crowd": "everybody trains with a planned node's batch, and all rates stay",
    "planned": "only the planned nodes train",
    "replanned": "like crowd, with the rates of a run that is planned for everybody",
}


def run_of(case: str, seed: int, options: argparse.Namespace) -> tuple[Manifest, int]:
    """Return the manifest of a case, and the number of nodes that train in it."""
    node_tokens = options.steps * options.batch * MODEL["context"]
    everybody = CROWD * options.planned
    words = ["inner.decay=wsd", *options.set]
    planned = new_run(seed, options.batch, options.planned * node_tokens, options.planned, words)
    if case == "planned":
        return planned, options.planned
    if case == "untuned":
        return planned, planned.round.max_group
    if case == "self-tuned":
        return planned, everybody
    if case == "replanned":
        return new_run(seed, options.batch, everybody * node_tokens, everybody, words), everybody
    kept = [f"inner.{key}={planned.inner[key]}" for key in ("lr", "adamw_lr", "beta2", "warmup")]
    kept += [f"outer.lr={planned.outer.lr}", f"round.quorum={planned.round.quorum}"]
    if case == "standing-by":  # Those who stand by change nothing, so they are not simulated.
        seats = planned.round.max_group
        return new_run(seed, options.batch, seats * node_tokens, options.planned, kept + words), seats
    return new_run(seed, options.batch, everybody * node_tokens, everybody, kept + words), everybody


def train(case: str, seed: int, options: argparse.Namespace) -> tuple[float, str]:
    """Return the held-out loss of one run, and a line about it."""
    run, seats = run_of(case, seed, options)
    if case == "self-tuned":
        date = options.steps * options.batch * SEQUENCE
        outcome = learn_by_date(run, seats, date, seed)
        line = f"  seed {seed}: loss {outcome.loss:.4f} after {outcome.seconds:.0f} of {date:.0f} s"
        line += f", {outcome.tokens:,} tokens"
        return outcome.loss, "\n    ".join([line, *outcome.changes])
    loss, seconds, tokens = learn(run, [1.0] * seats, seed)
    return loss, (
        f"  seed {seed}: loss {loss:.4f} after {seconds:.0f} s, {seats} nodes, {tokens:,} tokens, "
        f"{run.budget.rounds} rounds of {run.round.inner_steps} steps, rate {run.inner['lr']}, outer rate "
        f"{run.outer.lr} and momentum {run.outer.momentum}"
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.volunteers.by_date", description=__doc__)
    cases = "; ".join(f"{name}: {meaning}" for name, meaning in CASES.items())
    parser.add_argument(
        "--cases", nargs="+", choices=CASES, default=list(CASES), help=f"the first is the reference; {cases}"
    )
    parser.add_argument("--planned", type=at_least(2), default=4, help="the nodes that the run is planned for")
    parser.add_argument("--steps", type=at_least(10), default=250, help="the steps of a planned node until the date")
    parser.add_argument("--batch", type=at_least(1), default=2, help="the sequences of a planned node")
    parser.add_argument("--seeds", type=at_least(1), default=3)
    parser.add_argument("--jobs", type=at_least(1), default=3)
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="another manifest setting")
    options = parser.parse_args()
    reference = 0.0
    with ProcessPoolExecutor(options.jobs, multiprocessing.get_context("spawn")) as pool:
        runs = {case: [pool.submit(train, case, s, options) for s in range(options.seeds)] for case in options.cases}
        for case, futures in runs.items():
            losses = []
            for future in futures:
                loss, line = future.result()
                losses.append(loss)
                print(f"  {case}, {line.strip()}", flush=True)
            mean = statistics.fmean(losses)
            reference = reference or mean
            print(f"{case}: loss {mean:.4f} ({mean / reference - 1:+.1%})", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
