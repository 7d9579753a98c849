"""Where a peer keeps bytes that must survive a crash: a folder on disk, or memory that plays one.

The store of a run (:mod:`atoll.protocol.storage.store`) is the same on both. Names are relative, with ``/`` between
folder and file; one level of folders. Every method may be called from any thread. Errors are those of
:func:`disk_error`, but a missing file is ``FileNotFoundError`` and a file that cannot be read is ``OSError``: both
are ordinary to the store, which reports and goes on.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from pathlib import Path

from .errors import AtollError, DiskFull, ResourceError, StateError
from .filesystem import sync_folder
from .state_folder import StateFolder, folder_error

Buffer = bytes | bytearray | memoryview
FOLDERS = ("log", "checkpoints", "taken", "incoming", "lineage", "damaged")
TEMPORARY = ".tmp"
_WHOLE = 1 << 62
SYNC_EVERY = 64 << 20
"""Bytes written to a file before the disk is waited for, which then is never far behind."""
REFUSED = (ResourceError, StateError)
"""What a write to a disk raises that is full, broken, read-only or another's (:func:`disk_error`). No run ends of that:
it goes on, and says what was not kept."""


class Disk(ABC):
    """Named byte strings that survive a crash, each replaced whole or not at all."""

    @abstractmethod
    def names(self, folder: str) -> list[str]:
        """The files in a folder, as ``folder/file``, sorted."""

    @abstractmethod
    def size(self, name: str) -> int:
        """Bytes of a file; -1 when there is none."""

    @abstractmethod
    def read(self, name: str, offset: int = 0, length: int = _WHOLE) -> bytes:
        """At most ``length`` bytes from ``offset``; fewer at the end of the file."""

    @abstractmethod
    def write(self, name: str, pieces: Iterable[Buffer]) -> None:
        """Write or replace a file, atomically and durably: after a crash it is there whole, or as it was before."""

    @abstractmethod
    def allocate(self, name: str, size: int) -> None:
        """Make a file of ``size`` bytes to be filled by :meth:`patch`, its space reserved. Replaces an older one."""

    @abstractmethod
    def patch(self, name: str, offset: int, data: Buffer) -> None:
        """Overwrite bytes in place. Neither atomic nor durable; :meth:`sync` makes it durable."""

    @abstractmethod
    def sync(self, name: str) -> None:
        """Make what was patched durable."""

    @abstractmethod
    def rename(self, old: str, new: str) -> None:
        """Rename, durably; replaces ``new``."""

    @abstractmethod
    def remove(self, name: str) -> None:
        """Remove a file; nothing happens when there is none."""

    @abstractmethod
    def hurry(self, seconds: float) -> None:
        """This process is about to end: :meth:`write` leaves the rest to the operating system, as durable as whoever
        reads it can check, and ends with a :class:`ResourceError` when from now on so many seconds were spent in it."""

    @abstractmethod
    def close(self) -> None:
        """Let the place go. Idempotent."""


class FolderDisk(Disk):
    """A private folder (mode 0700), locked for this process.

    Raises :class:`~atoll.protocol.base.errors.StateLocked` when another process holds it, and the errors of
    :func:`disk_error` when it cannot be used.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._left: float | None = None
        """Seconds that writing may still take; None: as many as it needs."""
        self._hurried = 0.0
        """Since when, on the monotonic clock."""
        with self._errors():
            path.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._lock = StateFolder(path)
        try:
            with self._errors():
                path.chmod(0o700)
                for folder in FOLDERS:
                    (path / folder).mkdir(exist_ok=True, mode=0o700)
                for leftover in [*path.glob(f"*{TEMPORARY}"), *path.glob(f"*/*{TEMPORARY}")]:
                    leftover.unlink()
        except BaseException:
            self._lock.close()
            raise

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise disk_error(self.path, error) from error

    def names(self, folder: str) -> list[str]:
        with self._errors():
            found = os.listdir(self.path / folder)
        return sorted(f"{folder}/{name}" for name in found if not name.endswith(TEMPORARY))

    def size(self, name: str) -> int:
        try:
            return (self.path / name).stat().st_size
        except FileNotFoundError:
            return -1

    def read(self, name: str, offset: int = 0, length: int = _WHOLE) -> bytes:
        descriptor = os.open(self.path / name, os.O_RDONLY | os.O_CLOEXEC)
        try:
            left = min(length, max(0, os.fstat(descriptor).st_size - offset))
            pieces = []
            while left > 0:
                piece = os.pread(descriptor, min(left, 1 << 30), offset)
                if not piece:
                    break
                pieces.append(piece)
                offset += len(piece)
                left -= len(piece)
            return pieces[0] if len(pieces) == 1 else b"".join(pieces)
        finally:
            os.close(descriptor)

    def write(self, name: str, pieces: Iterable[Buffer]) -> None:
        target = self.path / name
        temporary = target.with_name(target.name + TEMPORARY)
        began = time.monotonic()
        with self._errors():
            try:
                descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
                try:
                    behind = 0
                    for piece in pieces:
                        if self._left is not None and self._spent(began) > self._left:
                            raise ResourceError(
                                f"the disk of {self.path} is too slow to write it before this process ends"
                            )
                        _write_all(descriptor, piece)
                        behind += memoryview(piece).nbytes
                        if behind >= SYNC_EVERY:
                            self._flush(descriptor)
                            behind = 0
                    self._flush(descriptor)
                finally:
                    os.close(descriptor)
                os.replace(temporary, target)
            except BaseException:
                with contextlib.suppress(OSError):
                    temporary.unlink(missing_ok=True)
                raise
            finally:
                if self._left is not None:
                    self._left -= self._spent(began)
            if self._left is None:
                sync_folder(target.parent)

    def hurry(self, seconds: float) -> None:
        self._hurried = time.monotonic()
        self._left = seconds

    def _spent(self, began: float) -> float:
        """Seconds that count of a write that began then."""
        return time.monotonic() - max(began, self._hurried)

    def _flush(self, descriptor: int) -> None:
        if self._left is None:
            os.fsync(descriptor)

    def allocate(self, name: str, size: int) -> None:
        with self._errors():
            flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
            descriptor = os.open(self.path / name, flags, 0o600)
            try:
                _reserve(descriptor, size)
            except BaseException:
                with contextlib.suppress(OSError):
                    (self.path / name).unlink()
                raise
            finally:
                os.close(descriptor)

    def patch(self, name: str, offset: int, data: Buffer) -> None:
        with self._errors():
            descriptor = os.open(self.path / name, os.O_WRONLY | os.O_CLOEXEC)
            try:
                os.lseek(descriptor, offset, os.SEEK_SET)
                _write_all(descriptor, data)
            finally:
                os.close(descriptor)

    def sync(self, name: str) -> None:
        with self._errors():
            descriptor = os.open(self.path / name, os.O_RDWR | os.O_CLOEXEC)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

    def rename(self, old: str, new: str) -> None:
        with self._errors():
            os.replace(self.path / old, self.path / new)
            for folder in {str(Path(old).parent): None, str(Path(new).parent): None}:
                sync_folder(self.path / folder)

    def remove(self, name: str) -> None:
        with self._errors():
            (self.path / name).unlink(missing_ok=True)

    def close(self) -> None:
        self._lock.close()

    def __str__(self) -> str:
        return str(self.path)


class MemoryDisk(Disk):
    """A disk in memory, for the simulated network and for peers that keep nothing.

    capacity: bytes that fit, or None for no limit. failing: the error number with which whatever would change it ends,
    and with EIO reading too; 0 for none. The object outlives its store, as a disk outlives a process; give
    it to the next :class:`~atoll.protocol.storage.store.Store` to play a restart, or damage ``files`` to play an old
    disk.
    """

    def __init__(self, capacity: int | None = None) -> None:
        self.files: dict[str, bytes | bytearray] = {}
        self.capacity = capacity
        self.failing = 0
        self._guard = threading.Lock()

    def _refuse(self, number: int) -> None:
        if number:
            raise disk_error(Path(str(self)), OSError(number, os.strerror(number)))

    def _check_readable(self) -> None:
        if self.failing == errno.EIO:
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def _put(self, name: str, data: bytes | bytearray) -> None:
        self._refuse(self.failing)
        with self._guard:
            if self.capacity is not None:
                used = sum(len(held) for other, held in self.files.items() if other != name)
                if used + len(data) > self.capacity:
                    self._refuse(errno.ENOSPC)
            self.files[name] = data

    def names(self, folder: str) -> list[str]:
        with self._guard:
            return sorted(name for name in self.files if name.startswith(folder + "/"))

    def size(self, name: str) -> int:
        self._check_readable()
        held = self.files.get(name)
        return -1 if held is None else len(held)

    def read(self, name: str, offset: int = 0, length: int = _WHOLE) -> bytes:
        self._check_readable()
        held = self.files.get(name)
        if held is None:
            raise FileNotFoundError(name)
        return bytes(memoryview(held)[offset : offset + length])

    def write(self, name: str, pieces: Iterable[Buffer]) -> None:
        self._put(name, b"".join(pieces))

    def allocate(self, name: str, size: int) -> None:
        self._put(name, bytearray(size))

    def patch(self, name: str, offset: int, data: Buffer) -> None:
        self._refuse(self.failing)
        held = self.files[name]
        if not isinstance(held, bytearray):
            held = self.files[name] = bytearray(held)
        held[offset : offset + len(data)] = data

    def sync(self, name: str) -> None:
        pass

    def rename(self, old: str, new: str) -> None:
        self._refuse(self.failing)
        with self._guard:
            self.files[new] = self.files.pop(old)

    def remove(self, name: str) -> None:
        self._refuse(self.failing)
        with self._guard:
            self.files.pop(name, None)

    def hurry(self, seconds: float) -> None:
        pass

    def close(self) -> None:
        pass

    def __str__(self) -> str:
        return "memory"


def disk_error(path: Path, error: OSError) -> AtollError:
    """The error of this project for an operating system's complaint; :class:`DiskFull` when space ran out."""
    # EFBIG: the process's own limit of file size, or the file system's, which to us is the same as no space.
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        reason = "file size limit reached" if error.errno == errno.EFBIG else "no space left on the disk"
        return DiskFull(f"{reason} of {path}; free some, or choose another place with --state")
    if error.errno == errno.EIO:
        return ResourceError(
            f"the disk of {path} reports input/output errors; check it, or choose another with --state"
        )
    return folder_error(path, error)


def replace_file(target: Path, data: bytes, *, durable: bool = False) -> None:
    """Write or replace a file as a whole: whoever reads it, and whatever happens, finds the old or the new one.

    Links stay, and so do permissions. What is no regular file (``/dev/stdout``, a pipe) is written to. durable: also
    after a power cut. Raises OSError, and leaves nothing of the new one then.
    """
    try:
        found = target.stat()
    except FileNotFoundError:
        found = None
    if found is not None and _write_into(target, found, data):
        return
    target = Path(os.path.realpath(target))
    temporary = target.with_name(f".{target.name}.{os.getpid()}{TEMPORARY}")
    try:
        with temporary.open("wb") as file:
            file.write(data)
            if found is not None:
                with contextlib.suppress(OSError):
                    os.fchmod(file.fileno(), stat.S_IMODE(found.st_mode))
            if durable:
                file.flush()
                os.fsync(file.fileno())
        temporary.replace(target)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink(missing_ok=True)
        raise
    if durable:
        sync_folder(target.parent)


def _write_into(target: Path, found: os.stat_result, data: bytes) -> bool:
    """Write to what must not be replaced; False when it is a file like others."""
    for number in (1, 2):
        if os.path.samestat(found, os.fstat(number)):  # what this process prints to, a regular file perhaps
            _write_all(number, data)
            return True
    if stat.S_ISREG(found.st_mode):
        return False
    with target.open("wb", buffering=0) as file:
        _write_all(file.fileno(), data)
    return True


def temporary_home() -> Path:
    """Where temporary files go. Raises :class:`ResourceError` where there is no such place."""
    try:
        return Path(tempfile.gettempdir())
    except OSError as error:
        raise ResourceError(
            f"there is no place for temporary files ({error.strerror or error}); free some space, or set TMPDIR to a "
            "folder that can be written"
        ) from None


@contextlib.contextmanager
def temporary_folder(prefix: str) -> Iterator[Path]:
    """A folder that is gone at the end. Raises :class:`ResourceError`.

    Outside of the event loop that works in it: threads that nobody waits for may still write there when a task is
    cancelled, and the end of a loop waits for them.
    """
    home = temporary_home()
    try:
        folder = tempfile.TemporaryDirectory(prefix=prefix, dir=home, ignore_cleanup_errors=True)
    except OSError as error:
        raise ResourceError(
            f"cannot make a temporary folder in {home}: {error.strerror}; free some space there, or set TMPDIR to a "
            "folder that can be written"
        ) from None
    with folder as path:
        yield Path(path)


def _write_all(descriptor: int, piece: Buffer) -> None:
    view = memoryview(piece).cast("B")
    while view.nbytes:
        view = view[os.write(descriptor, view[: 1 << 30]) :]


def _reserve(descriptor: int, size: int) -> None:
    """Make the file ``size`` bytes long, its blocks reserved where the system can, so that space runs out now."""
    if size and hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(descriptor, 0, size)
            return
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS):
                raise
    os.ftruncate(descriptor, size)
