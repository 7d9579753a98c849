"""The other programs of this machine: which ones run, and how much of the CPU they use."""

import contextlib
import os
import re
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path, PureWindowsPath

import psutil

from atoll.protocol.base.printable import printable

COMPOSITORS = frozenset({
    "cinnamon", "compiz", "cosmic-comp", "gala", "gnome-shell", "hyprland", "kwin", "kwin_wayland", "kwin_x11", "labwc",
    "marco", "mutter", "niri", "picom", "plasmashell", "river", "sway", "wayfire", "weston", "windowserver", "x",
    "xfwm4", "xorg", "xwayland",
})  # fmt: skip
"""The programs that draw a desktop. They also work while nobody is there."""
LOOP_PEER = "atoll.node.runtime.loop_peer"
"""The module whose parent is a user's own training loop, and so a node."""
BUSY_CORES = 0.8
"""The cores that other programs must use together. One busy thread reaches it."""
BUSY_SHARE = 0.25
"""The share of all cores that is enough on a small machine, where the trainer leaves a program less than a core."""
MAX_NAME = 60
CUT_NAME = 15
"""Linux keeps only so many bytes of a process's name."""
LOWEST_PRIORITY = 19
AFTER_PROGRAM = re.compile(r" --?\w|(?<=\.exe) ", re.IGNORECASE)
"""Where the program ends in a command line that was rewritten as one string, as by Chromium or Wine."""
WINDOWS_PROGRAM = re.compile(r"[a-z]:\\.*?\.exe(?= |\Z)", re.IGNORECASE)
"""A program's path under Wine. A part of it may look like an option, as in ``Tides -Remastered-``."""


def plain_name(program: str) -> str:
    """Return a program's name without its folder, its case and ``.exe``. Both kinds of slash separate folders."""
    return PureWindowsPath(program).name.casefold().removesuffix(".exe")


def running(names: Sequence[str]) -> str:
    """Return a sentence about the first of these programs that is running, or an empty string."""
    wanted = {plain_name(name): name for name in names}
    for pid in psutil.pids():
        with contextlib.suppress(psutil.Error):
            process = psutil.Process(pid)
            matches = wanted.keys() & map(plain_name, _names(process))
            if matches and process.status() != psutil.STATUS_ZOMBIE and not _is_atolls(process, _roots()):
                return f"{wanted[min(matches)]} is running"
    return ""


def own_pids(name: str) -> list[int]:
    """Return this user's running processes that have this short name."""
    pids = []
    for pid in psutil.pids():
        with contextlib.suppress(psutil.Error):
            process = psutil.Process(pid)
            is_match = process.name() == name and process.uids().real == os.getuid()
            if is_match and process.status() != psutil.STATUS_ZOMBIE:
                pids.append(pid)
    return pids


def foreign_loads(loads: Mapping[int, float]) -> Counter[str]:
    """Add up loads by process id under their programs' names, without atoll, compositors and unknown processes."""
    by_name: Counter[str] = Counter()
    roots = _roots()
    for pid, load in loads.items():
        with contextlib.suppress(psutil.Error):
            process = psutil.Process(pid)
            name = _whole_name(process)
            is_kernel = not _arguments(process) and process.ppid() in (0, 2)  # On Linux, 2 starts the kernel's threads.
            if not (is_kernel or plain_name(name) in COMPOSITORS or _is_atolls(process, roots)):
                by_name[printable(name, MAX_NAME)] += load  # type: ignore[assignment]
    return by_name


def is_below_this_process(pid: int) -> bool:
    with contextlib.suppress(psutil.Error):
        return any(parent.pid == os.getpid() for parent in psutil.Process(pid).parents())
    return False


def _names(process: psutil.Process) -> list[str]:
    """Return a process's name and its program's paths. A game under Proton may take the name of one of its threads."""
    names = [_whole_name(process), *map(_without_options, _arguments(process)[:1])]
    with contextlib.suppress(psutil.Error):
        names.append(process.exe())
    return names


def _whole_name(process: psutil.Process) -> str:
    """Return a process's name. If Linux has cut it, complete it from the command line."""
    name: str = process.name()
    start = os.fsencode(name)
    if len(start) >= CUT_NAME:
        for argument in _arguments(process)[:3]:  # A script comes after its interpreter, which may have an option.
            whole = PureWindowsPath(_without_options(argument)).name
            if os.fsencode(whole).startswith(start):
                return whole
    return name


def _without_options(argument: str) -> str:
    if program := WINDOWS_PROGRAM.match(argument):
        return program[0]
    return AFTER_PROGRAM.split(argument, maxsplit=1)[0]


def _arguments(process: psutil.Process) -> list[str]:
    try:
        if sys.platform != "linux":
            return process.cmdline()
        # psutil would split a lone argument at its spaces, such as "games/Tide Tables/start".
        line = os.fsdecode(Path(f"/proc/{process.pid}/cmdline").read_bytes()).rstrip("\0")
    except psutil.Error, OSError:
        return []
    return line.split("\0") if line else []


def _has_lowest_priority(pid: int) -> bool:
    """Return whether a process asks only for CPU time that nobody else wants, as a file indexer does."""
    with contextlib.suppress(OSError):
        if sys.platform == "linux" and os.sched_getscheduler(pid) & ~os.SCHED_RESET_ON_FORK == os.SCHED_IDLE:
            return True
        return os.getpriority(os.PRIO_PROCESS, pid) >= LOWEST_PRIORITY
    return False


def _roots() -> set[int]:
    """Return this process, every other command of atoll, and the users' own training loops."""
    roots = {os.getpid()}
    for pid in psutil.pids():
        with contextlib.suppress(psutil.Error):
            process = psutil.Process(pid)
            arguments = _arguments(process)
            if _starts_atoll(arguments):
                roots.add(process.ppid() if LOOP_PEER in arguments else pid)
    return roots


def _is_atolls(process: psutil.Process, roots: set[int]) -> bool:
    return any(member.pid in roots for member in (process, *process.parents()))


def _starts_atoll(arguments: Sequence[str]) -> bool:
    """Return whether a command line is like ``python -P -m atoll.node.x`` or ``python ~/.local/bin/atoll node``."""
    if not arguments or not plain_name(arguments[0]).startswith("python"):
        return False
    target = next((word for word in arguments[1:] if not word.startswith("-")), "")
    return os.path.basename(target) == "atoll" or target.startswith("atoll.")


class CpuLoad:
    """Measures what other programs use of the CPU between two readings."""

    def __init__(self) -> None:
        self._seconds: dict[int, float] = {}
        self._read_at = 0.0

    def read(self) -> str:
        """Return a sentence about the busiest program if all together are busy, or else an empty string."""
        now = time.monotonic()
        seconds = _cpu_seconds()
        elapsed = now - self._read_at
        # A process that is new since the last reading has used all its time since then.
        cores = {pid: (total - self._seconds.get(pid, 0.0)) / elapsed for pid, total in seconds.items()}
        is_first = not self._seconds
        self._seconds = seconds
        self._read_at = now
        if is_first:
            return ""
        busy = {pid: used for pid, used in cores.items() if used > 0.02 and not _has_lowest_priority(pid)}
        loads = foreign_loads(busy)
        if loads.total() < min(BUSY_CORES, BUSY_SHARE * (os.cpu_count() or 1)):
            return ""
        return f"{loads.most_common(1)[0][0]} is using the CPU"


def _cpu_seconds() -> dict[int, float]:
    """Return each process's CPU time. It includes its ended children, because a build's compilers live briefly."""
    seconds = {}
    for pid in psutil.pids():
        with contextlib.suppress(psutil.Error):
            times = psutil.Process(pid).cpu_times()
            seconds[pid] = times.user + times.system + times.children_user + times.children_system
    return seconds
