"""The ``atoll compare`` command: makes the missing runs, then prints and writes the report."""

import contextlib
import json
import math
import re
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from rich.console import Console

from atoll.node.data.apart import check_apart
from atoll.node.models.config import InnerConfig
from atoll.node.reporting.command_warnings import with_warnings
from atoll.node.reporting.terminal import PipeSafeConsole
from atoll.organiser.drafts.unused_settings import unused_settings, warn
from atoll.organiser.swarm.launch import text_of
from atoll.organiser.swarm.processes import Family, Interrupts
from atoll.protocol.base.errors import ConfigError, StateLocked, UsageError
from atoll.protocol.base.file_lock import LockHeld, take_lock
from atoll.protocol.base.filesystem import set_aside
from atoll.protocol.base.host_limits import cores
from atoll.protocol.base.units import several

from . import report as reports
from .analysis import Find, Terms, survey
from .jobs import BASELINE, SWEEP_SEED, Job, aa_row, baseline_row
from .link import Link
from .plot import plot
from .results import Results, code_version, writing
from .rows import Row, Study
from .runner import Runner
from .scenario import Scenario
from .stored import StoredRuns
from .study import check_rows, read_study, with_measures
from .supported import read_manifest
from .token_cost import SHORTER, process_rows

INTERRUPTED = 130
MUON_KEYS = ("inner.lr", "inner.momentum")
DEFAULT_LINK = Link(20e6 / 8, 0.05)


@dataclass(frozen=True)
class CompareOptions:
    manifests: tuple[Path, ...] = ()
    study: Path | None = None
    seeds: int | None = None
    max_seeds: int | None = None
    tokens: int | None = None
    peers: int | None = None
    """The number of peers in rows that do not set their own. With None, it is the study's value, or else the
    manifest's ``round.nodes``, or else 4."""
    out: Path = Path("runs/compare")
    real: bool = False
    """Whether rows use real nodes unless they set ``scenario.real`` themselves."""
    baseline: bool = False
    rates: tuple[float, ...] = (0.5, 1.0, 2.0)
    """The learning-rate factors that the baseline's sweep tries."""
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
    token_cost: bool = False
    """Whether to add the baseline and the other rows of :mod:`.token_cost`."""


def run_compare(options: CompareOptions) -> int:
    """Run the command. Return the exit code: 130 if it was interrupted, otherwise 0."""
    study = read(options)
    rows = chosen(study, options)
    for text in {text_of(row.manifest) for row in rows}:
        check_apart(text, options.out, "--out", folder=True)
    seeds = options.seeds or study.seeds or 3
    terms = Terms(options.tokens or study.tokens, seeds, options.max_seeds or study.max_seeds or 0)
    _warn_unused(rows, terms, options)
    console = PipeSafeConsole(stderr=options.as_json, markup=False, emoji=False)
    with writing(options.out):
        options.out.mkdir(parents=True, exist_ok=True)
    # --no-run takes no lock, so it can show results while another command is running.
    with _alone(options.out) if options.run else contextlib.nullcontext():
        results = Results(options.out)
        if options.run:
            _free_report_names(results)
        _note_other_versions(rows, terms, results, options, console)
        complete = not options.run or _run_all(rows, terms, results, options, console)
        lines, missing = survey(rows, terms, _finder(results, options))
        if not any(line.results for line in lines):
            console.print("nothing has finished yet; repeat the command to continue", highlight=False)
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
            console.print(
                f"To see all columns, widen the terminal to {reports.WIDE} or open compare.md.", highlight=False
            )
    console.print(f"table, data and plot: {options.out}/compare.md, .json, .png", highlight=False, soft_wrap=True)
    if missing:
        console.print(f"{several(len(missing), 'run')} missing; repeat the command to continue", highlight=False)
    return 0 if complete else INTERRUPTED


def _free_report_names(results: Results) -> None:
    """Set aside files that are named like the reports, in a folder without results from which they could stem."""
    if results.found:
        return
    folder = results.path.parent
    with writing(folder):
        paths = [folder / name for name in ("compare.json", "compare.md", "compare.png")]
        warn([set_aside(path) for path in paths if path.exists()])


def _warn_unused(rows: list[Row], terms: Terms, options: CompareOptions) -> None:
    """Warn about options and study settings that have no effect. Manifest files are checked when they are read."""
    has_margin = any(row.margin is not None for row in rows)
    if options.margin is not None and not has_margin:
        warn(["--margin has no effect, because there is no second manifest or row to test against the reference"])
    if terms.max_seeds and not has_margin:
        warn(["--max-seeds (max_seeds in a study) has no effect without a margin; add --margin"])
    elif terms.max_seeds and all(terms.max_seeds <= (row.seeds or terms.seeds) for row in rows):
        warn(["--max-seeds (max_seeds in a study) has no effect unless it exceeds the number of seeds"])
    named = {row.name: row.manifest for row in rows}
    reported: set[str] = set()
    for row in rows:
        found = unused_settings(row.manifest) if options.study is not None else []
        if options.study is not None:
            optimizer = InnerConfig.from_table(row.manifest.inner).optimizer_spec
            ignored = set(MUON_KEYS) - {f"inner.{optimizer.rate}", f"inner.{optimizer.momentum}"}
            found += [f"the sweep of {key} has no effect without Muon" for key in row.sweep if key in ignored]
        if row.against in named and not row.scenario.real:
            own, other = row.manifest.model_dump(), named[row.against].model_dump()
            found += [
                f"{table}.{key} differs from the reference, but has no effect on simulated peers"
                for table, key in (("round", "silence"), ("round", "grace"), ("state", "checkpoint_every"))
                if own[table][key] != other[table][key] and (key != "grace" or own[table]["by"] == other[table]["by"])
            ]
        warn((message for message in found if message not in reported), f"row {row.name!r}")
        reported.update(found)


def _note_other_versions(
    rows: list[Row], terms: Terms, results: Results, options: CompareOptions, console: Console
) -> None:
    """Tell the user about stored runs that only ``--any-code`` would use."""
    if options.any_code or not results.found:
        return
    find_any = _finder(results, replace(options, any_code=True))
    count = sum(find_any(job) is not None for job in survey(rows, terms, _finder(results, options))[1])
    if count:
        otherwise = "they are run again" if options.run else "they are left out"
        console.print(
            f"{results.path} has {several(count, 'run')} of this comparison from another version of atoll or its "
            f"libraries. Pass --any-code to use such runs; without it {otherwise}.",
            highlight=False,
            soft_wrap=True,
        )


def _print_json(report: Mapping[str, Any]) -> None:
    print(json.dumps(with_warnings(dict(report)), allow_nan=False), flush=True)


def _run_all(rows: list[Row], terms: Terms, results: Results, options: CompareOptions, console: Console) -> bool:
    """Make runs until none is missing or the time limit is reached. Return False if interrupted."""
    find = _finder(results, options)
    deadline = time.monotonic() + 60 * options.minutes if options.minutes is not None else math.inf
    parallel = options.jobs or cores()
    how = f"{parallel} at a time" + (
        ", runs with real nodes one at a time" if any(row.scenario.real for row in rows) else ""
    )
    with Interrupts() as interrupts, Family() as family:
        runner = Runner(results, options.out, parallel, console, interrupts, family, deadline)
        while jobs := survey(rows, terms, find)[1]:
            for job in jobs:
                job.row.check_trainable()
            console.print(
                f"{several(len(jobs), 'run')}, {sum(job.tokens for job in jobs) / 1e6:.1f}M tokens, {how}"
                + ("; more follow when the sweeps are done" if any(job.seed == SWEEP_SEED for job in jobs) else ""),
                highlight=False,
            )
            if not runner.run(jobs):
                return not interrupts.count
    return True


def _finder(results: Results, options: CompareOptions) -> Find:
    stored = StoredRuns(results.found.values() if options.any_code else (), options.link)

    def find(job: Job) -> Mapping[str, Any] | None:
        return results.get(job.key(code_version())) or stored.find(job)

    return find


@contextlib.contextmanager
def _alone(folder: Path) -> Iterator[None]:
    """Lock the output folder, because two commands in it would run everything twice."""
    try:
        with writing(folder):
            lock = take_lock(folder / "lock")
    except LockHeld as held:
        raise StateLocked(
            f"another `atoll compare` is using {folder}; wait for it, or choose another --out{held.advice}"
        ) from None
    try:
        yield
    finally:
        lock.release()


def read(options: CompareOptions) -> Study:
    """Read the rows that the command line asks for.

    Raises:
        UsageError: The arguments name no rows or contradict each other.
        ConfigError: A manifest or the study file is invalid.
    """
    if not options.manifests and options.study is None:
        raise UsageError("give one or more manifests, or --study FILE with the rows to compare")
    scenario: dict[str, Any] = {"peers": options.peers} if options.peers is not None else {}
    if options.step_time is not None:
        scenario["step_time"] = options.step_time
    if options.real:
        scenario["real"] = True
    manifests = [(path, read_manifest(path)) for path in options.manifests]
    if options.study is not None:
        if len(manifests) > 1:
            raise UsageError("with --study give at most one manifest, which becomes the base of the study's rows")
        base = manifests[0][1] if manifests else None
        study = read_study(options.study, base, scenario, margin=options.margin, peers=options.peers)
    else:
        names = [path.stem for path, _ in manifests]
        rows = [
            Row(
                name,
                manifest,
                Scenario.for_run(manifest, scenario, str(path)),
                names[0] if number else None,
                options.margin if number else None,
            )
            for number, (name, (path, manifest)) in enumerate(zip(names, manifests, strict=True))
        ]
        check_rows(rows)
        study = Study(tuple(rows))
    return study


def chosen(study: Study, options: CompareOptions) -> list[Row]:
    """Return the rows to run: those that ``--only`` selects, including the baseline and the A/A row.

    Each row that takes its budget from a reference is linked to it.

    Raises:
        UsageError: ``--only`` is invalid, or the baseline's budget cannot be determined.
        ConfigError: An added row's name is taken.
    """
    first = study.rows[0].name
    again = aa_row(study.rows[0]).name
    against = {row.name: row.against for row in study.rows}
    adding = {BASELINE: "--baseline"} if options.baseline else {}
    if options.token_cost:
        adding = dict.fromkeys((BASELINE, *SHORTER), "--token-cost")
    baselines = set(adding)
    if options.aa:
        adding[again] = "--aa"
    for name in adding.keys() & against.keys():
        without = "pass --no-aa" if name == again else "leave it out"
        raise ConfigError(f"{adding[name]} adds a row {name!r}, but that name is taken; {without}, or rename your row")
    wanted = _matching({first: against[first], **dict.fromkeys(adding, first), **against}, options.only)
    rows = with_measures(study.rows)
    if options.aa and again in wanted:
        rows.insert(1, aa_row(rows[0]))
    if baselines & wanted:
        tokens = options.tokens or study.tokens
        row = baseline_row(rows[0], options.rates, tokens)
        rows[1:1] = process_rows(row, tokens) if options.token_cost else [row]
    return [row for row in rows if row.name in wanted]


def _matching(against: Mapping[str, str | None], only: str | None) -> set[str]:
    """Return the row names that match the regular expression ``only``, and the names of their references.

    ``against`` maps each row's name to the name of its reference.
    """
    if only is None:
        return set(against)
    try:
        wanted = {name for name in against if re.search(only, name)}
    except re.error as error:
        raise UsageError(f"--only: {only!r} is not a valid regular expression: {error}") from None
    if not wanted:
        raise UsageError(f"--only {only!r} matches no row; the rows are {', '.join(against)}")
    # A reference may have a reference of its own.
    while more := {other for name in wanted if (other := against[name]) is not None} - wanted:
        wanted |= more
    return wanted
