"""Tells who holds a lock, and falls back to a claim file on drives that do not support ``flock``.

``filelock`` does the locking. It is imported inside the functions, because ``atoll --help`` imports this module.
"""

import errno
import fcntl
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

from .filesystem import UNSUPPORTED

if TYPE_CHECKING:
    import filelock

NO_FLOCK = UNSUPPORTED | {errno.ENOLCK}
"""The error numbers with which a file system rejects ``flock`` altogether."""
LOCKS = Path("/proc/locks")
LOOK_WITHIN = 1.0
"""Seconds within which :func:`is_locked` releases a lock that it has only tried."""


class LockHeld(Exception):
    """Another process holds the lock.

    Args:
        holder: A description of that process, or empty if it is unknown.
        claim: Its claim file, on a drive without ``flock``.
    """

    def __init__(self, holder: str, claim: Path | None = None) -> None:
        super().__init__(holder)
        self.holder = holder
        self.claim = claim

    @property
    def advice(self) -> str:
        """The text to append to an error message if the lock may need to be removed by hand, or empty."""
        if self.claim is None:
            return ""
        return f". This drive has no file locks, so if that process is no longer running, delete {self.claim}"


def take_lock(path: Path) -> filelock.BaseFileLock:
    """Lock the file ``path`` without waiting for its holder, and write this process's id into it.

    The lock lasts until it is released or garbage collected, or the process dies. Children do not inherit it.

    Raises:
        LockHeld: Another process, or another lock in this process, holds it.
        OSError: The file cannot be written.
    """
    import filelock

    # filelock's own `mode` fails on drives without chmod.
    with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
        lock = filelock.FileLock(path, thread_local=False, fallback_to_soft=False, on_acquired=_write_pid)
        try:
            lock.acquire(LOOK_WITHIN, cancel_check=lambda: is_locked(path))
        except filelock.Timeout:
            pid = file.read(64).decode("ascii", "replace").strip()
            raise LockHeld(f"process {pid}" if pid else "") from None
        except OSError as error:
            if error.errno not in NO_FLOCK:
                raise
            claim = take_claim(path)
            _write_pid(file.fileno())
            return claim
    return lock


def take_claim(path: Path, timeout: float = 0.0) -> filelock.BaseFileLock:
    """Lock ``path`` by creating the file ``NAME.claim`` beside it, within ``timeout`` seconds.

    The claim of a dead process is removed. One from another machine or container is always respected.

    Raises:
        LockHeld: There is another claim.
        OSError: The folder cannot be written.
    """
    import filelock

    # A state folder of 0.11.0 or earlier has its claims as NAME.claim.HOST.TABLE.PID.START.RANDOM.
    for stored in path.parent.glob(f"{path.name}.claim.*.{'[0-9a-f]' * 16}.*.*.*"):
        host, _, pid = stored.name.split(".")[-5:-2]
        raise LockHeld(f"process {pid} on {host}", stored)
    file = path.with_name(f"{path.name}.claim")
    claim = filelock.SoftFileLock(file, thread_local=False)
    try:
        # The first attempt may only remove a stale claim.
        claim.acquire(max(timeout, 0.2))
    except filelock.Timeout:
        raise LockHeld(f"process {claim.pid}" if claim.pid else "", file) from None
    return claim


def _write_pid(descriptor: int) -> None:
    if re.fullmatch(rb"[\d\0]*\n?", os.pread(descriptor, 64, 0)):  # Any other content is a user's.
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)


def is_locked(path: Path) -> bool:
    """Return whether a process holds a lock file. Unlike an attempt to take it, this needs no right to write."""
    try:
        pid = int(path.read_bytes()[:20])
        inode = path.stat().st_ino
        if LOCKS.exists():  # The kernel's list is preferred, because trying the lock can delay a starting node.
            return any("FLOCK" in line and f":{inode} " in line for line in LOCKS.read_text().splitlines())
        with path.open("rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # Closing the file releases it.
            except OSError as error:
                return _is_running(pid) if error.errno in NO_FLOCK else True
    except OSError, ValueError, OverflowError:
        pass
    return False


def _is_running(pid: int) -> bool:
    import psutil

    return pid > 0 and bool(psutil.pid_exists(pid))
