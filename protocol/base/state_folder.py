"""The state folder, which holds a process's identity, commits, checkpoints and event log across restarts.

A lock ensures that only one process uses a folder at a time.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import re
from pathlib import Path
from types import TracebackType

from .errors import AtollError, ResourceError, StateError, StateLocked

LOCK_FILE = "lock"
# Matches the temporary file that disk.replace_file leaves behind if its process is killed.
HALF_WRITTEN = re.compile(r"\..+\.\d+\.tmp")


def state_home() -> Path:
    """Return the root of the default state folders: ``$XDG_STATE_HOME/atoll``, or else ``~/.local/state/atoll``.

    Raises:
        StateError: The user has no home folder.
    """
    base = os.environ.get("XDG_STATE_HOME")
    if base and os.path.isabs(base):  # The XDG specification says to ignore relative paths.
        return Path(base) / "atoll"
    try:
        return Path.home() / ".local" / "state" / "atoll"
    except RuntimeError:
        raise StateError(
            "this user has no home folder to keep state in; name a folder with --state, or set XDG_STATE_HOME"
        ) from None


def default_state(run_id: bytes | str, prefix: str = "") -> Path:
    """Return a run's default state folder in :func:`state_home`: ``prefix`` plus 12 hex digits of the run id."""
    text = run_id.hex() if isinstance(run_id, bytes) else run_id
    return state_home() / f"{prefix}{text[:12]}"


class StateFolder:
    """Creates and locks a state folder. Use it as a context manager, or call :meth:`close`.

    Temporary files that a killed process left in the folder or its direct subfolders are removed.

    Raises:
        StateLocked: Another process holds the folder.
        StateError: The folder cannot be used.
        ResourceError: The disk is full or read-only.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            path.mkdir(parents=True, exist_ok=True)
            self._lock: int | None = os.open(path / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise folder_error(path, error) from error
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(self._lock, 64, 0).decode("ascii", "replace").strip()
            self.close()
            if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                raise folder_error(path, error) from error
            who = f" (process {holder})" if holder else ""
            raise StateLocked(
                f"the state folder {path} is in use by another atoll process{who}; "
                "stop that one, or give this one its own folder with --state"
            ) from None
        try:
            os.ftruncate(self._lock, 0)
            os.pwrite(self._lock, f"{os.getpid()}\n".encode(), 0)
        except OSError as error:
            self.close()
            raise folder_error(path, error) from error
        for leftover in [*path.glob(".*.tmp"), *path.glob("*/.*.tmp")]:
            if HALF_WRITTEN.fullmatch(leftover.name):
                # A leftover file is harmless, so failing to remove it is not an error.
                with contextlib.suppress(OSError):
                    leftover.unlink()

    def close(self) -> None:
        """Release the lock. Calling this again has no effect."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def __enter__(self) -> StateFolder:
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, tb: TracebackType | None) -> None:
        self.close()


def folder_error(path: Path, error: OSError) -> AtollError:
    """Convert an ``OSError`` about the state folder ``path`` into an atoll error that names the remedy."""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return ResourceError(f"no space left on the disk of {path}; free some, or choose another folder with --state")
    if error.errno == errno.EROFS:
        return ResourceError(f"{path} is on a read-only file system; choose another folder with --state")
    if error.errno in (errno.EACCES, errno.EPERM):
        return StateError(f"no permission to write to {path}; change its owner, or choose another folder with --state")
    if error.errno in (errno.ENOTDIR, errno.EEXIST):
        return StateError(f"{path} is not a folder (or a parent of it is a file); choose another folder with --state")
    return StateError(f"cannot use the state folder {path}: {error.strerror or error}; choose another with --state")
