"""The CPU, memory and task limits that control groups (cgroups) put on this process, in a container or a service.

``docker run --cpus 2 --memory 2g`` does not change the processor count or the free memory that the system reports. A
process that starts one thread per reported processor is throttled most of the time, and a process that allocates the
reported free memory is killed. Linux counts threads and processes together, against ``pids.max`` and ``ulimit -u``.
"""

import contextlib
import math
import os
import re
import resource
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from .errors import ResourceError
from .units import human_bytes

ROOT = Path("/sys/fs/cgroup")
OWN = Path("/proc/self/cgroup")
MOUNTS = Path("/proc/self/mountinfo")
UNLIMITED = 1 << 60
"""In cgroup v1, a memory limit of at least this many bytes means that there is no limit."""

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


def allowed_processors() -> float:
    """Return the CPU quota as a number of processors, or infinity if there is no quota."""
    least = math.inf
    for folder in _folders("cpu"):
        quota, period = [*_words(folder / "cpu.max"), "", ""][:2]  # "max 100000" means no limit
        if not quota:
            quota, period = (" ".join(_words(folder / f"cpu.cfs_{name}_us")) for name in ("quota", "period"))
        if quota.isdecimal() and period.isdecimal() and int(quota) and int(period):
            least = min(least, int(quota) / int(period))
    return least


@dataclass(frozen=True)
class MemoryLimit:
    """A limit of ``most`` bytes, of which ``free`` may still be allocated. ``place`` names it in messages."""

    most: int
    free: int
    place: str

    fix = "raise it with systemd's MemoryMax or `docker update --memory`, or ask the machine's provider"

    def __str__(self) -> str:
        return f"{self.place} limits the memory to {human_bytes(self.most)}"


def _memory_limits() -> Iterator[MemoryLimit]:
    """Yield the limits of this process's cgroup and of its ancestors. Reclaimable file cache counts as free."""
    for folder in _folders("memory"):
        words = _words(folder / "memory.stat")
        stat = dict(zip(words[::2], words[1::2], strict=False))
        for most, used, prefix in (
            ("memory.max", "memory.current", ""),
            ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
        ):
            limit, now = "".join(_words(folder / most)), "".join(_words(folder / used))
            if not (limit.isdecimal() and now.isdecimal()):
                continue
            files = sum(int(stat.get(f"{prefix}{kind}_file", 0)) for kind in ("active", "inactive"))
            taken = int(now) - files
            if int(limit) < UNLIMITED:
                yield MemoryLimit(int(limit), max(int(limit) - taken, 0), str(folder / most))
            # Version 1 also tells of the ancestors that a container cannot see.
            inherited = int(stat.get("hierarchical_memory_limit", UNLIMITED))
            if inherited < min(int(limit), UNLIMITED):
                yield MemoryLimit(inherited, max(inherited - taken, 0), f"a cgroup above {folder}")


def free_memory() -> float:
    """Return the bytes that this process may still allocate, or infinity if there is no limit."""
    return min((limit.free for limit in _memory_limits()), default=math.inf)


def memory_limit() -> MemoryLimit | None:
    """Return the limit that leaves this process the least memory, or None if the machine itself has less."""
    # Among equals, the last is the ancestor that sets a limit, and the first a group that only inherits it.
    limit = min(reversed(list(_memory_limits())), key=lambda limit: limit.free, default=None)
    return limit if limit is not None and limit.free < _machine_memory() else None


def _group_tasks() -> Iterator[tuple[int, int]]:
    """Yield each limit on the number of threads and processes, and how many of them exist."""
    for folder in _folders("pids"):
        allowed = "".join(_words(folder / "pids.max"))
        used = "".join(_words(folder / "pids.current"))
        if allowed.isdecimal() and used.isdecimal():
            yield int(allowed), int(used)


def available_memory() -> float:
    """Return the number of bytes that can safely be allocated, within the machine's and the container's limits."""
    return min(_machine_memory(), free_memory())


def is_in_memory(path: Path) -> bool:
    """Return whether an existing path is on a file system that keeps its files in RAM. Only Linux can tell."""
    device = path.stat().st_dev
    try:
        mounts = [line.split() for line in MOUNTS.read_text("ascii", "replace").splitlines()]
    except OSError:
        return False
    kinds = (words[words.index("-") + 1] for words in mounts if words[2] == f"{os.major(device)}:{os.minor(device)}")
    return next(kinds, "") in ("tmpfs", "ramfs")


def _machine_memory() -> int:
    """Return the machine's available memory in bytes, or all of its memory on systems that do not report that."""
    words = _words(Path("/proc/meminfo"))
    if "MemAvailable:" in words:
        return int(words[words.index("MemAvailable:") + 1]) * 1024
    with contextlib.suppress(OSError):  # On Linux, psutil needs /proc too.
        import psutil

        return int(psutil.virtual_memory().available)
    try:
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    except ValueError, OSError:
        return 1 << 62


def _folders(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's cgroup (v1 or v2) and of its ancestors, whose limits all apply.

    A container sees its own group as the root, and the group's listed path may exist only on the host.
    """
    for line in os.fsdecode(OWN.read_bytes()).splitlines() if OWN.exists() else []:
        _, controllers, name = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        root = ROOT / controller if controllers else ROOT
        group = root / name.lstrip("/")
        yield from [group, *(parent for parent in group.parents if parent.is_relative_to(root))]


def _words(path: Path) -> list[str]:
    try:
        return path.read_text("ascii", "replace").split()
    except OSError:
        return []


def cores() -> int:
    """Return the number of cores that this process can use, at least 1.

    This is the size of its CPU affinity mask (all cores on macOS, which has none), capped at the CPU quota rounded up.
    """
    there = os.process_cpu_count() or 1
    allowed = allowed_processors()
    return there if allowed >= there else max(math.ceil(allowed), 1)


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
    limits = [ThreadLimit(most, used, "the container or service (pids.max)", fix) for most, used in _group_tasks()]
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
    # For example, 128 free threads leave (128 - 64) / 8 = 8 for each pool.
    per_pool = (limit.free - NODE_THREADS) // POOLS
    return max(min(cores(), per_pool), 1)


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
    is_fork_refused = is_tight and "Resource temporarily unavailable" in output
    if not (_REFUSED.search(output) or is_fork_refused):
        return None
    if limit is None:
        return "the system refuses further threads; raise `ulimit -u` or the container's limit, or free some memory"
    return f"no further thread can be started, because {limit}; {limit.fix}"
