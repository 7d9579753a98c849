"""The one factor by which the time limits of the real tests grow on a slow or busy machine.

Tests state limits in seconds of an idle reference machine, where the factor is 1. It is the product of how much more
CPU time a fixed computation takes here, and of how many processes share a core.
"""

import contextlib
import os
import time

WORK = 400_000
REFERENCE = 0.06
"""The CPU seconds that a loop over :data:`WORK` numbers takes on the reference machine."""
BUSY_PER_TEST = 1.5
"""The processes that a real test keeps busy on average. One measurement can miss those of the other workers."""
LARGEST = 12.0
"""Beyond this factor, a hang would take too long to show."""

_of_this_test = 1.0


def measure():
    """Return the factor of this moment."""
    began, cpu_before = time.monotonic(), time.thread_time()
    sum(number * number % 7 for number in range(WORK))
    took, cpu = time.monotonic() - began, time.thread_time() - cpu_before
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    sharing = max(took / cpu, workers * BUSY_PER_TEST / cores)
    return min(round(max(cpu / REFERENCE, 1.0) * max(sharing, 1.0), 1), LARGEST)


@contextlib.contextmanager
def measured():
    """Measure the factor that :func:`scaled` uses within this block. Elsewhere, as in the benchmarks, that is 1."""
    global _of_this_test
    _of_this_test = measure()
    try:
        yield _of_this_test
    finally:
        _of_this_test = 1.0


def scaled(seconds):
    """Return a limit that must be fixed in advance, such as a setting of a run. It stays the same during a test."""
    return round(seconds * _of_this_test, 2)


def is_within(took, seconds):
    """Return whether ``took`` keeps a limit. The load may have risen during the test, so a miss is measured again."""
    return took <= scaled(seconds) or took <= seconds * measure()


class Deadline:
    """A limit that begins now, and follows the load."""

    def __init__(self, seconds):
        self._seconds, self._began = seconds, time.monotonic()
        self.limit = scaled(seconds)

    def is_over(self):
        waited = time.monotonic() - self._began
        if waited > self.limit:
            self.limit = max(self.limit, self._seconds * measure())
        return waited > self.limit
