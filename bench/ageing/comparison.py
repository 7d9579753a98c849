"""Measures two servers in turns, so that a change in the machine's speed affects both."""

import argparse
import re
import statistics
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from .processes import run_atoll, say
from .server import Figures, Server

POLL_EVERY = 3.0
"""The seconds between two polls of the page, as in a browser."""


def compare(here: Any, servers: Sequence[Server], options: argparse.Namespace) -> list[Figures]:
    """Return the figures of the server with the shorter history, and those of the other."""
    columns: list[Figures] = [{} for _ in servers]

    def add(figures_of_each: Sequence[Figures], prefix: str = "") -> None:
        for column, figures in zip(columns, figures_of_each, strict=False):
            column.update({prefix + name: value for name, value in figures.items()})

    say("the first starts")
    add([server.start() for server in servers], "first start: ")
    add([servers[0].settle()], "first start: ")
    # Meanwhile, the other server tidies its history.
    verified = [_verify(here, servers[0].state)]
    add([{}, servers[1].settle()], "first start: ")

    add(_medians(servers, Server.restart, options.repeats))
    add(_polls(servers, options.polls))
    for use in (Server.status, Server.export, Server.join):
        add(_medians(servers, use, options.repeats))
    add([server.ram() for server in servers])
    for server in servers:
        server.stop()
    if options.verify_all:
        verified.append(_verify(here, servers[1].state))
    add(verified)
    return columns


def _medians(servers: Sequence[Server], measure: Callable[[Server], Figures], repeats: int) -> list[Figures]:
    say(measure.__name__)
    turns = [[measure(server) for server in servers] for _ in range(repeats)]
    medians = []
    for results in zip(*turns, strict=True):
        medians.append({name: statistics.median(figures[name] for figures in results) for name in results[0]})
    return medians


def _polls(servers: Sequence[Server], polls: int) -> list[Figures]:
    """Poll the pages. The cost of a poll includes all that a server does until the next."""
    say("the page")
    for server in servers:
        server.poll()  # The first request for a curve may fill a cache.
    before = [server.cpu() for server in servers]
    began = time.monotonic()
    for number in range(1, polls + 1):
        for server in servers:
            server.poll()
        time.sleep(max(began + number * POLL_EVERY - time.monotonic(), 0))
    used = [server.cpu() - earlier for server, earlier in zip(servers, before, strict=True)]
    return [{"CPU ms of a poll of the page": 1000 * seconds / polls} for seconds in used]


def _verify(here: Any, state: Path) -> Figures:
    say("verify")
    began = time.monotonic()
    ended = run_atoll(here, "verify", state, "--complete")
    return {
        "CPU s of atoll verify": ended.cpu_seconds,
        "s of atoll verify": time.monotonic() - began,
        "lines of progress": len(re.findall(r"\d of \d", ended.errors)),
    }
