"""Picks what the organiser needs from the output of a server's observer, and marks the problems as the observer's."""

import asyncio
import contextlib
import json
import sys
import time

from atoll.node.reporting.wording.lines import Wording
from atoll.protocol.base.errors import Lack
from atoll.protocol.base.printable import printable

RESULTS = ("evaluation", "metrics", "published", "phase")
"""The events that describe the run, and are shown as the server's own."""
MARKED = ("web", "diverged", "recovered", "lie", "audit", "warning")
"""The events that are shown as the observer's. The others describe only its own process, and stay in its event log."""


class ObserverLines:
    """Words the output of ``atoll observe --log json``."""

    def __init__(self) -> None:
        self._wording = Wording()

    def line(self, output: bytes) -> str | None:
        """Return the text for one line of output, or None if the organiser does not need it."""
        text = output.decode(errors="replace").strip()
        event = None
        with contextlib.suppress(ValueError, RecursionError):
            event = json.loads(text)
        if not isinstance(event, dict) or "event" not in event:  # An error, or the output of a library.
            return _marked(text.removeprefix("atoll: "))
        kind = event["event"]
        self._wording.note(event)
        is_blocked = kind == "rest" and event.get("step") == "asked" and event.get("state") in tuple(Lack)
        if kind in RESULTS:
            return self._wording.line(event)
        return _marked(self._wording.line(event)) if kind in MARKED or is_blocked else None


def _marked(text: str | None) -> str | None:
    return f"observer: {text}" if text else None


async def show_observer(output: asyncio.StreamReader) -> None:
    """Print an observer's lines until its output ends. They go to standard error, as standard output may hold JSON."""
    lines = ObserverLines()
    while not output.at_eof():
        try:
            data = await output.readline()
        except ValueError:  # The line is too long for the reader, which drops it. No result is that long.
            continue
        if text := lines.line(data):
            with contextlib.suppress(OSError, ValueError):
                print(f"{time.strftime('%H:%M:%S')} {printable(text)}", file=sys.stderr, flush=True)
