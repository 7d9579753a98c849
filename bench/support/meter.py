"""Samples link traffic over time, to report when the links were not saturated and how much time that cost.

It also samples the CPU load, because one machine emulates all links.
"""

import threading
import time
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

STEP = 0.1
"""Seconds between two looks."""
FULL = 0.9
"""Share of its rate from which a link counts as full. The kernel counts many segments as one packet, with one header,
so a full link shows 0.97 or so, and 2 or 3 % of the time as idle."""

Sample = tuple[float, list[int]]


class Meter:
    """Looks at what each host has put on its link, while the context is entered.

    pids: a process in the network namespace of each host.
    """

    def __init__(self, pids: Sequence[int], device: str = "eth0") -> None:
        self._files = [Path(f"/proc/{pid}/net/dev") for pid in pids]
        self._device = device + ":"
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self.samples: list[Sample] = []
        self._before = (0, 0)
        self.cores = 0.0
        """Share of the time in which the machine's cores were busy, when all is over."""

    def __enter__(self) -> Meter:
        self._look()
        self._before = _jiffies()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()
        self._look()
        busy, total = (after - before for after, before in zip(_jiffies(), self._before, strict=True))
        self.cores = busy / max(total, 1)

    def _watch(self) -> None:
        while not self._over.wait(STEP):
            self._look()

    def _look(self) -> None:
        self.samples.append((time.monotonic(), [self._sent(file) for file in self._files]))

    def _sent(self, file: Path) -> int:
        line = next(line for line in file.read_text().splitlines() if line.split()[:1] == [self._device])
        return int(line.split()[9])


def _jiffies() -> tuple[int, int]:
    """Of all cores since the start of the machine: busy, and in all."""
    fields = [int(word) for word in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]]
    return sum(fields) - fields[3] - fields[4], sum(fields)


def idle(samples: Sequence[Sample], begin: float, end: float, rates: Sequence[float]) -> tuple[float, float, float]:
    """Seconds for which a link did not carry what it could, between two times, the mean of all links: before it was
    first full, until it was last full, and after that; all of it between where it was never full. rates: bytes per
    second of each."""
    total = [0.0, 0.0, 0.0]
    for host, rate in enumerate(rates):
        spans = []
        for (a, before), (b, after) in pairwise(samples):
            seconds = min(b, end) - max(a, begin)
            if seconds > 0:
                spans.append((seconds, (after[host] - before[host]) / (rate * (b - a))))
        full = [place for place, (_, share) in enumerate(spans) if share >= FULL]
        first, last = (full[0], full[-1]) if full else (0, len(spans))
        idle = [0.0, 0.0, 0.0]
        for place, (seconds, share) in enumerate(spans):
            idle[(place >= first) + (place > last)] += (1 - share) * seconds
        # What a look came too late for is in the next span, which then has more than the link can carry.
        total = [sum_ + max(seconds, 0.0) for sum_, seconds in zip(total, idle, strict=True)]
    return total[0] / len(rates), total[1] / len(rates), total[2] / len(rates)
