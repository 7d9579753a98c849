"""Races atoll against torchft's DiLoCo and hivemind.Optimizer: ``python -m bench.race``.

It needs root and the `bench` extra. Each case is one system in one condition. It is stored when it ends, so the same
command resumes an interrupted race. The exit code is 1 if a case failed or the machine did not keep the pace.
The package's docstring describes the method.
"""

import argparse
import itertools
import sys
from dataclasses import asdict, replace
from importlib.util import find_spec
from pathlib import Path

from tests.real.harness import TooLate

from atoll.protocol.base.errors import AtollError

from ..support.common import Failed, Row, end_on_sigterm, read_rows, write_rows
from ..support.network import Unavailable
from ..support.options import above_zero, at_least
from . import report
from .case import Case, measure
from .course import CONDITIONS, DOWN_SECONDS, KILL_EVERY, Course
from .settings import SYSTEMS, Settings, tuned


def parse(words: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.race", description=__doc__)
    add = parser.add_argument
    add("--folder", type=Path, default=Path("runs/race"), help="for the records, the logs and race.png")
    add("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    add("--conditions", nargs="+", choices=CONDITIONS, default=CONDITIONS)
    add("--tokens", type=at_least(50_000), default=600_000, help="the budget of each case")
    add("--step-seconds", type=above_zero, default=0.33, help="the time of an average node's step")
    add("--mbit", type=above_zero, default=3.0, help="the rate of an uplink")
    add("--kill-every", type=at_least(2 * DOWN_SECONDS, float), default=KILL_EVERY, metavar="SECONDS")
    add("--seed", type=at_least(0), nargs="+", default=[0], help="one race for each, and then their means")
    add("--loss", type=above_zero, help="the loss to reach; by default 1 %% above the worst final loss")
    add("--set", action="append", default=[], metavar="KEY=A,B", help="try each value of a setting, for tuning")
    add("--again", action="store_true", help="repeat the stored cases in which the machine did not keep the pace")
    add("--report", action="store_true", help="run nothing, and report what the folder holds")
    options = parser.parse_args(words)
    try:
        options.cases = cases_of(options)
    except (ValueError, AtollError) as error:
        parser.error(f"--set: {error}")
    return options


def courses_of(options: argparse.Namespace, condition: str) -> list[Course]:
    """Return the course of each seed."""
    return [
        Course(condition, options.tokens, options.step_seconds, options.mbit, seed, options.kill_every)
        for seed in dict.fromkeys(options.seed)
    ]


def cases_of(options: argparse.Namespace) -> list[Case]:
    """Return the cases that the options ask for. A wrong ``--set`` raises ValueError or AtollError."""
    choices = []
    for word in options.set:
        key, _, values = word.partition("=")
        choices.append([f"{key}={value}" for value in values.split(",")])
    cases = []
    for condition, system in itertools.product(options.conditions, options.systems):
        if (condition, system) == ("equal", "torchft-balanced"):
            continue  # Equal nodes have equal batches anyway.
        for changes in itertools.product(*choices):
            settings = None if system == "atoll" else changed(tuned(system, condition), changes)
            if settings is not None:
                settings.check(system)
            cases += [Case(course, system, settings, changes) for course in courses_of(options, condition)]
    # Seed by seed, so that an interrupted race has something to compare.
    return sorted(cases, key=lambda case: options.seed.index(case.course.seed))


def changed(settings: Settings, changes: tuple[str, ...]) -> Settings:
    known = asdict(settings)
    for change in changes:
        key, _, value = change.partition("=")
        if key not in known:
            raise ValueError(f"the alternatives have {', '.join(known)}; a manifest's keys need --systems atoll")
        settings = replace(settings, **{key: type(known[key])(value)})
    return settings


def run_case(case: Case, options: argparse.Namespace) -> None:
    """Measure a case unless it is stored. Raises as :func:`.case.measure` does."""
    path = options.folder / f"{case.name}.json"
    stored = read_rows(path)
    if stored and (report.has_kept_pace(stored[0]) or not options.again):
        return
    if case.system.startswith("torchft") and find_spec("torchft") is None:
        raise Failed("torchft is not installed; build it as bench/README.md describes")
    print(f"running {case.name}", *case.changes, flush=True)
    write_rows(path, [measure(case, options.folder / "logs" / case.name)])


def stored_records(folder: Path, course: Course) -> list[Row]:
    """Return the newest record of each system and variant on a course."""
    records = [record for path in folder.glob(f"{course.condition}-*.json") for record in read_rows(path)]
    newest = {}
    for record in sorted(records, key=lambda record: record["date"]):
        if record["course"] == asdict(course):
            newest[report.label(record)] = record
    return [newest[label] for label in sorted(newest)]


def main(words: list[str] | None = None) -> int:
    options = parse(words)
    has_failed = False
    if not options.report:
        end_on_sigterm()
        try:
            options.folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            print(f"error: cannot create {options.folder}: {error.strerror}; name another --folder", file=sys.stderr)
            return 1
        for case in options.cases:
            try:
                run_case(case, options)
            except (Unavailable, Failed, TooLate) as error:
                print(f"error: {case.name}: {error}", file=sys.stderr)
                has_failed = True
    shown = []
    for condition in options.conditions:
        races = [stored_records(options.folder, course) for course in courses_of(options, condition)]
        races = [records for records in races if records]
        for records in races:
            print("", *report.lines(records, options.loss), sep="\n")
            shown += records
        if len(races) > 1:
            print("", *report.summary(races, options.loss), sep="\n")
    if not shown:
        print(f"error: {options.folder} holds no case with these options", file=sys.stderr)
        return 1
    report.plot(shown, options.folder / "race.png", options.loss)
    print(f"\nwrote {options.folder / 'race.png'}")
    return int(has_failed or not all(map(report.has_kept_pace, shown)))
