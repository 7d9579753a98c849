"""Runs the seeds of ``python -m tests.churn`` in one or more processes, and records their results."""

import argparse
import gc
import json
import multiprocessing
import shlex
import signal
import sys
from collections.abc import Generator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from concurrent.futures.process import BrokenProcessPool
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import Any

from blake3 import blake3

from atoll import node, protocol
from atoll.early import INTERRUPTED
from atoll.protocol.base.child_process import die_with_parent
from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.codecs import kernels

from .options import parse
from .result import Result, describe, describe_time
from .trial import simulate


def code() -> str:
    """Return a short hash of the code that decides a result: the protocol, the planner and the simulation."""
    here, planner = Path(__file__).parent, Path(node.__file__).parent
    roots = Path(protocol.__file__).parent, planner / "planning", planner / "organiser", here, here.parent / "simulated"
    files = [(root, path) for root in roots for path in root.rglob("*.py") if not path.name.startswith("test_")]
    found = [(root.name, path.relative_to(root), path) for root, path in files]
    hasher = blake3()
    for root, name, path in sorted(found):
        data = path.read_bytes()
        hasher.update(f"{root}/{name.as_posix()} {len(data)}\n".encode() + data)
    return hasher.hexdigest()[:12]


def results(args: argparse.Namespace, seeds: Sequence[int]) -> Generator[Result]:
    """Yield the results as they come. Some are missing if a worker is killed.

    The kernels are always compiled. They round clipping differently from numpy, and a replay must give the same run.
    """
    if args.jobs == 1 or len(seeds) < 2:
        kernels.warm_up()
        yield from (simulate(args, seed) for seed in seeds)
        return
    # Workers are not forked, because numerical libraries may have threads here.
    context = multiprocessing.get_context("spawn")
    others = set(multiprocessing.active_children())
    pool = ProcessPoolExecutor(min(args.jobs, len(seeds)), context, begin_worker)
    try:
        for future in as_completed([pool.submit(simulate, args, seed) for seed in seeds]):
            yield future.result()
    except BrokenProcessPool:
        pass  # main says which seeds are missing
    finally:
        for worker in set(multiprocessing.active_children()) - others:
            worker.kill()  # the pool would wait for the seeds that it has handed out, minutes each with 64 peers
        pool.shutdown(cancel_futures=True)


def read_rows(path: Path) -> list[dict[str, Any]]:
    """Return the results in a file, without a truncated last one. Raises ValueError if it holds anything else."""
    *lines, last = path.read_text().split("\n")
    rows = [json.loads(line) for line in lines]
    try:
        rows.append(json.loads(last))
    except ValueError:
        if not last.startswith('{"seed": '[: len(last)]):
            raise
    if not all(isinstance(row, dict) and isinstance(row.get("replay"), str) for row in rows):
        raise ValueError("a line is of no seed")
    return rows


def take_up(path: Path, wanted: set[str] | None, version: str) -> list[dict[str, Any]]:
    """Prepare a file for appending, and return its results of the ``wanted`` commands with this version of the code.

    ``wanted`` is None if the file is for a single seed. Raises ValueError instead of overwriting other content.
    """
    try:
        lines = read_rows(path) if path.is_file() else []
    except ValueError as error:
        raise ValueError(f"{path} holds something else than results ({error}); name another file") from None
    if wanted is None or not lines:
        if len(lines) > 1:
            raise ValueError(f"{path} holds several runs, and --seed writes one alone; add to them with --seeds")
        path.write_text("")
        return []
    kept = [row for row in lines if row["replay"] not in wanted or row.get("code") == version]
    rows = [row for row in kept if row["replay"] in wanted]
    print(f"{len(rows)} of {len(wanted)} seeds are in {path} already", flush=True)
    if len(kept) < len(lines):
        print(f"{len(lines) - len(kept)} rows there are of other code, and replaced", flush=True)
    replace_file(path, "".join(json.dumps(row) + "\n" for row in kept).encode())
    return rows


def tell(result: Result, path: Path | None, *, has_peers: bool = False) -> None:
    """Append a result to the file, and print it. Raises ResourceError if the file cannot be written."""
    try:
        if path is not None:
            with path.open("a") as file:
                file.write(json.dumps(plain(asdict(result)), allow_nan=False) + "\n")
    except OSError as error:
        raise ResourceError(f"cannot write to {path}: {error.strerror}; make room, or name another file") from None
    finally:
        print(describe(result), flush=True)
        for name, shares in result.progress.peer_time.items() if has_peers else ():
            reached = f"{result.progress.peers[name]:.0%} of its ideal; " if name in result.progress.peers else ""
            print(f"  {name}: {reached}{describe_time(shares) or 'stood by'}")
        for violation in result.violations[:10]:
            print(f"  VIOLATED: {violation}")
        for remark in result.remarks[:10]:
            print(f"  slow: {remark}")
        if result.violations or result.remarks:
            print(f"  replay: {result.replay}", flush=True)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the seeds; returns the exit code."""
    args = parse(arguments)
    given = list(sys.argv[1:] if arguments is None else arguments)
    seeds, version = args.seeds or [args.seed], code()
    rows: list[dict[str, Any]] = []
    if args.json is not None:
        try:
            rows = take_up(args.json, {replay(given, seed) for seed in seeds} if args.seeds else None, version)
        except (ValueError, OSError, ResourceError) as error:
            print(error, file=sys.stderr)
            return 2
    done = {row["seed"] for row in rows}
    try:
        with closing(results(args, [seed for seed in seeds if seed not in done])) as coming:
            for result in coming:
                result.replay, result.code = replay(given, result.seed), version
                rows.append(asdict(result))
                tell(result, args.json, has_peers=args.ledger)
    except KeyboardInterrupt:
        again = "; the same command goes on with the others" if args.json is not None and args.seeds else ""
        print(f"interrupted after {len(rows)} of {len(seeds)} seeds{again}")
        return INTERRUPTED
    except ResourceError as error:
        print(error, file=sys.stderr)
        return 2
    bad = sorted(row["seed"] for row in rows if not is_as_expected(row, args.expect))
    if len(rows) > 1:
        reached = [row["progress"]["whole"] for row in rows if row["progress"]["whole"] is not None]
        cpu = sum(row["cpu_seconds"] for row in rows) / len(rows)
        mean = f"{sum(reached) / len(reached):.0%} of the ideal on average, " if reached else ""
        print(
            f"{len(rows)} seeds, {mean}{len(rows) - len(reached)} unchecked, {cpu:.2f} s of CPU each, {len(bad)} with "
            f"unexpected results {bad}"
        )
    missing = sorted({*seeds} - {row["seed"] for row in rows})
    if missing:
        print(f"a process was killed, maybe for its memory; missing: --seeds {','.join(map(str, missing))}")
    return 1 if bad or missing else 0


def is_as_expected(row: dict[str, Any], expectations: list[tuple[int, str]]) -> bool:
    """Return whether a seed has exactly the violations that ``--expect`` lists for it, and print how it differs."""
    seed, violations = row["seed"], row["violations"]
    texts = [text for number, text in expectations if number == seed]
    absent = [text for text in texts if not any(text in violation for violation in violations)]
    is_known = all(any(text in violation for text in texts) for violation in violations)
    if absent:
        print(f"seed {seed} no longer has the violations {absent}; remove its --expect")
    elif texts and is_known:
        print(f"seed {seed} has only its expected violations")
    return is_known and not absent


def plain(row: dict[str, Any]) -> dict[str, Any]:
    """Return a result with null for each infinite setting, which JSON cannot hold."""
    limits = {key: None if value == float("inf") else value for key, value in row["settings"].items()}
    return {**row, "settings": limits}


def replay(given: list[str], seed: int) -> str:
    """Return the shell command that replays one seed. It also identifies the seed's line in a ``--json`` file."""
    own, kept, skip = ("--seed", "--seeds", "--json", "--jobs", "--expect"), [], False
    for word in given:
        if skip or word in own:
            skip = not skip
        elif not word.startswith(tuple(f"{name}=" for name in own)):
            kept.append(word)
    return shlex.join(["python", "-m", "tests.churn", *kept, "--seed", str(seed)])


def begin_worker() -> None:
    """Set up a worker, which ends with its parent."""
    die_with_parent()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    kernels.warm_up()
    collect_rarely()


def collect_rarely() -> None:
    """Collect garbage rarely. A seed makes few cycles and many lasting objects, and scanning those costs 5 %."""
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)
