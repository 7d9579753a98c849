"""Upgrades a hosted run of an earlier protocol or another Python's library, or tells the organiser how.

:mod:`.upgrade_attempt` signs.
"""

import asyncio
import contextlib
import shlex
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import msgspec

from atoll.node.data.corpus import describe_other_library, has_other_library
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.errors import DataError
from atoll.protocol.base.retry import RetryDelay
from atoll.protocol.rules.phases import Phase

RETRY_AFTER = {"waiting": (10.0, 60.0), "failed": (300.0, 3600.0)}
"""The least and the most seconds until the next attempt, by the status of the last one."""
OUTDATED = "This run has the rules of an earlier atoll"


def why_outdated(phase: Phase) -> str:
    """Return why a node on this machine could not train in a phase before an upgrade, or an empty string."""
    if phase.needs_upgrade:
        return OUTDATED
    data = DataConfig.from_table(phase.manifest.data)
    with contextlib.suppress(DataError):  # A server needs no library of its own.
        if has_other_library(data):
            cause = describe_other_library(data)
            return cause[0].upper() + cause[1:]
    return ""


class Attempt(msgspec.Struct, frozen=True):
    """What one attempt to upgrade may rely on."""

    copy: list[str]
    """The paths of the server's ``--data``."""
    knows_all_commits: bool
    """Whether this folder has served the run from its start. Otherwise an empty archive proves nothing."""
    observer: str = ""
    """The id of the server's observer, which waits like a node."""


class Result(msgspec.Struct, frozen=True):
    """What has become of an :class:`Attempt`.

    One that is ``waiting`` has only asked the peers. One that has ``failed`` may have read all the data. Both may
    succeed later, unlike one that was ``refused``.
    """

    status: Literal["done", "waiting", "failed", "refused"]
    lines: list[str] = []
    warnings: list[str] = []


@dataclass(frozen=True)
class Upgrader:
    """The upgrade of one server's run.

    Args:
        key: The owner's key, if it is on this machine.
        copy: The paths of the server's ``--data``.
        knows_all_commits: See :class:`Attempt`.
        say: Prints a line.
        warn: Prints a warning.
        observer: See :class:`Attempt`.
    """

    key: Path | None
    copy: Sequence[str]
    knows_all_commits: bool
    say: Callable[[str], None]
    warn: Callable[[str], None]
    observer: str = ""

    async def run(
        self, address: str, newest: Callable[[], Phase], attempt: Callable[[Attempt], Awaitable[Result]]
    ) -> None:
        """Try until the run is upgraded, or only the organiser can help. ``address`` is the one to show."""
        phase = newest()
        if not (cause := why_outdated(phase)):
            return
        if phase.state != "running":
            self.say(f"{cause}. It is {phase.state}. To upgrade and continue it, the organiser runs:")
            self._show_command("resume", address)
            return
        if self.key is None and phase.needs_upgrade:
            self.say(f"{cause}, so nobody trains. Unless it has finished, the organiser continues it with:")
            self._show_command("upgrade", address)
            return
        if self.key is None:
            self.say(f"{cause}. Unless it has finished, the organiser moves it to this Python by running with that:")
            self._show_command("set", address, "--data", "stdlib")
            return

        when = "it knows the newest state" if phase.needs_upgrade else "its nodes wait for that"
        self.say(f"{cause}. The server upgrades it as soon as {when}.")
        delays = {status: RetryDelay(*limits) for status, limits in RETRY_AFTER.items()}
        told: list[str] = []
        while why_outdated(newest()):
            result = await attempt(Attempt(list(self.copy), self.knows_all_commits, self.observer))
            if result.status not in delays:
                self._report(result)
                return
            if result.lines and result.lines != told:
                told = result.lines
                self.say(f"The server cannot upgrade the run yet, and will try again: {' '.join(told)}")
            await asyncio.sleep(delays[result.status].next())

    def _report(self, result: Result) -> None:
        if result.status == "refused":
            self.say(f"The server has not upgraded the run: {' '.join(result.lines)}")
            return
        for line in result.lines:
            self.say(line)
        for warning in result.warnings:
            self.warn(warning)

    def _show_command(self, name: str, address: str, *options: str) -> None:
        self.say(f"    {shlex.join(['atoll', 'run', name, address, *options, '--key', str(self.key or 'owner.key')])}")
