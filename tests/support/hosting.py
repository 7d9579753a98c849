"""The small run, corpus and free ports of the tests of `atoll host`."""

import contextlib
import itertools
import json
import os
import socket

from ..real.harness import MODEL, silence

SMALL = [
    *("--preset", "demo", "--gpu", "cpu", "--nodes", "3", "--batch", "2", "--inner-steps", "60", "--overlap", "0"),
    *("--codec", "int8", "--tokens", "500M", "--set", "round.silence=2", "--set", "round.by=steps"),
    *(f"--set=model.{name}={value}" for name, value in MODEL.items()),
]
"""The options of `atoll host` for a run whose rounds take a second or two."""
PORTS = itertools.count(20000 + os.getpid() % 100 * 100)


def small_run(admit="open"):
    """Return :data:`SMALL` with the failure timeout for real processes on this machine, and without audits.

    With ``admit=None``, the run is private, as by default.
    """
    words = [f"round.silence={silence()}" if word.startswith("round.silence=") else word for word in SMALL]
    return [*words, "--no-audit", *([f"--admit={admit}"] if admit else [])]


def free_port():
    """Return a free port below the range from which the kernel serves requests for port 0."""
    while True:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", next(PORTS))) as server:
            return server.getsockname()[1]


def corpus(folder):
    folder.mkdir()
    rows = (json.dumps({"text": f"line {i}: {i * 7919 % 1009} and {i * 104729 % 8191}"}) for i in range(20_000))
    (folder / "rows.jsonl").write_text("\n".join(rows))
    return str(folder)
