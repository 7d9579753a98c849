"""The results of one side of a comparison, from a run of its seeds or from a file."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from atoll.protocol.base.disk import replace_file

from ..churn.command import read_rows, replay
from .sets import SeedSet
from .trees import CannotCompare, Tree

BASELINES = Path(__file__).parent / "baselines"


class Outcome(msgspec.Struct):
    """What a seed did. It has no scores if it has crashed, or if too few peers came for a quorum."""

    conditions: str
    merged: float | None
    """The percentage of all present compute that was merged."""
    time: float | None
    """The time to finish the budget, as a multiple of the shortest that is possible."""
    violations: list[str]
    replay: str
    budget: float | None = None
    """The budget, as the shortest time in seconds that is possible for it."""


class Side(msgspec.Struct):
    """The outcomes of a commit, by set and seed."""

    commit: str | None
    simulator: str
    """The digest of the simulator that has run them."""
    sets: dict[str, dict[int, Outcome]]


def file_of(name: str) -> Path | None:
    """Return the file of results that a name stands for, or None if it must be a git revision."""
    return next((path for path in (BASELINES / f"{name}.json", Path(name)) if os.path.isfile(path)), None)


def load(path: Path, sets: Sequence[SeedSet]) -> Side:
    """Return the saved outcomes of the seeds in ``sets``."""
    saved = _read(path)
    for wanted in sets:
        if missing := [seed for seed in wanted.seeds if seed not in saved.sets.get(wanted.name, {})]:
            raise CannotCompare(
                f"{path} lacks {len(missing)} seeds of the set {wanted.name}, such as {missing[0]}; "
                f"name its commit {saved.commit or ''} instead, which runs them"
            )
    chosen = {wanted.name: {seed: saved.sets[wanted.name][seed] for seed in wanted.seeds} for wanted in sets}
    return Side(saved.commit, saved.simulator, chosen)


def _read(path: Path) -> Side:
    try:
        return msgspec.json.decode(path.read_text(encoding="utf-8-sig"), type=Side)
    except (OSError, ValueError) as error:
        raise CannotCompare(f"{path} is not a file that --save has written ({error}); name another") from None


def check_replaceable(path: Path, sets: Sequence[SeedSet]) -> None:
    """Raise :class:`CannotCompare` if saving the seeds in ``sets`` would lose something that the file holds."""
    seeds = {wanted.name: set(wanted.seeds) for wanted in sets}
    if path.is_file() and any(held.keys() - seeds.get(name, set()) for name, held in _read(path).sets.items()):
        raise CannotCompare(f"{path} holds seeds that this comparison leaves out; delete it, or name another file")


def save(side: Side, path: Path) -> None:
    replace_file(path, msgspec.json.format(msgspec.json.encode(side), indent=1) + b"\n")


def run(name: str, tree: Tree, sets: Sequence[SeedSet], cache: Path, jobs: int) -> Side:
    """Run the seeds that ``cache`` does not yet hold for this tree, and return the outcomes of all."""
    side, kept = Side(tree.commit, tree.simulator, {}), cache / tree.digest
    kept.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="atoll-paired-") as folder:
        tree.write(Path(folder))
        for wanted in sets:
            file = kept.resolve() / f"{wanted.name}.jsonl"
            outcomes = _outcomes_in(file, wanted)
            if len(outcomes) < len(wanted.seeds):
                said = _run_churn(f"{name}, {wanted.name}", Path(folder), wanted, file, jobs, len(outcomes))
                outcomes = _outcomes_in(file, wanted)
                if len(outcomes) < len(wanted.seeds):
                    raise CannotCompare(
                        f"the simulator cannot run the set {wanted.name} with {name}: {said}\n"
                        "If it no longer fits that commit, name a recorded release, or a file that --save has written "
                        "in a checkout of the commit. Commits before 0.5.0 cannot be compared."
                    )
            side.sets[wanted.name] = outcomes
    return side


def _run_churn(title: str, folder: Path, wanted: SeedSet, file: Path, jobs: int, done: int) -> str:
    """Run ``tests.churn`` of the tree in ``folder``, report its progress, and return the last line that it printed."""
    command = [sys.executable, "-m", "tests.churn", *wanted.options, "--seeds", ",".join(map(str, wanted.seeds))]
    command += ["--json", str(file), "--jobs", str(jobs)]
    # Each job has a core of its own.
    environment = os.environ | {"PYTHONPATH": str(folder / "src"), "OMP_NUM_THREADS": "1"}
    began, last = time.monotonic(), ""
    print(f"{title}: running {len(wanted.seeds) - done} of {len(wanted.seeds)} seeds", file=sys.stderr, flush=True)
    with subprocess.Popen(
        command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            for line in process.stdout:
                last = line.strip() or last
                if line.startswith("seed "):
                    done += 1
                    progress = f"{done} of {len(wanted.seeds)} seeds after {time.monotonic() - began:.0f} s"
                    print(f"{title}: {progress}", file=sys.stderr, flush=True)
        except BaseException:
            process.terminate()
            raise
    return last


def _outcomes_in(file: Path, wanted: SeedSet) -> dict[int, Outcome]:
    try:
        rows = {row["replay"]: row for row in read_rows(file)} if file.exists() else {}
    except ValueError as error:
        raise CannotCompare(f"{file} is damaged ({error}); delete it, and its seeds run again") from None
    commands = {seed: replay(list(wanted.options), seed) for seed in wanted.seeds}
    return {seed: _outcome_of(rows[command]) for seed, command in commands.items() if command in rows}


def _outcome_of(row: dict[str, Any]) -> Outcome:
    outcome = Outcome(row["conditions"], None, None, row["violations"], row["replay"])
    if (scores := row["scores"]) is not None:
        outcome.merged = round(100 * scores["present"].get("merged", 0.0), 3)
        outcome.time = round(scores["seconds"] / (scores["fewest_seconds"] * scores["trained"]), 5)
        outcome.budget = round(scores["fewest_seconds"], 1)
    return outcome
