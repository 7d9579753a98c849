"""Crash-safe file storage, backed by a folder or, in simulations, by memory.

:mod:`atoll.protocol.storage.store` works on either. File names are relative, have at most one folder level and use
``/`` as the separator. Every method may be called from any thread.

Failures raise the errors of :func:`disk_error`, except that reading raises ``FileNotFoundError`` for a missing file and
``OSError`` for an unreadable one. The store expects those two, reports them and continues.
"""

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
from .filesystem import UNSUPPORTED, sync_file, sync_folder
from .private_files import make_private_folder, private_opener, restrict
from .state_folder import StateFolder, folder_error

Buffer = bytes | bytearray | memoryview
FOLDERS = ("log", "checkpoints", "taken", "incoming", "lineage", "damaged")
TEMPORARY = ".tmp"
_WHOLE = 1 << 62
SYNC_EVERY = 64 << 20
"""Large files are synced after this many bytes, so that little unwritten data builds up."""
REFUSED = (ResourceError, StateError)
"""The errors that a write raises when the disk is full, broken, read-only or not writable by this user.

They never end a run: the peer reports what it could not save and continues.
"""


class Disk(ABC):
    """A set of named files that survive a crash. Each write replaces a file atomically."""

    @abstractmethod
    def names(self, folder: str) -> list[str]:
        """Return the sorted names of the files in ``folder``, each as ``folder/file``."""

    @abstractmethod
    def size(self, name: str) -> int:
        """Return the size of a file in bytes, or -1 if it does not exist."""

    def sizes(self, folder: str) -> dict[str, int]:
        """Return the size of each file of :meth:`names`."""
        return {name: self.size(name) for name in self.names(folder)}

    @abstractmethod
    def read(self, name: str, offset: int = 0, length: int = _WHOLE) -> bytes:
        """Read up to ``length`` bytes starting at ``offset``. The result is shorter at the end of the file."""

    @abstractmethod
    def write(self, name: str, pieces: Iterable[Buffer]) -> None:
        """Write a file atomically and durably. After a crash it has either its old or its complete new content."""

    @abstractmethod
    def allocate(self, name: str, size: int) -> None:
        """Create or replace a file of ``size`` bytes and reserve its space. :meth:`patch` then fills it."""

    @abstractmethod
    def patch(self, name: str, offset: int, data: Buffer) -> None:
        """Overwrite bytes in place. The change is not atomic, and is durable only after :meth:`sync`."""

    @abstractmethod
    def sync(self, name: str) -> None:
        """Make the changes from :meth:`patch` durable."""

    @abstractmethod
    def rename(self, old: str, new: str) -> None:
        """Rename a file durably, replacing ``new`` if it exists."""

    @abstractmethod
    def remove(self, name: str) -> None:
        """Remove a file if it exists."""

    @abstractmethod
    def hurry(self, seconds: float) -> None:
        """Switch to fast writes because the process is about to exit.

        From now on :meth:`write` skips fsync, so readers must verify what they load. Once writes have taken ``seconds``
        in total, it raises :class:`ResourceError`.
        """

    @abstractmethod
    def close(self) -> None:
        """Release the storage. Calling this again has no effect."""


class FolderDisk(Disk):
    """A :class:`Disk` in a folder that is locked for this process and, if the drive allows it, private (mode 0700).

    Raises:
        StateLocked: Another process holds the folder.
        AtollError: The folder cannot be used; see :func:`disk_error`.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._left: float | None = None
        """The seconds that writes may still take after :meth:`hurry`, or None if there is no limit."""
        self._hurried = 0.0
        """The monotonic time at which :meth:`hurry` was called."""
        with self._errors():
            make_private_folder(path)
        self._lock = StateFolder(path, kept=("run.json", "head"), folders=FOLDERS)
        try:
            with self._errors():
                restrict(path)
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
        found = []
        with self._errors(), contextlib.suppress(FileNotFoundError):
            found = os.listdir(self.path / folder)
        return sorted(f"{folder}/{name}" for name in found if not name.endswith(TEMPORARY))

    def size(self, name: str) -> int:
        try:
            return (self.path / name).stat().st_size
        except FileNotFoundError:
            return -1

    def sizes(self, folder: str) -> dict[str, int]:
        # A history can have tens of thousands of files, so no path is built for each.
        found = {}
        with self._errors(), contextlib.suppress(FileNotFoundError), os.scandir(self.path / folder) as entries:
            for entry in entries:
                if not entry.name.endswith(TEMPORARY):
                    found[f"{folder}/{entry.name}"] = entry.stat().st_size
        return found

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
        """Return the seconds that a write started at ``began`` has taken since :meth:`hurry` was called."""
        return time.monotonic() - max(began, self._hurried)

    def _flush(self, descriptor: int) -> None:
        if self._left is None:
            sync_file(descriptor)

    def allocate(self, name: str, size: int) -> None:
        with self._errors():
            flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
            descriptor = os.open(self.path / name, flags, 0o600)
            try:
                reserve_space(descriptor, size)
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
                sync_file(descriptor)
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
    """A :class:`Disk` in memory, for simulations and for peers that save nothing.

    The object outlives its store. Pass it to a new :class:`~atoll.protocol.storage.store.Store` to simulate a restart,
    or edit ``files`` to simulate corruption. Set ``failing`` to an error number to make every change fail with it;
    ``EIO`` makes reads fail too, and 0 turns failures off.

    Args:
        capacity: The total size limit in bytes, or None for no limit.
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


def disk_error(path: Path, error: OSError, setting: str = "--state") -> AtollError:
    """Convert an ``OSError`` about ``path`` into an atoll error. Lack of space becomes :class:`DiskFull`.

    ``setting`` is the option or variable that moves ``path``.
    """
    # EFBIG is the file size limit of the process or the file system, which has the same effect as a full disk.
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        reason = "file size limit reached" if error.errno == errno.EFBIG else "no space left on the disk"
        return DiskFull(f"{reason} of {path}; free some, or choose another folder with {setting}")
    if error.errno == errno.EIO:
        return ResourceError(
            f"the disk of {path} reports input/output errors; check it, or choose another with {setting}"
        )
    return folder_error(path, error, setting)


def replace_file(
    target: Path, data: bytes | Iterator[Buffer], *, durable: bool = False, is_private: bool = True
) -> None:
    """Write a file atomically, so that readers always see either the old or the complete new content.

    Symbolic links and permissions are preserved. A target that is not a regular file, such as ``/dev/stdout`` or a
    pipe, is written to directly.

    Args:
        target: The file to create or replace.
        data: The new content, whole or in pieces.
        durable: Sync the file so that it also survives a power cut.
        is_private: Whether a new file is for this user alone. Otherwise it follows the umask, as a user's output does.

    Raises:
        OSError: The write failed. No partial file is left behind.
    """
    try:
        found = target.stat()
    except FileNotFoundError:
        found = None
    pieces = data if isinstance(data, Iterator) else iter([data])
    if found is not None and _write_into(target, found, pieces):
        return
    target = Path(os.path.realpath(target))
    temporary = target.with_name(f".{target.name}.{os.getpid()}{TEMPORARY}")
    opener = private_opener if is_private or found is not None else None
    try:
        with open(temporary, "wb", opener=opener) as file:
            file.writelines(pieces)
            if found is not None:
                with contextlib.suppress(OSError):
                    os.fchmod(file.fileno(), stat.S_IMODE(found.st_mode))
            if durable:
                file.flush()
                sync_file(file.fileno())
        temporary.replace(target)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink(missing_ok=True)
        raise
    if durable:
        sync_folder(target.parent)


def _write_into(target: Path, found: os.stat_result, pieces: Iterable[Buffer]) -> bool:
    """Write directly to a target that must not be replaced. Return False, without writing, for an ordinary file."""
    for number in (1, 2):
        if os.path.samestat(found, os.fstat(number)):  # Our own stdout or stderr, which may be a regular file.
            for piece in pieces:
                _write_all(number, piece)
            return True
    if stat.S_ISREG(found.st_mode):
        return False
    with target.open("wb", buffering=0) as file:
        for piece in pieces:
            _write_all(file.fileno(), piece)
    return True


def temporary_home() -> Path:
    """Return the system's folder for temporary files. Raises :class:`ResourceError` if there is none."""
    try:
        return Path(tempfile.gettempdir())
    except OSError as error:
        raise ResourceError(
            f"there is no folder for temporary files ({error.strerror or error}); free some space, or set TMPDIR to a "
            "folder that can be written"
        ) from None


@contextlib.contextmanager
def temporary_folder(prefix: str) -> Iterator[Path]:
    """Create a temporary folder and remove it on exit. Raises :class:`ResourceError` if it cannot be created.

    Enter this context outside the event loop that uses the folder. Worker threads of a cancelled task may still be
    writing there, and only the shutdown of the loop waits for them.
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


def reserve_space(descriptor: int, size: int) -> None:
    """Extend a file to ``size`` bytes and, if possible, reserve its blocks so that a full disk is noticed now."""
    if size and hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(descriptor, 0, size)
            return
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                raise
    os.ftruncate(descriptor, size)
