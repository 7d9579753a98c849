"""The state folder, which holds a process's identity, commits, checkpoints and event log across restarts.

A lock ensures that only one process uses a folder at a time.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
from pathlib import Path
from types import TracebackType

from .errors import AtollError, ResourceError, StateError, StateLocked
from .file_lock import FileLock, LockHeld
from .filesystem import UNSUPPORTED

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
            self._lock = FileLock(path / LOCK_FILE)
        except LockHeld as held:
            who = f" ({held.holder})" if held.holder else ""
            raise StateLocked(
                f"the state folder {path} is in use by another atoll process{who}; "
                f"stop that one, or give this one its own folder with --state{held.advice}"
            ) from None
        except OSError as error:
            raise folder_error(path, error) from error
        for leftover in [*path.glob(".*.tmp"), *path.glob("*/.*.tmp")]:
            if HALF_WRITTEN.fullmatch(leftover.name):
                # A leftover file is harmless, so failing to remove it is not an error.
                with contextlib.suppress(OSError):
                    leftover.unlink()

    def close(self) -> None:
        """Release the lock. Calling this again has no effect."""
        self._lock.close()

    def __enter__(self) -> StateFolder:
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, tb: TracebackType | None) -> None:
        self.close()


def folder_error(path: Path, error: OSError) -> AtollError:
    """Convert an ``OSError`` about the state folder ``path`` into an atoll error that names the remedy."""
    remedy = "choose another folder with --state"
    with contextlib.suppress(StateError):
        if path.is_relative_to(state_home()):
            remedy += " or XDG_STATE_HOME"
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return ResourceError(f"no space left on the disk of {path}; free some, or {remedy}")
    if error.errno == errno.EROFS:
        return ResourceError(f"{path} is on a read-only file system; {remedy}")
    if error.errno in (errno.EACCES, errno.EPERM):
        return StateError(f"no permission to write to {path}; change its owner, or {remedy}")
    if error.errno in (errno.ENOTDIR, errno.EEXIST):
        return StateError(f"{path} is not a folder (or a parent of it is a file); {remedy}")
    if error.errno in UNSUPPORTED:
        return StateError(f"the drive of {path} does not support a file operation ({error.strerror}); {remedy}")
    return StateError(f"cannot use the state folder {path}: {error.strerror or error}; {remedy}")
