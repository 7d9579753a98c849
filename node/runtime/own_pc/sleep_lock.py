"""Keeps a computer from going to sleep, which it does when nobody uses it, however busy it is."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from atoll.protocol.base.printable import printable

from . import windows

CAFFEINATE = "/usr/bin/caffeinate" if sys.platform == "darwin" else None
SYSTEMD_FOLDER = Path("/run/systemd/system")
"""It exists only if systemd has started the system. Elsewhere, as in a container, there is nobody to ask."""
DISPLAY_MANAGER = Path("/etc/systemd/system/display-manager.service")
HOLD_IN_WINDOWS = (
    # It has no double quote, which would have to survive two parsers. 2147483649 is ES_CONTINUOUS | ES_SYSTEM_REQUIRED.
    "$ErrorActionPreference = 'Stop'; "
    "$call = '[DllImport(~kernel32.dll~)] public static extern uint SetThreadExecutionState(uint flags);'; "
    "$power = Add-Type -MemberDefinition $call.Replace([char]126, [char]34) -Name Power -Namespace Atoll -PassThru; "
    "if ($power::SetThreadExecutionState(2147483649) -eq 0) { exit 1 }; "
    "[void][Console]::In.ReadToEnd()"
)
MAX_ERROR = 200


class Way(NamedTuple):
    """A program that prevents sleep for as long as it runs. It ends with this process, or when its input closes."""

    command: list[str]
    fix: str
    """What to do if the system refuses it. It is empty if the next way is as good."""


def ways() -> list[Way]:
    """Return this system's ways to stay awake, with the best one first. The display may sleep with all of them."""
    if CAFFEINATE is not None:
        return [Way([CAFFEINATE, "-i", "-w", str(os.getpid())], "turn off this Mac's sleep in System Settings")]
    if windows.is_wsl():
        command = [windows.program(windows.POWERSHELL), "-NoProfile", "-NonInteractive", "-Command", HOLD_IN_WINDOWS]
        return [Way(command, "turn off sleep in Windows' power settings")]
    if not SYSTEMD_FOLDER.is_dir():
        return []

    def inhibit(what: str) -> list[str]:
        return ["systemd-inhibit", f"--what={what}", "--who=atoll", "--why=A node is training", "cat"]

    # Without a login at the machine, logind allows only "idle". That stops its own timer, but not a desktop's.
    fix = "turn off automatic suspend, also for the login screen" if DISPLAY_MANAGER.exists() else ""
    return [Way(inhibit("idle:sleep"), fix), Way(inhibit("idle"), fix)]


class SleepLock:
    """Prevents sleep between :meth:`hold` and :meth:`release`. It passes the first refusal to ``on_warning``."""

    def __init__(self, on_warning: Callable[[str], None]) -> None:
        self._on_warning = on_warning
        self._has_warned = False
        self._untried: list[Way] | None = None
        """The ways that have not failed since the last release, beginning with the present one."""
        self._process: subprocess.Popen[bytes] | None = None

    def hold(self) -> None:
        """Start to prevent sleep. Repeat the call now and then, so that a refusal leads to the next way."""
        if self._untried is None:
            self._untried = ways()
        if self._process is not None and self._process.poll() is not None:
            self._give_up(_last_words(self._process))
        while self._process is None and self._untried:
            try:
                self._process = _start(self._untried[0])
            except OSError as error:
                self._give_up(error.strerror or str(error))

    def release(self) -> None:
        self._untried = None
        self._end_process()

    def _give_up(self, why: str) -> None:
        assert self._untried
        self._end_process()
        way = self._untried.pop(0)
        if way.fix and not self._has_warned:
            self._has_warned = True
            self._on_warning(_describe_refusal(way, why))

    def _end_process(self) -> None:
        process = self._process
        self._process = None
        if process is not None:
            with process:  # This closes its input, which ends its children and its part in Windows.
                process.kill()


def refusal() -> str:
    """Try the best way for a moment. Return why it fails, as "cause; fix", or an empty string. This blocks."""
    for way in ways():
        if CAFFEINATE is not None:  # It would not end with its input, and needs no permission.
            return ""
        try:
            process = _start(way)
        except OSError as error:
            return _describe_refusal(way, error.strerror or str(error))
        with process:
            assert process.stdin is not None
            process.stdin.close()
            with contextlib.suppress(subprocess.TimeoutExpired):
                if process.wait(windows.TIMEOUT) == 0:
                    return ""
            process.kill()
            process.wait()
            if way.fix:
                return _describe_refusal(way, _last_words(process))
    return ""


def _start(way: Way) -> subprocess.Popen[bytes]:
    # In a session of its own, it gets no Ctrl-C and cannot ask for a password on the terminal.
    return subprocess.Popen(
        way.command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, start_new_session=True
    )


def _last_words(process: subprocess.Popen[bytes]) -> str:
    """Return the first line that an ended process has complained with, or else its exit code."""
    assert process.stderr is not None
    os.set_blocking(process.stderr.fileno(), False)  # A child of it may still hold the pipe open.
    lines = (process.stderr.read() or b"").decode("utf-8", "replace").strip().splitlines()
    return printable(lines[0], MAX_ERROR).replace("; ", ", ") if lines else f"exit code {process.returncode}"


def _describe_refusal(way: Way, why: str) -> str:
    program = os.path.basename(way.command[0])
    return f"this computer may go to sleep while atoll runs, because {program} has failed ({why}); {way.fix}"
