"""A hosted run ages for an hour, while its RAM and its folders are measured.

``atoll host`` serves a tiny model with allotments, its page and its observer. Two nodes stay, and visitors with new
identities come and go. The owner changes the run, and restarts the server. An hour must hold 3,000 commits, 100
identities, 10 changes and 3 restarts, and other durations hold their share of these. The result has the slope of each
process's RAM and of each folder. Ctrl-C ends the run with the figures so far.
"""

import argparse
import contextlib
import json
import math
import signal
import sys
import tempfile
import threading
import time
from pathlib import Path

from bench.support.options import above_zero

from ...real.harness import TooLate, place
from .actors import HostedRun, Owner, Visitors
from .growth import Growth
from .journal import Journal

AN_HOUR = {"commits": 3000, "identities": 100, "changes": 10, "restarts": 3}
LOOK_EVERY = 0.25
POLL_EVERY = 3.0
"""The seconds between two polls of the page, as in a browser."""
SAMPLE_EVERY = 10.0
REPORT_EVERY = 30.0
WARM_UP = 0.1
"""The share of the commits that the slopes leave out."""


def options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=above_zero, default=60.0, help="counted from the first commit")
    parser.add_argument("--step-time", type=above_zero, default=0.1, help="seconds to which an inner step is slowed")
    parser.add_argument("--set", action="append", default=[], metavar="TABLE.KEY=VALUE", help="as in `atoll host`")
    parser.add_argument("--folder", type=Path, help="keep the state folders and outputs in this new folder")


class Soak:
    """Drives the run, and collects its figures."""

    def __init__(self, hosted: HostedRun, args: argparse.Namespace) -> None:
        self._hosted = hosted
        self._file = args.json
        self._seconds = 60 * args.minutes
        self._needed = {name: math.ceil(count * args.minutes / 60) for name, count in AN_HOUR.items()}
        self._journal = Journal(hosted)
        self._growth = Growth(hosted)
        self._owner = Owner(hosted, self._seconds, self._needed["changes"], self._needed["restarts"])
        self._visitors = Visitors(hosted, self._journal, self._seconds, self._needed["identities"])
        self._began = time.monotonic()
        self._elapsed = 0.0
        self._due = {}
        self.failures = []

    def go(self, interrupted: threading.Event) -> None:
        self._hosted.start(interrupted.is_set)
        self._began = time.monotonic()
        while self._elapsed < self._seconds and not interrupted.wait(LOOK_EVERY):
            self._elapsed = time.monotonic() - self._began
            self._journal.read()
            self._owner.act(self._elapsed)
            self._visitors.act(self._elapsed)
            self._hosted.check_alive()
            if self._is_due("poll", POLL_EVERY) and self._hosted.is_serving:
                self._hosted.poll_page()
            if self._is_due("sample", SAMPLE_EVERY):
                self._growth.sample(self._elapsed, self._journal.commits)
            if self._is_due("report", REPORT_EVERY):
                self._report()

    def _is_due(self, duty: str, every: float) -> bool:
        if self._elapsed < self._due.get(duty, 0):
            return False
        self._due[duty] = self._elapsed + every
        return True

    def _counts(self) -> dict[str, int]:
        return {
            "commits": self._journal.commits,
            "identities": len(self._journal.identities),
            "changes": len(self._journal.phases - {0}),
            "restarts": self._owner.restarts,
        }

    def _report(self) -> None:
        counts = ", ".join(f"{count} of {self._needed[name]} {name}" for name, count in self._counts().items())
        print(f"{self._elapsed / 60:5.1f} min: {counts}", file=sys.stderr, flush=True)
        if self._file is not None:
            self._file.write_text(json.dumps(self.result(), indent=1) + "\n")

    def result(self) -> dict:
        counts = self._counts()
        missed = [name for name, count in counts.items() if count < self._needed[name]]
        violations = [f"{counts[name]} {name} of {self._needed[name]}" for name in missed]
        violations += self.failures + self._hosted.violations() + self._journal.violations()
        return {
            "minutes": round(self._elapsed / 60, 2),
            "counts": counts,
            "needed": self._needed,
            "commits_per_second": round(counts["commits"] / max(self._elapsed, 1), 2),
            **self._journal.summary(),
            "page": self._hosted.page,
            "mishaps": self._hosted.mishaps,
            **self._growth.slopes(after=WARM_UP * counts["commits"]),
            "violations": violations,
        }

    def save_samples(self, file: Path) -> None:
        file.write_text(json.dumps(self._growth.samples) + "\n")


def run(args: argparse.Namespace) -> dict:
    interrupted = threading.Event()
    with contextlib.ExitStack() as stack:
        for number in (signal.SIGINT, signal.SIGTERM):
            earlier = signal.signal(number, lambda *_: interrupted.set())
            stack.callback(signal.signal, number, earlier)
        folder = (args.folder or Path(stack.enter_context(tempfile.TemporaryDirectory()))).resolve()
        if folder.exists() and any(folder.iterdir()):
            sys.exit(f"{folder} is not empty; give --folder a new one")
        here = stack.enter_context(place(folder))
        soak = Soak(HostedRun(here, args.step_time, args.set), args)
        try:
            soak.go(interrupted)
        except TooLate as error:
            soak.failures.append(str(error))
        soak.save_samples(folder / "samples.json")
        return soak.result()
