"""Exclusive locks between processes, with a fallback for drives that do not support ``flock``."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
import secrets
import socket
import time
from pathlib import Path

from .digest import blake3_digest
from .filesystem import UNSUPPORTED

NO_FLOCK = UNSUPPORTED | {errno.ENOLCK}
"""The error numbers with which a file system rejects ``flock`` altogether."""
LOCKS = Path("/proc/locks")
LOOK_WITHIN = 1.0
"""Seconds within which :func:`is_locked` releases a lock that it has only tried."""
_HELD = (errno.EWOULDBLOCK, errno.EACCES)
_CLAIM = re.compile(r"\.claim\.([\w-]*)\.([0-9a-f]{16})\.([1-9]\d{0,8})\.(\d+)\.[0-9a-f]{8}", re.ASCII)


class LockHeld(Exception):
    """Another process holds the lock.

    Args:
        holder: A description of that process, or empty if it is unknown.
        claim: Its claim file, if this process cannot tell whether the holder is still running.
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


class FileLock:
    """Takes an exclusive lock on the file ``path`` without waiting, and holds it until :meth:`close`.

    The lock is an ``flock``, which the kernel releases when the process dies, or a :class:`Claim` on drives without it.

    Raises:
        LockHeld: Another process, or another lock in this process, holds it.
        OSError: The file cannot be written.
    """

    def __init__(self, path: Path) -> None:
        with contextlib.ExitStack() as stack:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            stack.callback(os.close, descriptor)
            try:
                _take(descriptor)
            except OSError as error:
                if error.errno in _HELD:
                    pid = os.pread(descriptor, 64, 0).decode("ascii", "replace").strip()
                    raise LockHeld(f"process {pid}" if pid else "") from None
                if error.errno not in NO_FLOCK:
                    raise
                stack.callback(Claim(path).close)
            if re.fullmatch(rb"[\d\0]*\n?", os.pread(descriptor, 64, 0)):  # Any other content is a user's.
                os.ftruncate(descriptor, 0)
                os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
            self._held = stack.pop_all()

    def close(self) -> None:
        """Release the lock. Calling this again has no effect."""
        self._held.close()


class Claim:
    """A lock on ``path`` that only needs to create, list and delete files.

    A process creates an empty file next to ``path`` whose name identifies the process, and then looks for the files of
    others. Of two contenders at least one sees the other, so both may fail but never both succeed. A claim is removed
    only if its process is known to be dead. One from another machine, container or boot is always respected.

    Raises:
        LockHeld: There is another claim.
        OSError: The folder cannot be written.
    """

    def __init__(self, path: Path) -> None:
        host, pid = re.sub(r"[^A-Za-z0-9-]", "_", socket.gethostname())[:64], os.getpid()
        table = _process_table()
        self._file = path.with_name(f"{path.name}.claim.{host}.{table}.{pid}.{_start_time(pid)}.{secrets.token_hex(4)}")
        os.close(os.open(self._file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
        try:
            for other in path.parent.iterdir():
                found = _CLAIM.fullmatch(other.name, len(path.name)) if other.name.startswith(path.name) else None
                if found is None or other == self._file:
                    continue
                if found[2] != table:
                    raise LockHeld(f"process {found[3]} on {found[1]}", other)
                if _is_running(int(found[3]), found[4]):
                    # Without a start time, that may be another process with the same id.
                    raise LockHeld(f"process {found[3]}", other if found[4] == "0" else None)
                other.unlink(missing_ok=True)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Release the claim."""
        with contextlib.suppress(OSError):
            self._file.unlink()


def is_locked(path: Path) -> bool:
    """Return whether a process holds a lock file."""
    try:
        pid = int(path.read_bytes()[:20])
        inode = path.stat().st_ino
        if LOCKS.exists():  # The kernel's list is preferred, because trying the lock can delay a starting node.
            return any("FLOCK" in line and f":{inode} " in line for line in LOCKS.read_text().splitlines())
        with path.open("rb") as file:
            try:
                return not _is_shareable(file.fileno())
            except OSError:  # The drive has no locks.
                return pid > 0 and _is_running(pid, "0")
    except (OSError, ValueError, OverflowError):
        return False


def _is_shareable(descriptor: int) -> bool:
    """Return whether nobody holds a file exclusively. Those who only look take a shared lock for a moment."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in _HELD:
            return False
        raise
    fcntl.flock(descriptor, fcntl.LOCK_UN)
    return True


def _take(descriptor: int) -> None:
    """Lock a file exclusively, and wait only for those who look at it. Raises :class:`OSError`."""
    deadline = time.monotonic() + LOOK_WITHIN
    while True:
        try:
            return fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline or not _is_shareable(descriptor):
                raise
        time.sleep(LOOK_WITHIN / 100)


def _process_table() -> str:
    """Return an id that two processes share only if a process id means the same to both."""
    try:
        where = Path("/proc/sys/kernel/random/boot_id").read_bytes() + os.readlink(b"/proc/self/ns/pid")
    except OSError:
        where = os.fsencode(socket.gethostname())
    return blake3_digest(where).hex()[:16]


def _start_time(pid: int) -> str:
    """Return when a process started, in clock ticks since boot, or "0" if the system does not say."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[19].decode()
    except (OSError, IndexError):
        return "0"


def _is_running(pid: int, started: str) -> bool:
    """Return whether the process still exists. The start time exposes a process id that has been reused."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    return started == "0" or _start_time(pid) in (started, "0")
