"""Runs atoll's commands, and reads the CPU time of processes."""

import contextlib
import resource
import sys
import time
from importlib import import_module
from typing import Any, NamedTuple

from ..support.common import descendants

# These helpers are shared with the tests, which are not type-checked.
harness: Any = import_module("tests.real.harness")
driver: Any = import_module("tests.releases.driver")

PATIENCE = 3600.0
"""The seconds for any one thing."""


class Ended(NamedTuple):
    """A command that has succeeded."""

    cpu_seconds: float
    output: str
    errors: str


def say(message: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {message}", file=sys.stderr, flush=True)


def run_atoll(here: Any, *arguments: object) -> Ended:
    """Run a command to its end. Its CPU time includes that of its children."""
    before = _cpu_of_ended_children()
    process = harness.Process(here, "command", map(str, arguments))
    if process.ended(PATIENCE):
        raise SystemExit(f"atoll {arguments[0]} has failed:\n{process.out.read_text()}{process.err.read_text()}")
    return Ended(_cpu_of_ended_children() - before, process.out.read_text(), process.err.read_text())


def _cpu_of_ended_children() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def cpu_of_tree(pid: int) -> float:
    """Return the CPU seconds of a process and of those below it. The ticks in ``/proc`` are too coarse for a poll."""
    seconds = 0.0
    for member in descendants(pid):
        with contextlib.suppress(OSError):
            seconds += time.clock_gettime(~member << 3 | 2)  # This is Linux's clock_getcpuclockid(member).
    return seconds
