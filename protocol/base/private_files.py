"""Keeps a run's data from the other users of a machine, whatever the umask is.

What atoll creates for itself is private from the start. What exists already loses the access of its group and of others
when it is opened, but only if it is atoll's: ``--state`` and ``ATOLL_CACHE`` may name a folder of the user.
"""

import contextlib
import os
import stat
from pathlib import Path

PRIVATE_FILE = 0o600
PRIVATE_FOLDER = 0o700
_NOT_OWNER = stat.S_IRWXG | stat.S_IRWXO


def make_private_folder(folder: Path) -> None:
    """Create a folder and its missing parents for this user alone. Existing ones keep their modes.

    Raises:
        OSError: It cannot be created.
    """
    try:
        folder.mkdir(PRIVATE_FOLDER, exist_ok=True)
    except FileNotFoundError:
        if folder.parent == folder:
            raise
        make_private_folder(folder.parent)
        folder.mkdir(PRIVATE_FOLDER, exist_ok=True)


def private_opener(path: str | Path, flags: int) -> int:
    """The ``opener`` with which :func:`open` creates a file for this user alone."""
    return os.open(path, flags, PRIVATE_FILE)


def restrict(path: Path) -> None:
    """Take the access of its group and of others from a file or folder of atoll's, where that is possible.

    It does nothing if the path is missing, belongs to another user, or is on a drive that is read-only or has no modes.
    A file with several hard links stays as it is too, because they all share one mode.
    """
    with contextlib.suppress(OSError):
        found = path.stat()
        is_linked = stat.S_ISREG(found.st_mode) and found.st_nlink > 1
        if found.st_mode & _NOT_OWNER and found.st_uid == os.geteuid() and not is_linked:
            path.chmod(stat.S_IMODE(found.st_mode) & ~_NOT_OWNER)


def is_general_folder(folder: Path) -> bool:
    """Return whether a folder is not atoll's even while it is empty: the current one, the home, or one like /tmp."""
    for general in (os.curdir, os.path.expanduser("~")):
        with contextlib.suppress(OSError):
            if folder.samefile(general):
                return True
    return bool(folder.stat().st_mode & stat.S_ISVTX)
