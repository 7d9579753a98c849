"""File system calls that differ between Pythons, or that drives such as network, FUSE and FAT ones do not support.

It also sets aside what is in the way, because atoll deletes or replaces only what it wrote.
"""

import contextlib
import errno
import hashlib
import itertools
import os
from pathlib import Path

UNSUPPORTED = frozenset({errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.EPERM})
"""The error numbers with which file systems reject a call that they do not implement."""


def sync_file(descriptor: int) -> None:
    """Flush an open file to the disk, if its file system supports that.

    Raises:
        OSError: The disk failed or is full.
    """
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise


def sync_folder(folder: Path) -> None:
    """Make new and renamed entries of ``folder`` survive a power cut, if its file system can sync folders.

    Raises:
        OSError: The disk failed or is full.
    """
    try:
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno not in UNSUPPORTED | {errno.EACCES, errno.EBADF, errno.EISDIR}:
            raise


def check_visible(path: Path) -> None:
    """Raise :class:`OSError` if the system refuses to say whether ``path`` exists, as in another user's folder.

    ``Path.exists``, ``is_file`` and ``is_dir`` would return False.
    """
    with contextlib.suppress(FileNotFoundError, NotADirectoryError, ValueError):
        os.lstat(path)


def folder_digest(folder: Path) -> str:
    """Return a SHA-256 of the names and contents of a folder's files, without Python's bytecode."""
    hasher = hashlib.sha256()
    for file in sorted(folder.rglob("*")):
        name = file.relative_to(folder)
        if file.is_file() and "__pycache__" not in name.parts:
            hasher.update(bytes(name) + hashlib.sha256(file.read_bytes()).digest())
    return hasher.hexdigest()


def unused_path(path: Path) -> Path:
    """Return the first of ``path-1``, ``path-2`` and so on that does not exist."""
    candidates = (path.with_name(f"{path.name}-{number}") for number in itertools.count(1))
    return next(candidate for candidate in candidates if not os.path.lexists(candidate))


def set_aside(path: Path) -> str:
    """Rename a file or folder to ``NAME.kept-N``, and return a warning that says so. Raises :class:`OSError`."""
    kept = path.rename(unused_path(path.with_name(f"{path.name}.kept")))
    return f"atoll needs the name {path}, and has renamed what was there to {kept.name}"
