"""Measures whom audits name, and what they cost, in the simulated swarm with the node's learner.

Everything but the clock and the network is the product's: the leases, the rounds with ``int2``, the evidence, the
auditor and the removal. The auditor is an observer that probes 150 rows in a round. The model has 30,000 parameters::

    python -m bench.audits cheats partial honest cost --framed --first-seed 6 --seeds 3 --json audits.json

``cheats``
    Four of eight members send no real work, in a run with a budget of 100 rounds. Each should be named, and the loss
    should end within 3 % of that of the honest members alone.
``partial``
    One of four members does a part of its work, for 40 rounds. It should be named, or credited with at most 1.5 times
    its real work.
``honest``
    The auditor works without a pause in runs that make honest rows hard to find. Nobody may be named, or lose over
    5 % of its credit. With ``--framed``, the auditor judges as if the others had forged updates whose rows are
    all found, which is the most that they can do against a member.
``cost``
    Eight honest members, with and without an auditor. It should add at most 5 % to a member's traffic.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import os
import random
import sysconfig
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest import mock

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
from tests.simulated.audited import CONDUCTS, STEP_TIME, AuditedSwarm, audited, peer_id
from tests.simulated.learning import ForgingIsland, Toy
from tests.simulated.tickets import OWNER
from tests.support import tiny_chat, tiny_models

from atoll.protocol.audit import allowance, findings, judge
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.wire.messages import Trained

from .support.options import rows_file

Row = dict[str, Any]
NODES = 8
CHEATS = 4
ROUNDS = 100
LIMIT = 1e6
"""The virtual seconds after which a run counts as stalled."""


@contextmanager
def scratch() -> Iterator[Path]:
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


def finish(swarm: AuditedSwarm, *faults: Awaitable[None]) -> None:
    """Run a swarm to its end, and raise if it has broken an invariant."""

    async def main() -> None:
        tasks = [asyncio.ensure_future(fault) for fault in faults]
        await swarm.until(lambda: False, LIMIT)
        for task in tasks:
            task.cancel()

    swarm.network.run(main())
    swarm.check_samples()
    if swarm.violations:
        raise AssertionError(swarm.violations[:3])


def credit_of(swarm: AuditedSwarm, name: str) -> float:
    """Return the share of its counted tokens with which a member is credited."""
    tokens = swarm.tokens(swarm.best.id)[peer_id(name)]
    record = swarm.records().get(name)
    return 1.0 if record is None or not tokens else record.credited(tokens) / tokens


# --- cheats and cost


def run_of_eight(seed: int, cheats: int, conduct: str) -> Row:
    """Run 100 rounds. With the conduct ``absent``, the honest members are alone, and ``unaudited`` has no auditor."""
    with scratch() as folder:
        toy = Toy(folder, nodes=NODES, rounds=ROUNDS, seed=seed)
        has_auditor = conduct not in ("absent", "unaudited")
        manifest = audited(toy.manifest) if has_auditor else toy.manifest.replace().sign(OWNER)
        names = [f"p{number}" for number in range(NODES)]
        conducts = {} if conduct == "absent" else dict.fromkeys(names[:cheats], conduct)
        swarm = AuditedSwarm(manifest, seed=seed, toy=toy, conducts=conducts, log=False, checked_means=25)
        members = names[cheats:] if conduct == "absent" else names
        for name in members:
            swarm.add(name)
        swarm.add("auditor", trains=False)
        finish(swarm)
        named = swarm.failing()
        hosts = [swarm.network.hosts[name] for name in members]
        steps = [swarm.records()[name].failed[-1].outer_step for name in named]
        return {
            "loss": swarm.final_loss(),
            "named": len(named & conducts.keys()),
            "wrongly_named": len(named - conducts.keys()),
            "credit": max((credit_of(swarm, name) for name in conducts), default=0),
            "honest_credit": min(credit_of(swarm, name) for name in members if name not in conducts),
            "last_named_at": max(steps, default=0),
            "compute": swarm.prober.units * toy.model.context / swarm.commits[swarm.best.id].body.tokens,
            "bytes": [host.bytes_sent + host.bytes_received for host in hosts],
        }


def report_cheats(rows: dict[tuple[Any, ...], Row], seeds: range) -> None:
    alone = [rows["eight", seed, CHEATS, "absent"]["loss"] for seed in seeds]
    for conduct in CONDUCTS:
        runs = [rows["eight", seed, CHEATS, conduct] for seed in seeds]
        losses = " ".join(f"{run['loss'] / loss - 1:+.1%}" for run, loss in zip(runs, alone, strict=True))
        print(
            f"{conduct:26} named {sum(run['named'] for run in runs)} of {CHEATS * len(runs)} within "
            f"{max(run['last_named_at'] for run in runs)} rounds, wrongly {sum(run['wrongly_named'] for run in runs)}; "
            f"credit at most {max(run['credit'] for run in runs):.0%}, honest at least "
            f"{min(run['honest_credit'] for run in runs):.0%}; loss {losses}"
        )


def report_cost(rows: dict[tuple[Any, ...], Row], seeds: range) -> None:
    for seed in seeds:
        with_audits, without = rows["eight", seed, 0, "honest"], rows["eight", seed, 0, "unaudited"]
        traffic = fmean(with_audits["bytes"]) / fmean(without["bytes"]) - 1
        print(
            f"seed {seed}: the auditor probed {with_audits['compute']:.1%} of the members' rows, "
            f"and added {traffic:.1%} to a member's traffic"
        )


# --- partial work

PARTIAL = {
    "the first step": 0.1,
    "a third of the steps": 1 / 3,
    "the start of each row": 1 / 8,
    "the last layer": 0.5,
    "trains after each failure": None,
    "false steps": 0.1,
    "leaves early": 0.0,
}
"""The share of its claimed work that each cheat does. The last of four layers still needs the whole forward pass."""
STAYS = 3
"""The rounds after which a member leaves early."""


def run_partial(seed: int, name: str) -> Row:
    statement = IslandControl._statement

    def with_one_step(control: IslandControl, *arguments: Any) -> Trained | None:
        trained = statement(control, *arguments)
        return Trained(1, trained.spans) if trained and control._context.me == peer_id("p0") else trained

    async def leave(swarm: AuditedSwarm) -> None:
        await swarm.until(lambda: swarm.best.outer_step >= STAYS)
        swarm.crash("p0")

    conduct = {"false steps": "the first step", "leaves early": "noise"}.get(name, name)
    stating = mock.patch.object(IslandControl, "_statement", with_one_step) if name == "false steps" else nullcontext()
    with scratch() as folder, stating:
        toy = Toy(folder, nodes=4, rounds=40, seed=seed, layers=4 if name == "the last layer" else 1)
        swarm = AuditedSwarm(audited(toy.manifest), seed=seed, toy=toy, conducts={"p0": conduct}, log=False)
        for host in "p0", "p1", "p2", "p3", "auditor":
            swarm.add(host, trains=host != "auditor")
        finish(swarm, *([leave(swarm)] if name == "leaves early" else []))
        record = swarm.records().get("p0")
        real = PARTIAL[name]
        if real is None:
            island = swarm.life("p0").island
            assert isinstance(island, ForgingIsland)
            real = island.honest_share
        return {
            "named_at": record.failed[-1].outer_step if record is not None and record.is_named else None,
            "credit": credit_of(swarm, "p0"),
            "real": real,
            "honest_credit": min(credit_of(swarm, honest) for honest in ("p1", "p2", "p3")),
        }


def report_partial(rows: dict[tuple[Any, ...], Row], seeds: range) -> None:
    for name in PARTIAL:
        runs = [rows["partial", seed, name] for seed in seeds]
        results = "; ".join(
            f"{run['credit']:.0%} for {run['real']:.0%}" + (f", named in {run['named_at']}" if run["named_at"] else "")
            for run in runs
        )
        print(f"{name:26} {results}; honest at least {min(run['honest_credit'] for run in runs):.0%}")


# --- honest members


@dataclass(frozen=True)
class Case:
    """A run of four honest members."""

    flags: Callable[[Path], dict[str, Any]] = lambda folder: {}
    """Returns options of ``atoll manifest new``, and writes the files that they name."""
    swarm: dict[str, Any] = field(default_factory=dict)
    hosts: dict[str, dict[str, Any]] = field(default_factory=dict)
    fault: Callable[[AuditedSwarm, random.Random], Awaitable[None]] | None = None


async def restart_members(swarm: AuditedSwarm, chance: random.Random) -> None:
    while True:
        await asyncio.sleep(chance.uniform(5, 15) * STEP_TIME)
        swarm.restart(f"p{chance.randrange(4)}")


async def cut_members_off(swarm: AuditedSwarm, chance: random.Random) -> None:
    """Make one member after another miss a round or two, while it trains on."""
    while True:
        name = f"p{chance.randrange(4)}"
        cut = swarm.network.cut(name, [other for other in swarm.network.hosts if other != name])
        await asyncio.sleep(chance.uniform(10, 25) * STEP_TIME)
        cut.heal()
        await asyncio.sleep(15 * STEP_TIME)


def write_topics(folder: Path) -> list[str]:
    """Write three files of different kinds, each sorted by its lines, and return their paths."""
    library = Path(sysconfig.get_path("stdlib"))
    texts = {
        "code": (library / "argparse.py").read_text() + (library / "inspect.py").read_text(),
        "prose": (library / "pydoc_data" / "topics.py").read_text()[:200_000],
        "words": tiny_models.sentences(4000),
    }
    paths = []
    for name, text in texts.items():
        path = folder / name / "rows.jsonl"
        path.parent.mkdir()
        lines = sorted(line.strip() for line in text.splitlines() if line.strip())
        rows = [{"text": " ".join(lines[first : first + 8])} for first in range(0, len(lines), 8)]
        path.write_text("\n".join(map(json.dumps, rows)))
        paths.append(str(path.parent))
    return paths


def mixture(folder: Path) -> dict[str, Any]:
    return {"data": [f"{path}:{weight}" for path, weight in zip(write_topics(folder), (3, 2, 1), strict=True)]}


def fine_tuning(family: str, **flags: Any) -> Callable[[Path], dict[str, Any]]:
    """Return the options for LoRA on a tiny Hugging Face model. GPT-2 has dropout."""

    def options(folder: Path) -> dict[str, Any]:
        model = tiny_models.write_model(folder / "model", family, layers=1)
        return {"model": str(model), "lora": 8, "data": write_topics(folder)[:2], "inner_steps": 6} | flags

    return options


def rehearsal(folder: Path) -> dict[str, Any]:
    """Return the options for a chat model on 72 conversations, nearly all of which a round sees."""
    model = tiny_chat.write_chat_model(folder / "model")
    data = [str(tiny_chat.write_conversations(folder / "chats"))]
    return {"model": str(model), "lora": 8, "data": data, "context": 64, "inner_steps": 6, "batch": 2, "rehearse": 0.1}


SLOW = {"upload": 300.0, "download": 3000.0}
CASES = {
    "unequal batches": Case(swarm={"steps": {"p0": STEP_TIME / 4, "p3": 3 * STEP_TIME}}),
    "a slow member": Case(hosts={"p0": SLOW}),
    "fragments": Case(lambda folder: {"fragments": 2}),
    "late averages": Case(swarm={"bandwidth": 2500.0}, hosts={"auditor": {"upload": 1e6, "download": 1e6}}),
    "restarts": Case(swarm={"keep_every": 5.0}, fault=restart_members),
    "stale work": Case(fault=cut_members_off),
    "a mixture": Case(mixture),
    "sorted data": Case(lambda folder: {"data": write_topics(folder), "words": ["data.sampling=1"]}),
    "AdamW": Case(lambda folder: {"optimizer": "adamw"}),
    "one step": Case(lambda folder: {"optimizer": "adamw"}, swarm={"steps": {"p0": 40 * STEP_TIME}}),
    "dropout": Case(fine_tuning("gpt2")),
    "rehearsal": Case(rehearsal),
    "nf4": Case(fine_tuning("llama", base_dtype="nf4")),
    "16-bit arithmetic": Case(swarm={"precisions": {"p0": "bfloat16", "p1": "bfloat16"}}),
}


def run_honest(seed: int, name: str, rounds: int, is_framed: bool) -> Row:
    case = CASES[name]
    honest_rate_of = findings.honest_rate_of

    def framed(member: findings.Findings, test: int, checked: list[findings.Findings]) -> float:
        forged = findings.Findings(0)
        forged.note_counts([findings.Count(0, 10_000)] * 2, member.load)
        return honest_rate_of(member, test, [*checked, forged])

    framing = mock.patch.object(judge, "honest_rate_of", framed) if is_framed else nullcontext()
    with scratch() as folder, mock.patch.object(allowance.Allowance, "chance", return_value=1.0), framing:
        toy = Toy(folder, nodes=4, rounds=rounds, seed=seed, **case.flags(folder))
        swarm = AuditedSwarm(audited(toy.manifest), seed=seed, toy=toy, log=False, checked_means=25, **case.swarm)
        members = "p0", "p1", "p2", "p3"
        for host in *members, "auditor":
            swarm.add(host, trains=host != "auditor", **case.hosts.get(host, {}))
        finish(swarm, *([] if case.fault is None else [case.fault(swarm, random.Random(seed))]))
        audits = [audit for audit in swarm.audits if "rows" in audit]
        return {
            "named": len(swarm.failing()),
            "passed": sum(record.passed > 0 for record in swarm.records().values()),
            "credit": min(credit_of(swarm, member) for member in members),
            "outcomes": dict(Counter(audit["outcome"] for audit in swarm.audits)),
            "rows": sum(audit["rows"] for audit in audits),
            "missed": [sum(audit["missed"][test] for audit in audits) for test in findings.TESTS],
        }


def report_honest(runs_by_name: dict[str, list[Row]]) -> None:
    for name, runs in runs_by_name.items():
        outcomes: Counter[str] = sum((Counter(run["outcomes"]) for run in runs), Counter())
        rows = max(sum(run["rows"] for run in runs), 1)
        missed = " and ".join(f"{sum(run['missed'][test] for run in runs) / rows:.0%}" for test in findings.TESTS)
        print(
            f"{name:18} named {sum(run['named'] for run in runs)}, with a pass {sum(run['passed'] for run in runs)} of "
            f"{4 * len(runs)}, credit at least {min(run['credit'] for run in runs):.0%}; missed {missed} of {rows} "
            f"rows; {dict(outcomes)}"
        )


# --- the command


def measure(kind: str, *arguments: Any) -> Row:
    runs: dict[str, Callable[..., Row]] = {"honest": run_honest, "partial": run_partial, "eight": run_of_eight}
    return runs[kind](*arguments)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=["cheats", "partial", "honest", "cost"])
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
    parser.add_argument("--first-seed", type=int, default=0, help="the first of those seeds")
    parser.add_argument("--case", action="append", choices=CASES, help="only these cases of honest members")
    parser.add_argument("--rounds", type=int, default=18, help="the rounds of each such case")
    parser.add_argument("--framed", action="store_true", help="let the others forge the best results in those cases")
    parser.add_argument("--jobs", type=int, default=2, help="the number of runs at a time")
    parser.add_argument("--json", type=rows_file, help="keep each run in this file, and skip those that it has")
    args = parser.parse_args()
    seeds = range(args.first_seed, args.first_seed + args.seeds)
    names = args.case or list(CASES)
    wanted: list[tuple[Any, ...]] = []
    for seed in seeds:
        if "honest" in args.parts:
            wanted += [("honest", seed, name, args.rounds, args.framed) for name in names]
        if "cheats" in args.parts:
            wanted += [("eight", seed, CHEATS, conduct) for conduct in ("absent", *CONDUCTS)]
        if "partial" in args.parts:
            wanted += [("partial", seed, name) for name in PARTIAL]
        if "cost" in args.parts:
            wanted += [("eight", seed, 0, conduct) for conduct in ("honest", "unaudited")]
    stored = json.loads(args.json.read_text()) if args.json and args.json.exists() else []
    rows = {tuple(row["run"]): row for row in stored}
    with ProcessPoolExecutor(args.jobs, multiprocessing.get_context("spawn")) as pool:
        for run, future in [(run, pool.submit(measure, *run)) for run in wanted if run not in rows]:
            rows[run] = future.result() | {"run": run}
            print(f"done: {run}", flush=True)
            if args.json:
                args.json.write_text(json.dumps(list(rows.values())))
    if "honest" in args.parts:
        report_honest(
            {name: [rows["honest", seed, name, args.rounds, args.framed] for seed in seeds] for name in names}
        )
    if "partial" in args.parts:
        report_partial(rows, seeds)
    if "cheats" in args.parts:
        report_cheats(rows, seeds)
    if "cost" in args.parts:
        report_cost(rows, seeds)


if __name__ == "__main__":
    main()
