"""What the control groups of this process allow it: those of a container, or of a service.

``docker run --cpus 2 --memory 2g`` changes neither the processors nor the free memory that the rest of the system tells
of. Whoever computes with a thread for each processor there is stopped for most of the time; whoever takes memory that
the system has free is killed.

How many processor cores there are for us.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
OWN = Path("/proc/self/cgroup")
UNLIMITED = 1 << 60
"""Bytes from which on the older kind means that there is no limit."""


def allowed_processors() -> float:
    """How many processors' time it may use; infinite where nothing limits it."""
    least = math.inf
    for folder in _folders("cpu"):
        quota, period = [*_words(folder / "cpu.max"), "", ""][:2]  # "max 100000" where there is no limit
        if not quota:
            quota, period = (" ".join(_words(folder / f"cpu.cfs_{name}_us")) for name in ("quota", "period"))
        if quota.isdecimal() and period.isdecimal() and int(quota) and int(period):
            least = min(least, int(quota) / int(period))
    return least


def free_memory() -> float:
    """Bytes that it may still take, what the kernel would give back at once included; infinite where nothing limits
    it."""
    least = math.inf
    for folder in _folders("memory"):
        for most, used, prefix in (
            ("memory.max", "memory.current", ""),
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
        ):
            limit, now = "".join(_words(folder / most)), "".join(_words(folder / used))
            if limit.isdecimal() and now.isdecimal() and int(limit) < UNLIMITED:
                words = _words(folder / "memory.stat")
                stat = dict(zip(words[::2], words[1::2], strict=False))
                files = sum(int(stat.get(f"{prefix}{kind}_file", 0)) for kind in ("active", "inactive"))
                least = min(least, max(int(limit) - int(now) + files, 0))
    return least


def _folders(controller: str) -> Iterator[Path]:
    """Of the groups whose limits count for it, with the newer or the older kind of them. What a container sees as the
    root is its own group, and its name there may be one that only the host has."""
    for line in OWN.read_text().splitlines() if OWN.exists() else []:
        _, controllers, name = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        root = ROOT / controller if controllers else ROOT
        group = root / name.lstrip("/")
        yield from [group, *(parent for parent in group.parents if parent.is_relative_to(root))]


def _words(path: Path) -> list[str]:
    try:
        return path.read_text().split()
    except OSError:
        return []


def cores() -> int:
    """Those that this process may use, where the system tells (macOS does not), and in a container as many as it takes
    to use up its share; at least 1."""
    there = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    allowed = allowed_processors()
    return there if allowed >= there else max(math.ceil(allowed), 1)
