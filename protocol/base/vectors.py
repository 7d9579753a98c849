"""Allocates the vectors that have one element per model parameter, in RAM or in memory-mapped scratch files.

A scratch file has no name, so it disappears with its last array or with the process, and it is never read again after a
restart. A crash therefore cannot leave a half-updated state on disk. Its pages are file cache, which the kernel writes
out and reclaims when memory is short. Code that walks over a whole vector calls :func:`release` on each piece, so that
the pages do not count towards this process in the meantime.
"""

import mmap
import os
import tempfile
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, Literal, get_args

import numpy as np
from numpy.typing import NDArray

from .disk import REFUSED, disk_error, reserve_space
from .host_limits import available_memory

Floats = NDArray[np.float32]
Role = Literal["weights", "momentum", "residual"]
"""The vectors that a peer keeps for as long as it runs."""
ROLES: tuple[Role, ...] = get_args(Role)

SMALL = 1 << 21
"""A temporary copy of at most this many elements stays in RAM."""
PIECE = 1 << 20
"""The number of elements to process at a time."""
_PAGE_TABLE = 2 << 20
"""The bytes that one page table covers. A page fault may map any cached neighbours within this range."""


class FileMapping(mmap.mmap):
    """A shared mapping of a file on disk. Unmapping its pages loses nothing, because they remain in the file."""

    def __init__(self, descriptor: int, size: int) -> None:
        self.address: int = np.frombuffer(self, np.uint8).ctypes.data


class Vectors:
    """Decides where one peer's vectors live.

    Args:
        folder: The folder for scratch files. With None, everything stays in RAM.
        on_disk: The permanent vectors that live in scratch files. Temporary copies do so unless they are small.
    """

    def __init__(self, folder: Path | None = None, on_disk: Collection[Role] = ()) -> None:
        if on_disk and folder is None:
            raise ValueError("vectors on disk need a folder")
        self.folder = folder
        self.on_disk = frozenset(on_disk)

    def zeros(self, size: int, role: Role | None = None) -> Floats:
        """Return a float32 vector of zeros.

        Args:
            size: The number of elements.
            role: What the vector holds, or None for a temporary copy. A temporary copy for which the disk has no room
                goes into RAM if it fits there.

        Raises:
            DiskFull: The disk has no room. Other failures raise the errors of :func:`.disk.disk_error`.
        """
        if self.folder is None or not (size > SMALL if role is None else role in self.on_disk):
            return np.zeros(size, np.float32)
        try:
            return _mapped(self.folder, size)
        except REFUSED:
            if role is not None or 4 * size > available_memory():
                raise
            return np.zeros(size, np.float32)

    def copy(self, source: Floats, parts: Iterable[slice] | None = None) -> Floats:
        """Return a temporary copy of a vector, or of some ``parts`` of it with zeros in between."""
        copy = self.zeros(len(source))
        for part in (slice(None),) if parts is None else parts:
            copy_into(copy[part], source[part])
        return copy

    def is_placed(self, vector: Floats, role: Role) -> bool:
        """Return whether a vector is where its role belongs."""
        return is_on_disk(vector) == (role in self.on_disk)

    def place(self, vector: Floats, role: Role) -> Floats:
        """Return the vector if it is where its role belongs, and otherwise a copy there."""
        if self.is_placed(vector, role):
            return vector
        placed = self.zeros(len(vector), role)
        copy_into(placed, vector)
        return placed


def scratch_file(folder: Path, size: int) -> int:
    """Create a nameless file of ``size`` zero bytes in ``folder``, and return its descriptor.

    The space is reserved now, because a write to a mapped page for which the disk has no room kills the process.
    """
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            reserve_space(file.fileno(), size)
            return os.dup(file.fileno())
    except OSError as error:
        raise disk_error(folder, error) from error


def is_on_disk(array: NDArray[Any]) -> bool:
    """Return whether an array is a view of a :class:`FileMapping`."""
    return _mapping_of(array) is not None


def release(*arrays: NDArray[Any]) -> None:
    """Unmap the pages of contiguous arrays that live on disk. The values stay the same, and any thread may use them."""
    for array in arrays:
        if (mapping := _mapping_of(array)) is not None and array.size:
            first = array.ctypes.data
            start = max(first // _PAGE_TABLE * _PAGE_TABLE - mapping.address, 0)
            stop = min(-(-(first + array.nbytes) // _PAGE_TABLE) * _PAGE_TABLE - mapping.address, len(mapping))
            try:
                mapping.madvise(mmap.MADV_DONTNEED, start, stop - start)
            except OSError:  # The pages are locked. They stay mapped, which is still correct.
                continue


def pieces(vector: Floats) -> Iterator[Floats]:
    """Yield a vector as consecutive views, and release each one when the caller asks for the next."""
    for start in range(0, len(vector), PIECE):
        piece = vector[start : start + PIECE]
        yield piece
        release(piece)


def copy_into(target: Floats, source: Floats) -> None:
    """Copy a vector into another one of the same length, without mapping the whole of either."""
    for into, piece in zip(pieces(target), pieces(source), strict=True):
        into[:] = piece


def clear(vector: Floats) -> None:
    """Set a vector to zero, without mapping the whole of it."""
    for piece in pieces(vector):
        piece.fill(0)


def _mapped(folder: Path, size: int) -> Floats:
    descriptor = scratch_file(folder, 4 * size)
    try:
        return np.frombuffer(FileMapping(descriptor, 4 * size), np.float32)
    except OSError as error:
        raise disk_error(folder, error) from error
    finally:
        os.close(descriptor)


def _mapping_of(array: NDArray[Any]) -> FileMapping | None:
    owner: object = array
    while isinstance(owner, np.ndarray | memoryview):
        owner = owner.base if isinstance(owner, np.ndarray) else owner.obj
    return owner if isinstance(owner, FileMapping) else None
