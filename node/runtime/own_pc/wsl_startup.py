"""The Windows side of a service in WSL2: an entry that starts this Linux at logon, and keeps it running.

Windows stops a distribution soon after the last ``wsl.exe`` has ended, whatever services run in it. So the entry starts
a hidden ``wsl.exe`` that never ends. Unlike a scheduled task, it needs no administrator and has no limit of 72 hours.
Unlike ``instanceIdleTimeout`` in ``.wslconfig``, it works with every version of WSL and needs no restart.
atoll only prints the commands, and changes nothing in Windows itself.
"""

import contextlib
import os
import re
import shlex
import subprocess
from typing import NamedTuple

import psutil

from . import windows

RUN_KEY = r"HKCU\Software\Microsoft\Windows\CurrentVersion\Run"
KEEPER = ["flock", "-n", "/tmp/atoll-keeps-wsl", "sleep", "infinity"]
"""What the hidden ``wsl.exe`` runs. With the lock, a second one ends at once."""
NAME = re.compile(r"[A-Za-z0-9._-]+")
"""What Windows allows as the name of a distribution."""


class Commands(NamedTuple):
    """Commands for a shell in WSL2."""

    add: str
    """Adds the entry."""
    start: str
    """Does now what the entry does at logon."""
    remove: str


def commands() -> Commands:
    distribution = _distribution()
    arguments = " ".join([*(["-d", distribution] if distribution else []), "--exec", *KEEPER])
    script = f"Start-Process -WindowStyle Hidden wsl.exe '{arguments}'"
    entry = f"powershell.exe -NoProfile -WindowStyle Hidden -Command {script}"
    reg = shlex.quote(windows.program("reg.exe"))
    value = f"'{RUN_KEY}' /v {_entry_name()}"
    return Commands(
        add=f'{reg} add {value} /f /d "{entry}"',
        start=f'{shlex.quote(windows.program(windows.POWERSHELL))} -NoProfile -Command "{script}"',
        remove=f"{reg} delete {value} /f",
    )


def instructions() -> list[list[str]]:
    """Return paragraphs that each have a sentence and its commands."""
    found = commands()
    return [
        ["To have Windows start this Linux at logon, and keep it running without a terminal:", found.add, found.start],
        ["To undo that from the next logon on:", found.remove],
    ]


def has_entry() -> bool:
    """Return whether Windows starts this Linux at logon. Raises :class:`.signals.SignalUnavailable`."""
    return windows.run("reg.exe", "query", RUN_KEY, "/v", _entry_name()).returncode == 0


def is_kept_running() -> bool:
    return any(process.info["cmdline"] == KEEPER for process in psutil.process_iter(["cmdline"]))


def _entry_name() -> str:
    return f"atoll-{_distribution() or 'wsl'}"


def _distribution() -> str:
    """Return the name of this distribution, or an empty string, with which Windows takes its default one."""
    name = os.environ.get("WSL_DISTRO_NAME", "")
    if not name:  # ssh drops the variable. Windows knows the root folder as \\wsl.localhost\NAME\.
        with contextlib.suppress(OSError, subprocess.SubprocessError):
            done = subprocess.run(["wslpath", "-w", "/"], capture_output=True, timeout=windows.TIMEOUT, check=True)
            name = done.stdout.decode("ascii", "replace").strip().rstrip("\\").rpartition("\\")[2]
    return name if NAME.fullmatch(name) else ""
