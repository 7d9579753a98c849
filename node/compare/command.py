"""``atoll compare``: run what is missing, show what is known."""

from __future__ import annotations

import contextlib
import json
import math
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console

from atoll.node.data.apart import check_apart
from atoll.node.monitor.console import several
from atoll.node.monitor.terminal import LastingConsole
from atoll.node.organiser.manifest_draft import read_template
from atoll.node.swarm.launch import text_of
from atoll.node.swarm.processes import Family, Interrupts
from atoll.node.training.host_limits import cores
from atoll.protocol.base.errors import ConfigError, StateLocked, UsageError
from atoll.protocol.base.file_lock import FileLock, LockHeld

from . import report as reports
from .analysis import Terms, survey
from .link import Link
from .plot import plot
from .results import Results, code_version, writing
from .runner import Runner
from .scenario import Scenario
from .study import (
    BASELINE,
    SWEEP_SEED,
    Job,
    Row,
    Study,
    aa_row,
    baseline_row,
    check_rows,
    read_study,
    with_measures,
)

INTERRUPTED = 130
DEFAULT_LINK = Link(20e6 / 8, 0.05)


@dataclass(frozen=True)
class CompareOptions:
    manifests: tuple[Path, ...] = ()
    study: Path | None = None
    seeds: int | None = None
    max_seeds: int | None = None
    tokens: int | None = None
    peers: int | None = None
    """Of all rows that do not say it themselves; None: as the study says, or 4."""
    out: Path = Path("runs/compare")
    real: bool = False
    """Whether real nodes run what rows do not say otherwise."""
    baseline: bool = False
    rates: tuple[float, ...] = (0.5, 1.0, 2.0)
    """Factors on the learning rates that the baseline's sweep tries."""
    margin: float | None = None
    aa: bool = True
    link: Link = DEFAULT_LINK
    step_time: float | None = None
    jobs: int | None = None
    minutes: float | None = None
    only: str | None = None
    any_code: bool = False
    run: bool = True
    as_json: bool = False


def run_compare(options: CompareOptions) -> int:
    """Returns the exit code: 0 when everything asked for is there, 130 when interrupted."""
    study = read(options)
    rows = chosen(study, options)
    for text in {text_of(row.manifest) for row in rows}:
        check_apart(text, options.out, "--out", folder=True)
    seeds = options.seeds or study.seeds or 3
    terms = Terms(options.tokens or study.tokens, seeds, options.max_seeds or study.max_seeds or 0)
    console = LastingConsole(stderr=options.as_json, markup=False, emoji=False)
    with writing(options.out):
        options.out.mkdir(parents=True, exist_ok=True)
    # Whoever only looks at what there is need not wait for the one who runs it.
    with _alone(options.out) if options.run else contextlib.nullcontext():
        results = Results(options.out)
        complete = not options.run or _run_all(rows, terms, results, options, console)
        lines, missing = survey(rows, terms, _finder(results, options))
        if not any(line.results for line in lines):
            console.print("nothing has finished yet; the same command goes on", highlight=False)
            if options.as_json:
                _print_json(reports.build(lines, options.link, options.step_time))
            return 0 if complete else INTERRUPTED
        report = reports.build(lines, options.link, options.step_time)
        with writing(options.out):
            reports.write(report, options.out)
            plot(report, options.out / "compare.png")
    if options.as_json:
        _print_json(report)
    else:
        console.print(reports.render(report, console.width))
        console.print(reports.notes(report), highlight=False)
        if console.width < reports.WIDE:
            console.print(f"A window of {reports.WIDE} columns shows more of them, as does this file:", highlight=False)
    console.print(f"table, figures and plot: {options.out}/compare.md, .json, .png", highlight=False, soft_wrap=True)
    if missing:
        console.print(f"{len(missing)} runs are missing; the same command goes on", highlight=False)
    return 0 if complete else INTERRUPTED


def _print_json(report: Mapping[str, Any]) -> None:
    print(json.dumps(report, allow_nan=False), flush=True)


def _run_all(rows: list[Row], terms: Terms, results: Results, options: CompareOptions, console: Console) -> bool:
    """Run until nothing is missing; False when interrupted."""
    find = _finder(results, options)
    deadline = time.monotonic() + 60 * options.minutes if options.minutes is not None else math.inf
    parallel = options.jobs or cores()
    how = f"{parallel} at a time" + (", those with real nodes alone" if any(row.scenario.real for row in rows) else "")
    with Interrupts() as interrupts, Family() as family:
        runner = Runner(results, options.out, parallel, console, interrupts, family, deadline)
        while jobs := survey(rows, terms, find)[1]:
            console.print(
                f"{several(len(jobs), 'run')}, {sum(job.tokens for job in jobs) / 1e6:.1f}M tokens, {how}"
                + ("; then those that rest on the sweeps" if any(job.seed == SWEEP_SEED for job in jobs) else ""),
                highlight=False,
            )
            if not runner.run(jobs):
                return not interrupts.count
    return True


def _finder(results: Results, options: CompareOptions) -> Any:
    by_subject = {record["subject"]: record for record in results.found.values()} if options.any_code else {}

    def find(job: Job) -> Mapping[str, Any] | None:
        found = results.get(job.key(code_version(job.row.scenario.real)))
        if found is None and by_subject:
            found = next((by_subject[subject] for subject in job.subjects() if subject in by_subject), None)
        return found

    return find


@contextlib.contextmanager
def _alone(folder: Path) -> Iterator[None]:
    """Two commands would run everything twice."""
    try:
        with writing(folder):
            lock = FileLock(folder / "lock")
    except LockHeld as held:
        raise StateLocked(
            f"another `atoll compare` works in {folder}; wait for it, or choose another --out{held.advice}"
        ) from None
    with contextlib.closing(lock):
        yield


def read(options: CompareOptions) -> Study:
    """The rows that the command line asks for. Raises :class:`UsageError`, or :class:`ConfigError`."""
    if not options.manifests and options.study is None:
        raise UsageError("give one or more manifests, or --study FILE with the rows to compare")
    scenario: dict[str, Any] = {"peers": options.peers} if options.peers is not None else {}
    if options.step_time is not None:
        scenario["step_time"] = options.step_time
    if options.real:
        scenario["real"] = True
    manifests = [(path, read_template(path)) for path in options.manifests]
    if options.study is not None:
        if len(manifests) > 1:
            raise UsageError("with --study give at most one manifest: the one that its rows change")
        base = manifests[0][1] if manifests else None
        study = read_study(options.study, base, scenario, margin=options.margin, peers=options.peers)
    else:
        names = [path.stem for path, _ in manifests]
        rows = [
            Row(
                name,
                manifest,
                Scenario.of(scenario, str(path)),
                names[0] if number else None,
                options.margin if number else None,
            )
            for number, (name, (path, manifest)) in enumerate(zip(names, manifests, strict=True))
        ]
        check_rows(rows)
        study = Study(tuple(rows))
    return study


def chosen(study: Study, options: CompareOptions) -> list[Row]:
    """The rows to run, with baseline and A/A row; those that have as much of something as another one know whose.
    Raises :class:`UsageError`, or :class:`ConfigError` for times that nobody can know, of these rows only."""
    first = study.rows[0].name
    again = aa_row(study.rows[0]).name
    against = {row.name: row.against for row in study.rows}
    added: dict[str, str | None] = {BASELINE: first} if options.baseline else {}
    if options.aa:
        added[again] = first
    for name in added.keys() & against.keys():
        option, without = ("--baseline", "leave it out") if name == BASELINE else ("--aa", "say --no-aa")
        raise ConfigError(f"{option} adds a row {name!r}, and there is one; {without}, or give that row another name")
    wanted = _matching({first: against[first], **added, **against}, options.only)
    baseline = options.baseline and BASELINE in wanted
    # The baseline has the tokens of the first row, and those may follow from its time.
    rows = list(with_measures(study.rows, options.link, {first, *wanted} if baseline else wanted))
    if options.aa and again in wanted:
        rows.insert(1, aa_row(rows[0]))
    if baseline:
        rows.insert(1, baseline_row(rows[0], options.rates, options.tokens or study.tokens))
    return [row for row in rows if row.name in wanted]


def _matching(against: Mapping[str, str | None], only: str | None) -> set[str]:
    """The names in which a regular expression is found, and all that they are compared with. against: by name."""
    import re

    if only is None:
        return set(against)
    try:
        wanted = {name for name in against if re.search(only, name)}
    except re.error as error:
        raise UsageError(f"--only: {only!r} is no regular expression: {error}") from None
    if not wanted:
        raise UsageError(f"--only {only!r} matches no row; there are {', '.join(against)}")
    # what they are compared with may be compared itself
    while more := {other for name in wanted if (other := against[name]) is not None} - wanted:
        wanted |= more
    return wanted
