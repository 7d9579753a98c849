"""Reaches Windows from WSL2, which can start Windows programs like its own."""

import csv
import os
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path, PurePath, PureWindowsPath

from .signals import SignalUnavailable

WSL_FOLDER = Path("/run/WSL")
SYSTEM_FOLDER = Path("/mnt/c/Windows/System32")
"""Where Windows has its programs. A service lacks the Windows part of the PATH."""
POWERSHELL = "WindowsPowerShell/v1.0/powershell.exe"
TIMEOUT = 15.0
ALLOW_PROGRAMS = "check that [interop] and [automount] are not turned off in /etc/wsl.conf"


def is_wsl() -> bool:
    """Return whether this is the Linux inside Windows. ``sudo`` and ``ssh`` drop the variable."""
    return "WSL_DISTRO_NAME" in os.environ or WSL_FOLDER.is_dir()


def program(name: str) -> str:
    """Return the path of a Windows program, given the one below System32."""
    return shutil.which(PurePath(name).name) or str(SYSTEM_FOLDER / name)


def run(name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a Windows program to its end. Raises :class:`SignalUnavailable` if it does not start or hangs."""
    try:
        return subprocess.run(
            [program(name), *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            encoding="ascii",  # The rest is in a code page that depends on the language of Windows.
            errors="replace",
            timeout=TIMEOUT,
            check=False,
            start_new_session=True,  # Windows programs change the modes of a terminal that they can reach.
        )
    except OSError as error:
        raise SignalUnavailable(f"{name} cannot be started ({error.strerror}); {ALLOW_PROGRAMS}") from None
    except subprocess.TimeoutExpired:
        raise SignalUnavailable(f"{name} has not answered within {TIMEOUT:.0f} s") from None


def running(names: Sequence[str]) -> str:
    """Return a sentence about the first of these programs that runs in Windows, or an empty string."""
    listed = _tasks()
    if not listed:
        raise SignalUnavailable(f"tasklist.exe lists nothing; {ALLOW_PROGRAMS}")
    for name in names:
        image = PureWindowsPath(name).name.lower().removesuffix(".exe") + ".exe"
        # Arguments reach Windows as Unicode, so it can compare a name that its output would garble.
        if image in listed or (not image.isascii() and _tasks("/fi", f"IMAGENAME eq {image}")):
            return f"{name} is running in Windows"
    return ""


def _tasks(*filters: str) -> set[str]:
    """Return the names of Windows' processes in lower case. Without any, tasklist prints a sentence instead."""
    lines = run("tasklist.exe", "/fo", "csv", "/nh", *filters).stdout.splitlines()
    return {row[0].lower() for row in csv.reader(line for line in lines if line.startswith('"'))}
