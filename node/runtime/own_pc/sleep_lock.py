"""Keeps a computer from going to sleep, which it does when nobody uses it, however busy it is.

No way may stop the screen from locking or turning off. That rules out the ``idle`` locks of logind and GNOME,
caffeinate's ``-d`` and ``-u``, and Windows' ``PowerRequestDisplayRequired``.
"""

import contextlib
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from atoll.protocol.base.printable import printable

from . import windows

CAFFEINATE = "/usr/bin/caffeinate" if sys.platform == "darwin" else None
SYSTEMD_FOLDER = Path("/run/systemd/system")
"""It exists only if systemd has started the system. Elsewhere, as in a container, there is nobody to ask."""
DISPLAY_MANAGER = Path("/etc/systemd/system/display-manager.service")
LOGIND_FOLDERS = (Path("/usr/lib/systemd"), Path("/run/systemd"), Path("/etc/systemd"))
GNOME_INHIBIT = "gnome-session-inhibit"
GNOME_POWER = "gsd-power"
"""The program that suspends an idle GNOME session. Each login starts a new one."""
ASK_EVERY = 60.0
"""Seconds after which a missing lock is requested again. Desktops wait several minutes before they suspend."""
REASON = "Taking part in a training run"
POWER_REQUEST = (
    # C#, with ~ for a double quote. The structure is REASON_CONTEXT with a simple string, padded to its full size.
    "[StructLayout(LayoutKind.Sequential, CharSet = CharSet.Unicode)] "
    "public struct Reason { public uint Version, Flags; public string Text; public IntPtr Unused1, Unused2; } "
    "[DllImport(~kernel32.dll~)] static extern IntPtr PowerCreateRequest(ref Reason reason); "
    "[DllImport(~kernel32.dll~)] static extern bool PowerSetRequest(IntPtr request, int kind); "
    "public static bool Hold(string text) { "
    "Reason reason = new Reason(); reason.Flags = 1; reason.Text = text; "
    "IntPtr request = PowerCreateRequest(ref reason); "
    # 1 is PowerRequestSystemRequired. With Modern Standby, 3 (PowerRequestExecutionRequired) keeps the process running
    # once the screen is off. Windows denies that one to a service, which is no reason to give up the first.
    "PowerSetRequest(request, 3); "
    "return PowerSetRequest(request, 1); }"
)
HOLD_IN_WINDOWS = (
    # It has no double quote, which would have to survive two parsers. The request ends with the process.
    "$ErrorActionPreference = 'Stop'; "
    f"$code = '{POWER_REQUEST}'; "
    "Add-Type -MemberDefinition $code.Replace([char]126, [char]34) -Name Power -Namespace Atoll; "
    f"if (-not [Atoll.Power]::Hold('atoll: {REASON}')) {{ exit 1 }}; "
    "[void][Console]::In.ReadToEnd()"
)
MAX_ERROR = 200


class Inhibitor(NamedTuple):
    """A program that prevents sleep for as long as it runs. It ends with this process, or when its input closes."""

    command: tuple[str, ...]
    fix: str
    """What to do if the system refuses it. It is empty if nothing is known to put this machine to sleep."""
    session: int = 0
    """Identifies the login that grants it. The program outlives that login, but its lock does not."""
    bus: str = ""
    """The address of that login's D-Bus."""


def ways() -> list[Inhibitor]:
    """Return the ways to stay awake that this system needs now, all at once."""
    if CAFFEINATE is not None:
        return [Inhibitor((CAFFEINATE, "-i", "-w", str(os.getpid())), "turn off this Mac's sleep in System Settings")]
    if windows.is_wsl():
        command = (windows.program(windows.POWERSHELL), "-NoProfile", "-NonInteractive", "-Command", HOLD_IN_WINDOWS)
        return [Inhibitor(command, "turn off sleep in Windows' power settings")]
    if not SYSTEMD_FOLDER.is_dir():
        return []
    logind = Inhibitor(("systemd-inhibit", "--what=sleep", "--who=atoll", f"--why={REASON}", "cat"), _fix_for_logind())
    return [logind, *_gnome_ways()]


def _fix_for_logind() -> str:
    if DISPLAY_MANAGER.exists():
        return "log in at this computer, or turn off automatic suspend, also for the login screen"
    if _logind_idle_action() not in ("ignore", "lock"):
        return "set IdleAction=ignore in logind.conf"
    return ""


def _logind_idle_action() -> str:
    """Return what logind itself does with an idle machine. The last setting counts."""
    files = [folder / "logind.conf" for folder in LOGIND_FOLDERS]
    drop_ins = {file.name: file for folder in LOGIND_FOLDERS for file in folder.glob("logind.conf.d/*.conf")}
    files += [drop_ins[name] for name in sorted(drop_ins)]
    actions = ["ignore"]
    for file in files:
        with contextlib.suppress(OSError):
            actions += re.findall(r"(?m)^ *IdleAction *= *(\S+)", file.read_text("utf-8", "replace"))
    return actions[-1]


def _gnome_ways() -> list[Inhibitor]:
    """Return GNOME's inhibitor if this user is logged in there. Up to systemd 256, logind's lock is not enough."""
    if shutil.which(GNOME_INHIBIT) is None:
        return []
    from .programs import own_pids  # It imports psutil, which not every command needs.

    # A service can lack the variable, and keeps the environment that it had before the login.
    bus = os.environ.get("DBUS_SESSION_BUS_ADDRESS") or f"unix:path=/run/user/{os.getuid()}/bus"
    # Without --inhibit, it would inhibit "idle". It does not understand the form --option=value.
    command = (GNOME_INHIBIT, "--inhibit", "suspend", "--app-id", "atoll", "--reason", REASON, "cat")
    fix = "turn off Automatic Suspend in GNOME's power settings"
    return [Inhibitor(command, fix, session, bus) for session in own_pids(GNOME_POWER)]


class SleepLock:
    """Prevents sleep between :meth:`hold` and :meth:`release`. Each program's first failure goes to ``on_warning``."""

    def __init__(self, on_warning: Callable[[str], None]) -> None:
        self._on_warning = on_warning
        self._warned_of: set[str] = set()
        self._asked_at: float | None = None
        self._processes: dict[Inhibitor, subprocess.Popen[bytes]] = {}

    def hold(self) -> None:
        """Start to prevent sleep. Repeat the call now and then, so that it notices a failure or a new login."""
        for way, process in list(self._processes.items()):
            if process.poll() is not None:
                why = _last_words(process)
                self._end(way)
                self._warn(way, why)
        now = time.monotonic()
        if self._asked_at is None or now - self._asked_at >= ASK_EVERY:
            self._asked_at = now
            self._ask(ways())

    def release(self) -> None:
        self._asked_at = None
        self._ask([])

    def _ask(self, needed: list[Inhibitor]) -> None:
        """Run the programs of exactly these ways."""
        for way in self._processes.keys() - needed:
            self._end(way)
        for way in needed:
            if way not in self._processes:
                try:
                    self._processes[way] = _start(way)
                except OSError as error:
                    self._warn(way, error.strerror or str(error))

    def _warn(self, way: Inhibitor, why: str) -> None:
        if way.fix and way.command[0] not in self._warned_of:
            self._warned_of.add(way.command[0])
            self._on_warning(describe_refusal(way, why))

    def _end(self, way: Inhibitor) -> None:
        with self._processes.pop(way) as process:  # This closes its input, which ends its children and Windows' part.
            process.kill()


def refusal(way: Inhibitor) -> str:
    """Try a way for a moment. Return why it fails, or an empty string. This blocks."""
    try:
        process = _start(way)
    except OSError as error:
        return error.strerror or str(error)
    with process:
        try:
            if CAFFEINATE is not None:  # It would not end with its input, and needs no permission.
                return ""
            assert process.stdin is not None
            process.stdin.close()
            return "" if process.wait(windows.TIMEOUT) == 0 else _last_words(process)
        except subprocess.TimeoutExpired:
            return f"no answer within {windows.TIMEOUT:.0f} s"
        finally:
            process.kill()


def _start(way: Inhibitor) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        way.command,
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        env=os.environ | {"DBUS_SESSION_BUS_ADDRESS": way.bus} if way.bus else None,
        start_new_session=True,  # It gets no Ctrl-C, and cannot ask for a password on the terminal.
    )


def _last_words(process: subprocess.Popen[bytes]) -> str:
    """Return the first line that an ended process has complained with, or else its exit code."""
    assert process.stderr is not None
    os.set_blocking(process.stderr.fileno(), False)  # A child of it may still hold the pipe open.
    lines = (process.stderr.read() or b"").decode("utf-8", "replace").strip().splitlines()
    return printable(lines[0], MAX_ERROR).replace("; ", ", ") if lines else f"exit code {process.returncode}"


def describe_refusal(way: Inhibitor, why: str) -> str:
    """Return a warning in the form "cause; fix"."""
    program = os.path.basename(way.command[0])
    return f"this computer may go to sleep while atoll runs, because {program} has failed ({why}); {way.fix}"
