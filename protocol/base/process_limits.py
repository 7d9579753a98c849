"""What the C library does with memory that was freed: a process that moves chunks should keep it.

How many files and sockets this process may have open.
"""

from __future__ import annotations

import contextlib
import ctypes
import sys
from collections.abc import Callable

_TRIM_THRESHOLD, _MMAP_THRESHOLD = -1, -3
"""Of ``mallopt`` in glibc's malloc.h."""
LARGEST = 32 << 20
"""Bytes; glibc takes no more. What is larger still comes from and goes back to the system on its own."""
KEPT = 64 << 20
"""Bytes of freed memory that stay with the process, at most, at the end of each heap."""

ENOUGH = 1 << 16
"""More than the streams that :mod:`atoll.protocol.wire.stream_quota` has places for, those to others, and files."""

PR_SET_PDEATHSIG = 1
"""The :func:`prctl` option that sets the signal a process receives when its parent dies."""
PR_SET_CHILD_SUBREAPER = 36
"""The :func:`prctl` option that makes a process adopt its orphaned descendants."""


def keep_freed_memory() -> bool:
    """Keep freed blocks up to :data:`LARGEST` for the next ones, in the whole process; False where there is no glibc.

    Chunks of about a megabyte come and go by the hundred in a round. By default each is mapped anew, and the kernel's
    clearing and mapping of their pages took a fifth of a peer's CPU time (docs/benchmarks.md).
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (OSError, AttributeError, TypeError):  # another C library, or another system
        return False
    mallopt.argtypes, mallopt.restype = [ctypes.c_int, ctypes.c_int], ctypes.c_int
    return bool(mallopt(_MMAP_THRESHOLD, LARGEST) and mallopt(_TRIM_THRESHOLD, KEPT))


def allow_descriptors() -> None:
    """Raise the limit of this process, and of those that it starts, as far as it may by itself. Most systems begin with
    1024, and each stream takes one: with some hundred peers a node would take its p2p daemon for dead."""
    try:
        import resource
    except ImportError:  # not on Windows
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = ENOUGH if hard == resource.RLIM_INFINITY else min(hard, ENOUGH)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(ValueError, OSError):  # macOS has a lower one besides
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _load_prctl() -> Callable[..., int] | None:
    if not sys.platform.startswith("linux"):
        return None
    try:
        function = ctypes.CDLL(None).prctl
    except (OSError, AttributeError):
        return None
    function.argtypes = [ctypes.c_int, *[ctypes.c_ulong] * 4]
    return function


# Loaded at import time because prctl() also runs between fork and exec, where loading a library could deadlock.
_prctl = _load_prctl()
HAS_PRCTL = _prctl is not None


def prctl(option: int, value: int) -> bool:
    """Call Linux's ``prctl(option, value)`` and return whether it succeeded. Other systems return False."""
    return _prctl is not None and _prctl(option, value, 0, 0, 0) == 0
