"""The limit on threads, as rented containers and shared machines have it, and thread pools that respect it.

Linux counts processes and threads together, against a cgroup's ``pids.max`` and against ``ulimit -u``. Libraries size
their pools by the host's cores, even if a container may use only two of 256.
"""

from __future__ import annotations

import contextlib
import os
import re
import resource
from dataclasses import dataclass
from pathlib import Path

from .errors import ResourceError
from .host_limits import cores, group_tasks

NODE_THREADS = 64
"""The threads to allow for a node and its children, with one thread in each pool."""
FEWEST_THREADS = 16
"""With fewer free threads, a node does not start."""
POOLS = 8
"""The number of thread pools in a node's processes, which share what a limit leaves."""
HELPER_THREADS = 4
"""The largest pool that is started for work besides training."""
POOL_VARIABLES = ("OPENBLAS_NUM_THREADS", "RAYON_NUM_THREADS", "TOKIO_WORKER_THREADS")
"""They size the pools of numpy and scipy, of tokenizers, and of the Hub's downloads."""
_REFUSED = re.compile(
    r"can't start new thread|pthread_create failed|failed to create new OS thread|Thread creation failed"
    r"|failed to spawn thread|ThreadPoolBuildError"
)
"""What Python, OpenBLAS, Go, OpenMP and Rust say when they get no thread."""


@dataclass(frozen=True)
class ThreadLimit:
    """A limit of ``most`` threads, of which ``used`` exist. ``name`` and ``fix`` are for messages."""

    most: int
    used: int
    name: str
    fix: str

    @property
    def free(self) -> int:
        return max(self.most - self.used, 0)

    def __str__(self) -> str:
        return f"{self.name} allows {self.most} threads and processes"


def thread_limit() -> ThreadLimit | None:
    """Return the limit that leaves this process the fewest threads, or None if there is none."""
    fix = "raise it with `docker run --pids-limit` or systemd's TasksMax, or ask the machine's provider"
    limits = [ThreadLimit(most, used, "the container or service (pids.max)", fix) for most, used in group_tasks()]
    most = resource.getrlimit(resource.RLIMIT_NPROC)[0]
    if most != resource.RLIM_INFINITY and os.getuid() != 0:  # The kernel exempts root.
        limits.append(ThreadLimit(most, _user_threads(), "`ulimit -u`", "raise it, or end other programs of this user"))
    return min(limits, key=lambda limit: limit.free, default=None)


def _user_threads() -> int:
    count = 0
    for tasks in Path("/proc").glob("[0-9]*/task"):
        with contextlib.suppress(OSError):
            status = tasks.stat()
            if status.st_uid == os.getuid():
                count += status.st_nlink - 2  # The folder has a subfolder for each thread.
    return count


def pool_threads() -> int:
    """Return the largest size for a thread pool: one thread for each usable core, or fewer under a limit."""
    limit = thread_limit()
    if limit is None:
        return cores()
    return max(min(cores(), (limit.free - NODE_THREADS) // POOLS), 1)


def small_pools() -> dict[str, str]:
    """Return the variables that keep the pools of libraries small, except those that the user has set."""
    size = str(min(pool_threads(), HELPER_THREADS))
    return {name: size for name in POOL_VARIABLES if name not in os.environ}


def require_threads() -> None:
    """Raise :class:`ResourceError` if a limit leaves too few threads for a node to start."""
    limit = thread_limit()
    if limit is not None and limit.free < FEWEST_THREADS:
        raise ResourceError(f"{limit}, of which {limit.free} are free, but a node needs {NODE_THREADS}; {limit.fix}")


def thread_shortage(output: str) -> str | None:
    """Return the cause and the fix if an error or a process's ``output`` says that it got no thread."""
    limit = thread_limit() if output else None
    # A refused fork() gives only EAGAIN, which has other causes too.
    is_tight = limit is not None and limit.free < NODE_THREADS
    if not _REFUSED.search(output) and not (is_tight and "Resource temporarily unavailable" in output):
        return None
    if limit is None:
        return "the system refuses further threads; raise `ulimit -u` or the container's limit, or free some memory"
    return f"no further thread can be started, because {limit}; {limit.fix}"
