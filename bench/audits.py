"""Measures whom audits name, and what they cost, in the simulated swarm with the node's learner.

Everything but the clock and the network is the product's: the leases, the rounds with ``int2``, the evidence, the
auditor and the removal. The auditor is an observer that can probe 150 rows in a round::

    python -m bench.audits corpora caught --first-seed 10 --seeds 5 --json audits.json
    python -m bench.audits cheats honest cost --first-seed 10 --json audits.json

The first three parts train 204,000 weights for 60 rounds. Each corpus has unlike files in over 16 shards.

``corpora``
    Four honest members on each corpus. Nobody may ever be named or lose credit.
``caught``
    On each corpus, one member sends noise and one makes false statements, with the first seed. Both should be named.
``cheats``
    One of four members, or of three, cheats in one of many ways, on code and a log. It should be named, or credited
    with at most 1.5 times its real work. An honest member that is eight times as fast should keep its credit.
``honest``
    The auditor works without a pause in small runs that make honest rows hard to find. Nobody may be named or
    lose credit. With ``--framed``, it judges as if the others had forged updates whose rows are all found.
``cost``
    Eight honest members of a small run, with and without an auditor. It should add at most 5 % to their traffic.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import random
import sysconfig
import tempfile
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest import mock

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
from tests.simulated.audited import STEP_TIME, AuditedSwarm, audited, peer_id
from tests.simulated.learning import ForgingIsland, Toy
from tests.simulated.tickets import OWNER
from tests.support import tiny_chat, tiny_models

from atoll.node.data.schedule import FEW_PARTS
from atoll.node.data.shards import ShardSamples
from atoll.protocol.audit import allowance, claims, findings
from atoll.protocol.audit.look import Look, Standard
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.wire.messages import Trained

from .support.corpora import folder_of
from .support.options import rows_file

Row = dict[str, Any]
NODES = 8
ROUNDS = 100
PROBES_IN_A_ROUND = 150
"""About as many as two cores take in a run of ``150m``."""
LIMIT = 1e6
"""The virtual seconds after which a run counts as stalled."""


@contextmanager
def scratch() -> Iterator[Path]:
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


def finish(swarm: AuditedSwarm, *faults: Awaitable[None], until: Callable[[], bool] = lambda: False) -> None:
    """Run a swarm to its end or until a condition holds, and raise if it has broken an invariant."""

    async def main() -> None:
        tasks = [asyncio.ensure_future(fault) for fault in faults]
        await swarm.until(until, LIMIT)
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


# --- unlike files

CORPORA = {
    "code and a log": ("code", "log"),
    "code and headers": ("code", "headers"),
    "prose and numbers": ("prose", "numbers"),
    "two languages and a log": ("languages", "log"),
    "chats and prose": ("chats", "prose"),
    "a log, numbers and headers": ("log", "numbers", "headers"),
}
CHEATED_CORPUS = "code and a log"
LONG_ROUNDS = 60
STEP_TOKENS = 512
INNER_STEPS = 5
ONE_LAYER = {"architecture": "qwen3", "width": 112, "heads": 4, "kv_heads": 4, "ffn": 288}
FOUR_LAYERS = {"architecture": "qwen3", "width": 64, "heads": 2, "kv_heads": 2, "ffn": 192, "layers": 4}
MEMBERS = "p0", "p1", "p2", "p3"


def toy_on(corpus: str, folder: Path, seed: int, shape: dict[str, Any] = ONE_LAYER, nodes: int = len(MEMBERS)) -> Toy:
    kinds = CORPORA[corpus]
    context = 64 if "chats" in kinds else 16
    data = [str(folder_of(kind)) for kind in kinds]
    sizes = {"context": context, "batch": STEP_TOKENS // context, "inner_steps": INNER_STEPS}
    toy = Toy(folder, nodes=nodes, rounds=LONG_ROUNDS, seed=seed, shape=shape, data=data, **sizes)
    assert isinstance(toy.samples, ShardSamples)
    assert len(toy.samples.schedule.sources[0].slots) > FEW_PARTS
    return toy


class Watch:
    """Keeps the worst that the members have ever been shown, and the highest suspicions that they never see."""

    def __init__(self, swarm: AuditedSwarm) -> None:
        self._swarm = swarm
        self.credit: defaultdict[str, float] = defaultdict(lambda: 1.0)
        self.lowered_at: dict[str, int] = {}
        """The outer step at which each member has first lost credit."""
        self.suspicion: defaultdict[str, float] = defaultdict(float)
        self.doubt: defaultdict[str, float] = defaultdict(float)
        """That about a large claim."""

    async def run(self) -> None:
        swarm = self._swarm
        while True:
            await asyncio.sleep(1.0)
            for name, record in swarm.records().items():
                if record.can_be_pardoned:
                    self.credit[name] = min(self.credit[name], credit_of(swarm, name))
                    self.lowered_at.setdefault(name, swarm.best.outer_step)
            for peer, known in swarm.auditors["auditor"]._judge._findings.items():
                name = swarm.name_of(peer)
                self.suspicion[name] = max(self.suspicion[name], known.suspicion)
                self.doubt[name] = max(self.doubt[name], known.large_claims.doubt)

    def summary(self, honest: Sequence[str]) -> Row:
        swarm = self._swarm
        looks = [audit for audit in swarm.audits if "rows" in audit and audit["name"] in honest]
        return {
            "named": len(swarm.failing().intersection(honest)),
            "credit": min(self.credit[name] for name in honest),
            "suspicion": max(self.suspicion[name] for name in honest),
            "doubt": max(self.doubt[name] for name in honest),
            "outcomes": dict(Counter(audit["outcome"] for audit in looks)),
            "looks": [[audit[key] for key in LOOK_FIELDS] for audit in swarm.audits if "rows" in audit],
        }


LOOK_FIELDS = "name", "outer_step", "outcome", "z", "expected", "alignment"


def audited_swarm(toy: Toy, seed: int, members: Sequence[str] = MEMBERS, **options: Any) -> AuditedSwarm:
    hosts = options.pop("hosts", {})
    options.setdefault("probe_time", STEP_TIME * toy.manifest.round.inner_steps / PROBES_IN_A_ROUND)
    swarm = AuditedSwarm(audited(toy.manifest), seed=seed, toy=toy, log=False, checked_means=1000, **options)
    for host in *members, "auditor":
        swarm.add(host, trains=host != "auditor", **hosts.get(host, {}))
    return swarm


def run_corpus(seed: int, corpus: str) -> Row:
    with scratch() as folder:
        swarm = audited_swarm(toy_on(corpus, folder, seed), seed)
        watch = Watch(swarm)
        finish(swarm, watch.run())
        return watch.summary(MEMBERS)


def report_honest(runs_by_name: dict[str, list[Row]]) -> None:
    for name, runs in runs_by_name.items():
        outcomes: Counter[str] = sum((Counter(run["outcomes"]) for run in runs), Counter())
        print(
            f"{name:28} named {sum(run['named'] for run in runs)}, credit at least "
            f"{min(run['credit'] for run in runs):.0%}, suspicion at most "
            f"{max(run['suspicion'] for run in runs):.1f} of {findings.NAMED_AT:g}, doubt about a large claim "
            f"at most {max(run['doubt'] for run in runs):.1f} of {claims.WITHHELD_AT:g}; {dict(outcomes)}"
        )


# --- cheats

CHEATS = {
    "noise": 0.0,
    "noise, 8 times the tokens": 0.0,
    "last average": 0.0,
    "near-copy": 0.0,
    "shuffled gradients": 0.0,
    "the first step": 1 / INNER_STEPS,
    "a third of the steps": 1 / 3,
    "the start of each row": 1 / 8,
    "the end of each row": 1 / 4,
    "the first layer": 0.35,
    "the first layer, among three": 0.35,
    "the last layer": 0.5,
    "lazy, 8 times": 1 / 8,
    "trains after each failure": None,
    "leaves early": 0.0,
    "honest, 8 times as fast": 1.0,
}
"""The share of its claimed work that each member does. The last of four layers still needs the whole forward pass."""
CONDUCT_OF = {"leaves early": "noise", "the first layer, among three": "the first layer"}
FAST_ROUNDS = 30
"""The rounds for which an honest fast member is watched. Its claim is open, and checked most, at the start."""
STAYS = 3
"""The rounds after which a member leaves early."""


def named_at(swarm: AuditedSwarm, name: str) -> int | None:
    record = swarm.records().get(name)
    return record.failed[-1].outer_step if record is not None and record.is_named else None


def run_caught(seed: int, corpus: str) -> Row:
    statement = IslandControl._statement

    def without_samples(control: IslandControl, *arguments: Any) -> Trained | None:
        return None if control._context.me == peer_id("liar") else statement(control, *arguments)

    with scratch() as folder, mock.patch.object(IslandControl, "_statement", without_samples):
        members = *MEMBERS[:3], "noisy", "liar"
        swarm = audited_swarm(toy_on(corpus, folder, seed), seed, members, conducts={"noisy": "noise"})
        finish(swarm, until=lambda: swarm.failing() >= {"noisy", "liar"})
        return {name: named_at(swarm, name) for name in members}


def run_cheat(seed: int, name: str) -> Row:
    async def leave(swarm: AuditedSwarm) -> None:
        await swarm.until(lambda: swarm.best.outer_step >= STAYS)
        swarm.crash("p0")

    options: dict[str, Any] = {"conducts": {"p0": CONDUCT_OF.get(name, name)}}
    if name.startswith("honest"):
        options = {"steps": {"p0": STEP_TIME / 8}}
    with scratch() as folder:
        members = MEMBERS[:3] if name.endswith("among three") else MEMBERS
        toy = toy_on(CHEATED_CORPUS, folder, seed, FOUR_LAYERS if "layer" in name else ONE_LAYER, len(members))
        swarm = audited_swarm(toy, seed, members, **options)
        watch = Watch(swarm)
        if name == "leaves early":
            finish(swarm, watch.run(), leave(swarm), until=lambda: swarm.best.outer_step >= 2 * STAYS)
        elif name.startswith("honest"):
            finish(swarm, watch.run(), until=lambda: swarm.best.outer_step >= FAST_ROUNDS)
        elif name.startswith("lazy"):
            finish(swarm, watch.run(), until=lambda: "p0" in watch.lowered_at)
        else:
            finish(swarm, watch.run(), until=lambda: "p0" in swarm.failing())
        real = CHEATS[name]
        if real is None:
            island = swarm.life("p0").island
            assert isinstance(island, ForgingIsland)
            real = island.honest_share
        cheat = {"named_at": named_at(swarm, "p0"), "kept": credit_of(swarm, "p0"), "real": real}
        cheat |= {"lowered_at": watch.lowered_at.get("p0"), "own_doubt": watch.doubt["p0"]}
        return watch.summary(members[1:]) | cheat


def describe_cheat(run: Row) -> str:
    text = f"{run['kept']:.0%} for {run['real']:.0%}"
    if run["named_at"]:
        return f"{text}, named in {run['named_at']}"
    return f"{text}, lowered in {run['lowered_at']}" if run["lowered_at"] else text


def report_cheats(runs_by_name: dict[str, list[Row]]) -> None:
    for name, runs in runs_by_name.items():
        results = "; ".join(map(describe_cheat, runs))
        print(f"{name:28} {results}; the others at least {min(run['credit'] for run in runs):.0%}")


# --- cost


def run_cost(seed: int, has_auditor: bool) -> Row:
    with scratch() as folder:
        toy = Toy(folder, nodes=NODES, rounds=ROUNDS, seed=seed)
        manifest = audited(toy.manifest) if has_auditor else toy.manifest.replace().sign(OWNER)
        swarm = AuditedSwarm(manifest, seed=seed, toy=toy, log=False, checked_means=25)
        members = [f"p{number}" for number in range(NODES)]
        for name in members:
            swarm.add(name)
        swarm.add("auditor", trains=False)
        finish(swarm)
        hosts = [swarm.network.hosts[name] for name in members]
        return {
            "compute": swarm.prober.units * toy.model.context / swarm.commits[swarm.best.id].body.tokens,
            "bytes": [host.bytes_sent + host.bytes_received for host in hosts],
        }


def report_cost(rows: dict[tuple[Any, ...], Row], seeds: range) -> None:
    for seed in seeds:
        with_audits, without = rows["cost", seed, True], rows["cost", seed, False]
        traffic = fmean(with_audits["bytes"]) / fmean(without["bytes"]) - 1
        print(
            f"seed {seed}: the auditor probed {with_audits['compute']:.1%} of the members' rows, "
            f"and added {traffic:.1%} to a member's traffic"
        )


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
FAST = {"steps": {"p0": STEP_TIME / 8}, "probe_time": STEP_TIME / 100}
"""Its large looks would otherwise take four rounds each, and too few would be taken to show anything."""
CASES = {
    "unequal batches": Case(swarm={"steps": {"p0": STEP_TIME / 4, "p3": 3 * STEP_TIME}}),
    "a slow member": Case(hosts={"p0": SLOW}),
    "fragments": Case(lambda folder: {"fragments": 2}),
    "late averages": Case(swarm={"bandwidth": 2500.0}, hosts={"auditor": {"upload": 1e6, "download": 1e6}}),
    "restarts": Case(swarm={"keep_every": 5.0}, fault=restart_members),
    "stale work": Case(fault=cut_members_off),
    "a mixture": Case(mixture),
    "sorted data": Case(lambda folder: {"data": write_topics(folder)}),
    "AdamW": Case(lambda folder: {"optimizer": "adamw"}),
    "fast": Case(swarm=FAST),
    "fast, on sorted data": Case(lambda folder: {"data": write_topics(folder)}, swarm=FAST),
    "fast, with AdamW": Case(lambda folder: {"optimizer": "adamw"}, swarm=FAST),
    "fast, with LoRA": Case(fine_tuning("gpt2"), swarm=FAST),
    "one step": Case(lambda folder: {"optimizer": "adamw"}, swarm={"steps": {"p0": 40 * STEP_TIME}}),
    "dropout": Case(fine_tuning("gpt2")),
    "rehearsal": Case(rehearsal),
    "nf4": Case(fine_tuning("llama", base_dtype="nf4")),
    "16-bit arithmetic": Case(swarm={"precisions": {"p0": "bfloat16", "p1": "bfloat16"}}),
}


def run_honest(seed: int, name: str, rounds: int, is_framed: bool) -> Row:
    case = CASES[name]
    standard_of = Standard.of

    def framed(look: Look, usual_level: float, witnesses: Any) -> Standard:
        forged = Look(rows=32, steps=look.steps, z=5.0, predicted=5.0, alignment=100.0, is_aligned_if_honest=True)
        return standard_of(look, 1.0, [forged])

    framing = mock.patch.object(Standard, "of", framed) if is_framed else nullcontext()
    with scratch() as folder, mock.patch.object(allowance.Allowance, "chance", return_value=1.0), framing:
        toy = Toy(folder, nodes=4, rounds=rounds, seed=seed, **case.flags(folder))
        swarm = audited_swarm(toy, seed, hosts=case.hosts, **case.swarm)
        watch = Watch(swarm)
        finish(swarm, watch.run(), *([] if case.fault is None else [case.fault(swarm, random.Random(seed))]))
        return watch.summary(MEMBERS)


# --- the command

RUNS: dict[str, Callable[..., Row]] = {
    "corpora": run_corpus,
    "caught": run_caught,
    "cheats": run_cheat,
    "honest": run_honest,
    "cost": run_cost,
}


def measure(part: str, *arguments: Any) -> Row:
    return RUNS[part](*arguments)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", choices=RUNS)
    parser.add_argument("--seeds", type=int, default=1, help="the number of seeds")
    parser.add_argument("--first-seed", type=int, default=0, help="the first of those seeds")
    parser.add_argument("--case", action="append", choices=[*CORPORA, *CHEATS, *CASES], help="only these cases")
    parser.add_argument("--rounds", type=int, default=18, help="the rounds of each case of the part `honest`")
    parser.add_argument("--framed", action="store_true", help="let the others forge the best results in those cases")
    parser.add_argument("--jobs", type=int, default=2, help="the number of runs at a time")
    parser.add_argument("--json", type=rows_file, help="keep each run in this file, and skip those that it has")
    args = parser.parse_args()
    seeds = range(args.first_seed, args.first_seed + args.seeds)

    def chosen(names: Iterable[str]) -> list[str]:
        return [name for name in names if not args.case or name in args.case]

    cases: dict[str, list[tuple[Any, ...]]] = {
        "corpora": [(seed, name) for seed in seeds for name in chosen(CORPORA)],
        "caught": [(seeds[0], name) for name in chosen(CORPORA)],
        "cheats": [(seed, name) for seed in seeds for name in chosen(CHEATS)],
        "honest": [(seed, name, args.rounds, args.framed) for seed in seeds for name in chosen(CASES)],
        "cost": [(seed, has_auditor) for seed in seeds for has_auditor in (True, False)],
    }
    wanted = [(part, *case) for part in args.parts for case in cases[part]]
    stored = json.loads(args.json.read_text()) if args.json and args.json.exists() else []
    rows = {tuple(row["run"]): row for row in stored}
    with ProcessPoolExecutor(args.jobs, multiprocessing.get_context("spawn")) as pool:
        for run, future in [(run, pool.submit(measure, *run)) for run in wanted if run not in rows]:
            rows[run] = future.result() | {"run": run}
            print(f"done: {run}", flush=True)
            if args.json:
                args.json.write_text(json.dumps(list(rows.values())))
    for part in args.parts:
        runs_by_name: defaultdict[str, list[Row]] = defaultdict(list)
        for case in cases[part]:
            runs_by_name[case[1]].append(rows[part, *case])
        if part == "cost":
            report_cost(rows, seeds)
        elif part == "cheats":
            report_cheats(runs_by_name)
        elif part == "caught":
            for name, (found,) in runs_by_name.items():
                print(f"{name:28} noise named in round {found['noisy']}, and false statements in {found['liar']}")
        else:
            report_honest(runs_by_name)


if __name__ == "__main__":
    main()
