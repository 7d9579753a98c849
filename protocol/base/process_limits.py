"""Operating system settings: malloc thresholds, the open-file limit, scheduling and Linux's own calls."""

import contextlib
import ctypes
import os
import sys
from collections.abc import Callable

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3
"""The ``mallopt`` parameter numbers from glibc's malloc.h."""
LARGEST = 32 << 20
"""The largest block, in bytes, that glibc lets the heap serve. Larger blocks are always mapped individually."""
KEPT = 64 << 20
"""The most bytes of freed memory that the process retains at the top of each heap."""

ENOUGH = 1 << 16
"""The open-file limit to request. It covers all incoming stream quotas, outgoing streams and files."""

PR_SET_PDEATHSIG = 1
"""The :func:`prctl` option that sets the signal a process receives when its parent dies."""
PR_SET_CHILD_SUBREAPER = 36
"""The :func:`prctl` option that makes a process adopt its orphaned descendants."""


def keep_freed_memory(kept: int = KEPT) -> bool:
    """Make malloc reuse freed blocks of up to :data:`LARGEST` bytes. Return False if glibc is not in use.

    A round allocates and frees hundreds of chunks of about a megabyte. By default glibc maps each one afresh, and
    mapping and zeroing those pages takes about a fifth of a peer's CPU time.

    Args:
        kept: The most freed bytes to retain at the top of each heap, or -1 for all.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except OSError, AttributeError, TypeError:  # The C library is not glibc.
        return False
    mallopt.argtypes, mallopt.restype = [ctypes.c_int, ctypes.c_int], ctypes.c_int
    return bool(mallopt(_MMAP_THRESHOLD, LARGEST) and mallopt(_TRIM_THRESHOLD, kept))


def lower_priority(niceness: int) -> None:
    """Lower the CPU priority of a process that has its own session.

    With autogroups, Linux schedules sessions against each other, so the session's niceness must be set too.
    """
    os.nice(niceness)
    with contextlib.suppress(OSError), open("/proc/self/autogroup", "w") as group:
        group.write(str(niceness))


def use_huge_pages() -> None:
    """Make torch ask for transparent huge pages, if the kernel has them. Call this before importing torch.

    malloc maps each tensor above :data:`LARGEST` bytes afresh, and a huge page takes one fault instead of 512.
    """
    if os.path.exists("/sys/kernel/mm/transparent_hugepage"):
        os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")


def return_freed_memory() -> None:
    """Give the heaps' free pages back to the system, if glibc is in use.

    Each thread has a heap of its own, which otherwise stays as large as the most chunks that it has ever held.
    """
    with contextlib.suppress(OSError, AttributeError, TypeError):
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def allow_descriptors() -> None:
    """Raise the soft limit on open files towards :data:`ENOUGH`, for this process and its children.

    Most systems start at 1024 and every stream uses one descriptor. With a few hundred peers a node would run out and
    mistake that for a dead p2p daemon.
    """
    try:
        import resource
    except ImportError:  # Windows has no such module.
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = ENOUGH if hard == resource.RLIM_INFINITY else min(hard, ENOUGH)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(ValueError, OSError):  # macOS enforces an additional, lower limit.
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def schedule_as_batch() -> None:
    """Keep the calling thread from interrupting others when it wakes, on Linux. Its share of the CPU stays the same.

    A worker that interrupts the event loop finds the interpreter locked, and both lose a context switch. A policy that
    the user has chosen is kept.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError):  # A sandbox may refuse it.
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def _load_prctl() -> Callable[..., int] | None:
    if not sys.platform.startswith("linux"):
        return None
    try:
        function = ctypes.CDLL(None).prctl
    except OSError, AttributeError:
        return None
    function.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]
    return function


# Loaded at import time because prctl() also runs between fork and exec, where loading a library could deadlock.
_prctl = _load_prctl()
HAS_PRCTL = _prctl is not None


def prctl(option: int, value: int) -> bool:
    """Call Linux's ``prctl(option, value)`` and return whether it succeeded. Other systems return False."""
    return _prctl is not None and _prctl(option, value, 0, 0, 0) == 0


# The Python that uv installs has no os.memfd_create, although the C library has.
_memfd_create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
_MFD_CLOEXEC = 1


def memory_file(name: str) -> int | None:
    """Return the descriptor of a new anonymous file in RAM, or None on a system without those. Raises OSError."""
    if _memfd_create is None:
        return None
    descriptor: int = _memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
