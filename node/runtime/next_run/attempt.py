"""Runs ``atoll node`` for one run as a child process, whose end frees the GPU and the memory for certain."""

import asyncio
import contextlib
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from atoll.node.reporting.console import ConsoleEcho, LogStyle
from atoll.node.reporting.events import last_event
from atoll.protocol.base.child_process import command, exit_text
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.event_log import EVENT_FILE
from atoll.protocol.base.processes import LAST_LINES_WITHIN, Program, stop
from atoll.protocol.base.shutdown import ending

LEAVE_WITHIN = 80.0
"""Seconds for the node to leave after a signal. systemd waits for 90."""
_ERROR = b"atoll: error: "
_TAKING_PART = ("trainer", "progress", "rest", "queued")
"""The events which show that a node has got past whatever stopped it before."""


@dataclass(frozen=True)
class Outcome:
    """How a node has ended."""

    code: int
    """Its exit code, or the negative number of the signal that has killed it."""
    reason: str
    is_run_over: bool = False
    last_phase: int = 0


@dataclass
class Attempt:
    """One start of the node.

    Args:
        words: The arguments of ``atoll node``, without ``--log``.
        environment: Its environment.
        folder: Its state folder.
        log: The volunteer's ``--log``.
        is_verbose: The volunteer's ``--verbose``.
        is_silent: Whether to print nothing until the node takes part, because it will probably fail as before.
    """

    words: Sequence[str]
    environment: Mapping[str, str]
    folder: Path
    log: LogStyle
    is_verbose: bool = False
    is_silent: bool = False
    _error: str = ""

    async def run(self) -> Outcome:
        """Return when the node has ended. If this is cancelled, the node leaves its run first."""
        earlier = last_event(self.folder / EVENT_FILE, ["exit"])
        process = await self._start()
        readers = [asyncio.create_task(self._pass_errors(process.stderr))]
        if process.stdout is not None:
            readers.append(asyncio.create_task(self._pass_events(process.stdout)))
        try:
            code = await process.wait()
        finally:
            await stop(process, LEAVE_WITHIN, ending().signal or signal.SIGTERM)
            await asyncio.wait(readers, timeout=LAST_LINES_WITHIN)
            for reader in readers:
                reader.cancel()
        report = last_event(self.folder / EVENT_FILE, ["exit"])
        # SIGTERM also gives exit code 0, so only a new report shows that the run is over.
        is_run_over = code == 0 and report != earlier and bool(report.get("finished"))
        reason = self._error or f"the node {exit_text(code, '')}"
        return Outcome(code, reason, is_run_over, int(report.get("last_phase") or 0))

    async def _start(self) -> asyncio.subprocess.Process:
        log = LogStyle.json if self.is_silent else self.log
        words = command("atoll", "node", f"--log={log}", *self.words)
        output = subprocess.PIPE if self.is_silent else None
        try:
            return await Program(words, stdout=output, stderr=subprocess.PIPE, env=self.environment).start()
        except OSError as error:
            raise ResourceError(f"`atoll node` could not be started: {error.strerror or error}") from None

    async def _pass_errors(self, stream: asyncio.StreamReader | None) -> None:
        """Copy the node's standard error, except for its last error, which the follower words itself."""
        async for line in _lines(stream):
            if line.startswith(_ERROR):
                self._error = line.removeprefix(_ERROR).decode("utf-8", "replace").strip()
            elif not self.is_silent:
                with contextlib.suppress(OSError, ValueError):
                    print(line.decode("utf-8", "replace"), end="", file=sys.stderr, flush=True)

    async def _pass_events(self, stream: asyncio.StreamReader) -> None:
        """Hold the node's events back until it takes part, and then print them as it would have."""
        held: list[dict[str, Any]] = []
        with contextlib.closing(ConsoleEcho(self.log, is_verbose=self.is_verbose)) as echo:
            async for line in _lines(stream):
                try:
                    event = msgspec.json.decode(line, type=dict[str, Any])
                except msgspec.DecodeError:  # A library has printed it.
                    continue
                held.append(event)
                if event.get("event") in _TAKING_PART:
                    self.is_silent = False
                while held and not self.is_silent:
                    echo(held.pop(0))


async def _lines(stream: asyncio.StreamReader | None) -> AsyncIterator[bytes]:
    while stream is not None and not stream.at_eof():
        with contextlib.suppress(ValueError):  # The reader drops a line of more than 64 KiB.
            yield await stream.readline()
