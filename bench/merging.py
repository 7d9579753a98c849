"""Measures how robust merging and group scaling learn, with a model of about 80,000 parameters.

The peers are those of ``atoll compare``, so the reducer and the outer step are the protocol's own. A poisoning peer
trains like the others and sends a multiple of its pseudo-gradient. All runs of a case train on the same tokens.
Those of ``poisoned`` and ``granted`` divide one batch as a new run does, and the others have a batch for each peer and
a quorum of more than half::

    python -m bench.merging poisoned speeds crowded --seeds 2

The case ``reducer`` measures the CPU time of merging a chunk instead.
"""

import argparse
import multiprocessing
import os
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

os.environ.setdefault("OMP_NUM_THREADS", "1")

import numpy as np
import torch
from tests.support.manifests import new_manifest

from atoll.organiser.compare.jobs import job
from atoll.organiser.compare.rows import Row
from atoll.organiser.compare.scenario import Scenario
from atoll.organiser.compare.scheduler import Round
from atoll.organiser.compare.simulate import Simulation
from atoll.organiser.drafts.scaling import default_quorum
from atoll.protocol.averaging.aggregators import aggregator
from atoll.protocol.averaging.replica import Applied, Replica
from atoll.protocol.base.process_limits import keep_freed_memory
from atoll.protocol.codecs import CODECS, get_codec, kernels
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.diloco.merging import Merging
from atoll.protocol.rules.group_share import group_share
from atoll.protocol.rules.offenders import judged_of, standings
from atoll.protocol.wire.messages import Body, Member

MODEL = {"width": 48, "layers": 2, "heads": 2, "kv_heads": 2, "ffn": 128, "context": 64}
INNER_STEPS, BATCH, CHUNK = 20, 4, 8192


@dataclass(frozen=True)
class Run:
    """One row of a case."""

    name: str
    against: str = ""
    """The row with whose loss it is compared. The default is the case's first row."""
    peers: int = 8
    rounds: int = 8
    """The length of the run, in rounds of ``INNER_STEPS`` steps per peer."""
    robust: bool = False
    allowance: int = 1
    """The speed that counts for every peer. Only fast ones use it, so this equals granting it in their tickets."""
    is_divided: bool = False
    scaling: bool = False
    max_group: int = 16
    poisoners: int = 0
    factor: float = -10.0
    overstated: int = 1
    """The factor by which poisoning peers overstate their tokens and steps."""
    is_narrow: bool = False
    """Whether poisoning peers, when it is their turn to coordinate, leave out all the others that they can."""
    speeds: tuple[float, ...] = ()
    options: dict[str, Any] = field(default_factory=dict)


def pair(run: Run) -> list[Run]:
    return [replace(run, name=f"{run.name}, mean"), replace(run, name=f"{run.name}, robust", robust=True)]


def variant(name: str, **options: Any) -> list[Run]:
    run = Run(name, options=options)
    return [*pair(run), replace(run, name=f"{name}, two send −10 times, robust", robust=True, poisoners=2)]


FAST_PAIR = Run("two fast", speeds=(4, 4, 1, 1, 1, 1, 1, 1))
HONEST = Run("eight alike", is_divided=True)


def attack(run: Run, name: str, **changes: Any) -> Run:
    """Return a robust run in which two peers poison. It is compared with the robust run of honest peers."""
    return replace(run, name=f"{run.name}: {name}", robust=True, poisoners=2, against=f"{run.name}, robust", **changes)


def granted(speed: int, *, is_divided: bool = True) -> list[Run]:
    """Return runs in which two of eight peers have a speed. Each attack is compared with itself without the speed."""
    fast = Run(f"speed {speed}", robust=True, is_divided=is_divided, speeds=(speed, speed, 1, 1, 1, 1, 1, 1))
    honest = f"{fast.name}: honest"
    runs = [replace(fast, name=honest, allowance=speed, against=honest)]
    attacks = {
        "reversed": replace(fast, factor=-1.0),
        "doubled": replace(fast, factor=2.0),
        "all claims inflated": replace(fast, speeds=(), factor=float(speed), overstated=speed),
    }
    for name, run in attacks.items():
        plain = f"{fast.name}: {name}, not granted"
        runs.append(replace(run, name=plain, poisoners=2, against=plain))
        runs.append(replace(run, name=f"{fast.name}: {name}", poisoners=2, allowance=speed, against=plain))
    return runs


CASES = {
    "poisoned": [
        *pair(HONEST),
        replace(HONEST, name="two send −10 times, mean", poisoners=2),
        attack(HONEST, "two send −10 times"),
        attack(HONEST, "−10 times, 8 times the tokens", overstated=8),
        attack(HONEST, "two send −1 times", factor=-1.0),
        attack(HONEST, "−1 times, 8 times the tokens", factor=-1.0, overstated=8),
        attack(HONEST, "two send zeros", factor=0.0),
        attack(HONEST, "−10 times, narrow rosters", is_narrow=True),
        attack(HONEST, "−1 times, narrow rosters", factor=-1.0, is_narrow=True),
    ],
    "speeds": pair(Run("four fast", speeds=(1, 1, 1, 1, 4, 4, 4, 4))),
    "few-fast": [
        *pair(FAST_PAIR),
        replace(FAST_PAIR, name="two fast with speed 4, robust", robust=True, allowance=4),
        attack(FAST_PAIR, "they send −10 times"),
        attack(FAST_PAIR, "they send −1 times", factor=-1.0),
        attack(FAST_PAIR, "they send zeros", factor=0.0),
        Run("none fast, for as many rounds", against="two fast, robust", rounds=5, robust=True),
    ],
    "granted": [*granted(4), *granted(16)],
    "granted-own-batches": granted(4, is_divided=False),
    "crowded": [
        Run("one group of 16", peers=16),
        Run("groups of 4", peers=16, max_group=4),
        Run("groups of 4, scaled", peers=16, max_group=4, scaling=True),
        Run("groups of 4, scaled, robust", peers=16, max_group=4, scaling=True, robust=True),
    ],
    "overflowing": [
        Run("one group of 10", peers=10),
        Run("groups of 8, scaled, robust", peers=10, max_group=8, scaling=True, robust=True),
    ],
    "sparse": variant("sparse", codec="sparse"),
    "lowrank": variant("lowrank", codec="lowrank"),
    "radial": variant("radial", average="radial"),
}


class Outcome(NamedTuple):
    loss: float
    clipped: list[dict[str, float]]
    """For each commit, what it clipped from each peer."""
    shares: list[float]
    """For each commit, its group's share."""


class Recording(Replica):
    """An observer's replica that keeps the body of each commit."""

    bodies: list[Body]

    def apply(self, body: Body, *arguments: Any, **options: Any) -> Applied:
        self.bodies.append(body)
        return super().apply(body, *arguments, **options)


class Poisoned(Simulation):
    """A simulation in which the first peers scale their pseudo-gradients."""

    settings: Run
    seed: int

    def begin(self) -> None:
        super().begin()
        self.replica = self.recording = Recording(self.manifest, self.layout, self.codec, self.replica.state)
        self.recording.bodies = []

    def _members(self, fragment: int) -> list[int]:
        seated, run = super()._members(fragment), self.settings
        if not run.is_narrow or (self.commits + self.seed) % (run.peers // run.poisoners):
            return seated
        return sorted(seated)[: len(seated) // 2 + 1]  # Fewer miss the quorum, or members object to the roster.

    def _encode(self, number: int, fragment: int, share: float) -> list[bytes]:
        if number < self.settings.poisoners:
            peer = self.peers[number]
            peer.theta[:] = self.params + np.float32(self.settings.factor) * (peer.theta - self.params)
        return super()._encode(number, fragment, share)

    def _on_commit(self, fragment: int, flight: Round) -> None:
        times, entered = self.settings.overstated, dict(flight.entered)
        for number in entered.keys() & range(self.settings.poisoners):
            entry = entered[number]
            entered[number] = replace(entry, steps=times * entry.steps, tokens=times * entry.tokens)
        super()._on_commit(fragment, replace(flight, entered=entered))

    def _point(self, now: int) -> None:
        pass  # Only the final loss is reported.


def train(run: Run, seed: int, codec: str = "int8") -> Outcome:
    torch.set_num_threads(1)
    quorum = default_quorum(run.peers, run.max_group, is_divided=run.is_divided)
    options: dict[str, Any] = {"quorum": quorum, "codec": codec} | run.options
    nodes = run.peers if run.is_divided else 0
    rules = {"robust": run.robust, "allowance": run.allowance, "minority": run.robust, "nodes": nodes}
    manifest = new_manifest(
        model=MODEL,
        inner_steps=INNER_STEPS,
        batch=BATCH,
        max_group=run.max_group,
        state={"chunk": CHUNK},
        round=rules,
        outer={"group_scaling": run.scaling},
        **options,
    )
    scenario = Scenario(peers=run.peers, speeds=run.speeds)
    tokens = run.peers * run.rounds * INNER_STEPS * BATCH * MODEL["context"]
    planned = job(Row(run.name, manifest, scenario), seed, tokens)
    simulation = Poisoned(planned.manifest, scenario, lambda done, total: None)
    simulation.settings, simulation.seed = run, seed
    loss, bodies = simulation.run()["loss"], simulation.recording.bodies
    judged = [judged_of(body, INNER_STEPS) for body in bodies]
    return Outcome(loss, judged, [float(group_share(body, manifest)) for body in bodies])


def describe(run: Run, outcomes: list[Outcome]) -> str:
    """Summarise the clipping of honest and of poisoning peers, who was ever named, and the groups' shares."""
    notes = []
    pairs = [pair for outcome in outcomes for commit in outcome.clipped for pair in commit.items()]
    for name, is_poisoner in (("honest", False), ("poisoners", True)):
        if clipped := [share for peer, share in pairs if (int(peer) < run.poisoners) == is_poisoner]:
            notes.append(f"{name} clipped by {np.median(clipped):.0%} ({min(clipped):.0%} to {max(clipped):.0%})")
    if run.robust:
        judged = (standings(each.clipped[: end + 1]) for each in outcomes for end in range(len(each.clipped)))
        named = {int(peer) for found in judged for peer, standing in found.items() if standing.is_offender}
        notes.append(f"ever named as offenders: {sorted(named)}")
    if run.scaling:
        notes.append(f"median share {np.median([share for each in outcomes for share in each.shares]):.2f}")
    return "; ".join(notes)


def time_reducer(count: int, size: int = 1 << 20) -> None:
    """Print the CPU time of merging one int8 chunk from ``count`` members, with and without clipping."""
    codec, random = get_codec("int8"), np.random.default_rng(0)
    payloads = [bytes(codec.encode(random.standard_normal(size, np.float32))) for _ in range(count)]
    poisoned = [bytes(codec.encode(3 * random.standard_normal(size, np.float32))) for _ in range(count // 4)]
    members = [Member(str(number), bytes(16), 1, 1, 0, 0.0, 0.0, True) for number in range(count)]

    def seconds(robust: bool, payloads: list[bytes]) -> float:
        merger = aggregator(Merging("tokens", 1, 1, robust=robust), codec, ChunkLayout(size, size), members)
        began = time.process_time()
        for number, payload in enumerate(payloads):
            merger.add(number, 0, payload)
        merger.finish(0, range(count))
        return time.process_time() - began

    cases = (False, payloads), (True, payloads), (True, poisoned + payloads[len(poisoned) :])
    plain, clipped, attacked = np.median([[seconds(*case) for case in cases] for _ in range(9)], axis=0)
    print(
        f"{count} members: {1000 * plain:.1f} ms for the mean, {1000 * clipped:.1f} ms robust ({clipped / plain:.1f}×, "
        f"{8e-9 * sum(map(len, payloads)) / clipped:.1f} Gbit/s), {1000 * attacked:.1f} ms if a quarter are clipped "
        f"({attacked / plain:.1f}×)"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="+", choices=[*CASES, "reducer"])
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds to average")
    parser.add_argument("--first-seed", type=int, default=0, help="the first of those seeds")
    parser.add_argument("--jobs", type=int, default=2, help="the number of runs at a time")
    parser.add_argument("--codec", choices=CODECS, default="int8", help="the codec of runs that name none")
    args = parser.parse_args()
    if "reducer" in args.cases:
        torch.set_num_threads(1)
        keep_freed_memory()  # As a node does.
        kernels.warm_up()
        for count in (16, 64):
            time_reducer(count)
    seeds = range(args.first_seed, args.first_seed + args.seeds)
    with ProcessPoolExecutor(args.jobs, multiprocessing.get_context("spawn")) as pool:
        started = [
            [(run, [pool.submit(train, run, seed, args.codec) for seed in seeds]) for run in CASES[case]]
            for case in args.cases
            if case != "reducer"
        ]
        for case in started:
            losses: dict[str, float] = {}
            for run, futures in case:
                outcomes = [future.result() for future in futures]
                loss = losses[run.name] = float(np.mean([outcome.loss for outcome in outcomes]))
                change = loss / losses[run.against or case[0][0].name] - 1
                print(f"{run.name:45} {loss:7.4f} {change:+8.2%}  {describe(run, outcomes)}", flush=True)


if __name__ == "__main__":
    main()
