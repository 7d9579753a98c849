"""Samples the RAM of the lasting processes and the size of their folders, and fits lines to both."""

import contextlib
import os
import statistics
from collections import Counter, defaultdict
from pathlib import Path

from ..people import resident
from .actors import LASTING, HostedRun

ROLES = {
    "p2pd": "p2pd",
    "-m atoll bootstrap": "server",
    "-m atoll observe": "observer",
    "monitor.process": "monitor",
    "trainer.child": "trainer",
    "data.worker": "data worker",
}
"""What a process is, by a part of its command line."""
SETTLING = 60.0
"""The first seconds of each process, which its slope leaves out."""
FEWEST_SAMPLES = 3


def role_of(command: str) -> str | None:
    return next((role for words, role in ROLES.items() if words in command), None)


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def folder_sizes(root: Path) -> tuple[Counter, Counter]:
    """Return the megabytes of disk and the number of files in a state folder, and in its main parts.

    The folders of all phases count as those of the first.
    """
    megabytes, files = Counter(), Counter()
    for folder, _, names in os.walk(root):
        parts = [part for part in Path(folder).relative_to(root).parts if not any(map(str.isdigit, part))]
        keys = ["/".join([root.name, *parts[:depth]]) for depth in range(min(len(parts), 2) + 1)]
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                size = os.stat(f"{folder}/{name}").st_blocks * 512 / 1e6
                is_large_file = not parts and name.startswith(("events.", "history.sqlite"))
                for key in [*keys, f"{root.name}/{name.partition('.')[0]}.*"] if is_large_file else keys:
                    megabytes[key] += size
                    files[key] += 1
    return megabytes, files


def slope(points: list[tuple[int, float]]) -> float | None:
    """Return the growth for each 1,000 commits, by least squares."""
    if len({commits for commits, _ in points}) < FEWEST_SAMPLES:
        return None
    return round(1000 * statistics.linear_regression(*zip(*points, strict=True)).slope, 2)


class Growth:
    """The samples of a run. Each start of a process has a series of its own."""

    def __init__(self, hosted: HostedRun) -> None:
        self._hosted = hosted
        self._starts = defaultdict(list)
        """The process ids that each role has had."""
        self.samples = {"ram": defaultdict(list), "disk": defaultdict(list), "files": defaultdict(list)}
        """Series of the seconds, the commits and a value."""

    def sample(self, seconds: float, commits: int) -> None:
        moment = round(seconds, 1), commits
        for role, pid in self._processes():
            with contextlib.suppress(OSError):
                if megabytes := resident(pid):
                    if pid not in self._starts[role]:
                        self._starts[role].append(pid)
                    self.samples["ram"][f"{role} #{self._starts[role].index(pid) + 1}"].append((*moment, megabytes))
        for name in ("host", *LASTING):
            megabytes, files = folder_sizes(self._hosted.here.folder / name)
            for key, size in megabytes.items():
                self.samples["disk"][key].append((*moment, size))
                self.samples["files"][key].append((*moment, files[key]))

    def _processes(self) -> list[tuple[str, int]]:
        found = []
        for top in [self._hosted.host, *self._hosted.nodes]:
            names = {top.pid: top.name if top.name in LASTING else "host"}
            for pid, command in top.below().items():  # Parents come before their children.
                with contextlib.suppress(OSError):
                    role, parent = role_of(command), names.get(parent_of(pid))
                    if role and parent:
                        names[pid] = role if parent == "host" else f"{parent} {role}"
            found += [(name, pid) for pid, name in names.items()]
        return found

    def slopes(self, after: float) -> dict:
        """Return a line of text for each series, whose slope leaves out the first ``after`` commits."""
        ram = {}
        for name, series in sorted(self.samples["ram"].items()):
            settled = series[0][0] + SETTLING
            points = [(commits, size) for seconds, commits, size in series if seconds >= settled and commits >= after]
            ram[name] = _line(points or [series[-1][1:]])
        disk = {}
        for name, series in sorted(self.samples["disk"].items()):
            points = [(commits, size) for _, commits, size in series if commits >= after]
            files = self.samples["files"][name][-1][2]
            disk[name] = f"{_line(points or [series[-1][1:]])}, {files} files"
        return {"ram": ram, "disk": disk}


def _line(points: list[tuple[int, float]]) -> str:
    (first_commit, first), (last_commit, last) = points[0], points[-1]
    growth = slope(points)
    fitted = "no slope" if growth is None else f"{growth:+.2f} MB per 1,000 commits"
    return f"{fitted}; {first:.1f} MB at commit {first_commit}, {last:.1f} MB at {last_commit}"
