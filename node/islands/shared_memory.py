"""The memory that the parent shares with the trainer child.

It holds a page of counters and the weights. A run with overlap adds room for a snapshot. A child that encodes on its
device instead needs a window for reading vectors piece by piece, and room for encoded contributions. If it is not yet
known which kind of child will run, those regions are allocated only when they are reserved.

The memory is anonymous (``memfd_create``, or else an unlinked, fully allocated file) and is passed as a descriptor. It
needs no room in /dev/shm, has no name to clean up, and disappears with the last process that holds it. A node
that offloads and trains on a GPU uses a scratch file instead (:mod:`atoll.protocol.base.vectors`).

The counters have one writer. From its first order on, that is the child, and the parent sends changes as orders. The
parent writes only between two children. Each write fills the unused one of two slots and then switches to it. The
parent can therefore read a consistent set at any time, even if the child is stopped or killed during a write.
"""

import contextlib
import mmap
import os
import tempfile
import time
from dataclasses import dataclass, fields
from operator import attrgetter
from pathlib import Path
from typing import Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from atoll.node.data.tokens.token_mix import BUCKETS
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.host_limits import available_memory
from atoll.protocol.base.process_limits import memory_file
from atoll.protocol.base.vectors import FileMapping, scratch_file
from atoll.protocol.diloco.overlap import left

PAGE = 4096
_ON_DISK = 8
"""The offset of the header byte that is 1 if the memory is a scratch file."""


@dataclass
class Counters:
    """The trainer's progress. :class:`atoll.protocol.averaging.island.Progress` describes the first fields."""

    steps: int = 0
    tokens: int = 0
    units: int = 0
    epoch: int = 0
    """The lease generation that the child is working on. A revocation starts the next one."""
    drawn: int = 0
    """The sample units drawn in this generation. They are counted before their step starts and are never drawn again.
    """
    batch: int = 0
    """The sample units of the last step that was begun."""
    micro_batch: int = 0
    skipped: int = 0
    """The steps skipped for a non-finite gradient since the peer's process started. They add no tokens."""
    consecutive_skips: int = 0
    """The number of consecutive skipped steps since the last update."""
    step_time: float = 0.0
    loss: float = float("nan")
    rate: float = 0.0
    """The learning-rate factor of the last step."""
    begun: float = 0.0
    """The ``time.monotonic()`` at which the current step started or resumed. It is 0 between steps and during an
    interruption."""
    ran: float = 0.0
    """Seconds that the current step had run when it was last interrupted, or 0 if it has not been."""
    took: float = 0.0
    """The duration of the last step in seconds."""
    cpu: float = 0.0
    """The CPU seconds of the last step, summed over all threads."""
    moved: int = 0
    """The number of the last move that was started. If the child dies during a move, the weights are undefined."""
    spent: int = 0
    """The number of the last order that reduced the counters. Later orders have not been applied yet."""

    stepping: float = 0.0
    """The total seconds of all finished steps since the peer's process started."""
    held: float = 0.0
    """The total seconds for which rounds have paused training, excluding the current pause. This covers the time from a
    freeze to the resume (also for saving progress or switching to another head), waiting at the overlap limit, and
    copying or moving the weights."""
    held_since: float = 0.0
    """The ``time.monotonic()`` at which the current pause began, or 0 if there is none."""

    finished: int = 0
    """The sample units of all finished steps since the peer's process started, without those that died with a child."""
    finished_before: int = 0
    """The value of ``finished`` when the child began to work on this lease generation."""

    def hold(self) -> None:
        """Record that a round is pausing training, unless a pause has already begun."""
        self.held_since = self.held_since or time.monotonic()

    def end_hold(self) -> None:
        """End the current pause, if any, and add its duration to ``held``."""
        if self.held_since:
            self.held += time.monotonic() - self.held_since
            self.held_since = 0.0

    def spend(self, number: int, share: float, of: tuple[int, int, int] | None) -> None:
        """Deduct the work that a commit has absorbed (see :func:`atoll.protocol.diloco.overlap.left`).

        Args:
            number: The number of the order.
            share: The share of the work to deduct.
            of: The steps, tokens and units that the share refers to. None means the current counters.
        """
        steps, tokens, units = of or (None, None, None)
        self.steps = left(self.steps, share, steps)
        self.tokens = left(self.tokens, share, tokens)
        self.units = left(self.units, share, units)
        self.spent = number


_Natural = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]


class SavedProgress(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The counters and the unused leases, as ``[start, count]`` pairs, that are saved with the local weights."""

    steps: _Natural
    tokens: _Natural
    units: _Natural
    spans: list[tuple[_Natural, _Natural]]
    history: list[tuple[_Natural, _Natural]] = []
    """The units of the newest steps in those weights, in their order."""


_FIELDS = len(fields(Counters))
_values = attrgetter(*(field.name for field in fields(Counters)))
SLOT = 1024
"""The size in bytes of one slot of counters, and of the header before the first slot."""


WINDOW = 1 << 20
"""The number of float32 elements in the window."""


class SharedMemory:
    """A mapping of the shared memory.

    Attributes:
        token_mix: The fingerprint of the recent batches. It is a moving average, so a torn read does no harm.
        array: The weights, float32 [parameters].
        frozen: The snapshot, float32 [parameters], or None if it was not requested.
        encoded: The bytes of an encoded contribution. It is empty if none were requested.
        window: A float32 buffer for reading vectors from the device. It is empty if ``encoded`` is.
    """

    def __init__(self, fd: int, parameters: int, *, frozen: bool = False, encoded: int = 0) -> None:
        """Map an existing descriptor. The caller must close it, which does not affect the mapping."""
        self.fd = fd
        self._parameters, self._frozen, self._encoded = parameters, frozen, encoded
        self._reserved: bool | None = None
        """The ``encodes`` argument of the last :meth:`reserve`, or None before the first."""
        self._is_on_disk = os.pread(fd, 1, _ON_DISK) == b"\1"
        self._map = (FileMapping if self._is_on_disk else mmap.mmap)(fd, _size(parameters, frozen, encoded))
        self._writes = np.frombuffer(self._map, np.int64, 1)
        # Every counter is stored as float64, which is exact for integers below 2**53.
        self._slots = [np.frombuffer(self._map, np.float64, _FIELDS, SLOT * (1 + slot)) for slot in range(2)]
        self.token_mix: NDArray[np.float64] = np.frombuffer(self._map, np.float64, BUCKETS, 3 * SLOT)
        self.array: NDArray[np.float32] = np.frombuffer(self._map, np.float32, parameters, PAGE)
        self.frozen: NDArray[np.float32] | None = None
        if frozen:
            self.frozen = np.frombuffer(self._map, np.float32, parameters, PAGE + _whole_pages(4 * parameters))
        end, window = _size(parameters, frozen, 0), min(WINDOW, parameters) if encoded else 0
        self.window: NDArray[np.float32] = np.zeros(0, np.float32)
        self.encoded: NDArray[np.uint8] = np.zeros(0, np.uint8)
        if encoded:
            self.window = np.frombuffer(self._map, np.float32, window, _whole_pages(end))
            self.encoded = np.frombuffer(self._map, np.uint8, encoded, _whole_pages(end) + _whole_pages(4 * window))

    @classmethod
    def create(
        cls, parameters: int, *, frozen: bool = False, encoded: int = 0, folder: Path | None = None
    ) -> SharedMemory:
        """Allocate zeroed shared memory.

        With ``encoded``, only the counters and weights are allocated now, and :meth:`reserve` allocates the rest. With
        a ``folder``, the memory is a scratch file there.

        Raises:
            ResourceError: There is not enough memory.
        """
        size = _size(parameters, frozen, encoded)
        if folder is None:
            # A child needs either the snapshot or the encoding regions, never both.
            _check_room(parameters, max(_size(parameters, frozen, 0), _size(parameters, False, encoded)))
        fd = memory_file("atoll") if folder is None else scratch_file(folder, size)
        if fd is None:
            fd, path = tempfile.mkstemp(prefix="atoll-")
            os.unlink(path)
        try:
            os.ftruncate(fd, size)
            if folder is not None:
                os.pwrite(fd, b"\1", _ON_DISK)
            elif hasattr(os, "posix_fallocate"):
                os.posix_fallocate(fd, 0, _size(parameters, False, 0) if encoded else size)
            memory = cls(fd, parameters, frozen=frozen, encoded=encoded)
        except (OSError, ValueError) as error:
            os.close(fd)
            raise ResourceError(
                f"no memory for {parameters} parameters ({size / 2**20:.0f} MiB shared with the trainer): {error}"
            ) from None
        memory.write(Counters())
        return memory

    def reserve(self, *, encodes: bool) -> None:
        """Allocate the encoding regions if the child ``encodes``, or else the snapshot. Raises
        :class:`ResourceError`."""
        end = _size(self._parameters, self._frozen, 0)
        start = _whole_pages(end) if encodes else PAGE + 4 * self._parameters
        stop = _size(self._parameters, self._frozen, self._encoded) if encodes else end
        if not self._encoded or start >= stop or encodes == self._reserved or not hasattr(os, "posix_fallocate"):
            return
        if self._is_on_disk:
            return  # All of the file was reserved when it was created.
        _check_room(self._parameters, stop - start)
        try:
            os.posix_fallocate(self.fd, start, stop - start)
        except OSError as error:
            raise ResourceError(
                f"no memory for rounds of {self._parameters} parameters ({(stop - start) / 2**20:.0f} MiB shared with "
                f"the trainer): {error}"
            ) from None
        self._reserved = encodes

    def release(self) -> None:
        """Free the encoding regions, if the system supports that. No later child may use them."""
        start = -(-_size(self._parameters, self._frozen, 0) // mmap.PAGESIZE) * mmap.PAGESIZE
        if self._encoded and start < len(self._map) and hasattr(mmap, "MADV_REMOVE"):
            with contextlib.suppress(OSError):
                self._map.madvise(mmap.MADV_REMOVE, start, len(self._map) - start)

    def write(self, counters: Counters) -> None:
        """Publish all counters at once. One writer at a time."""
        writes = int(self._writes[0]) + 1
        self._slots[writes % 2][:] = _values(counters)
        self._writes[0] = writes

    @property
    def writes(self) -> int:
        """The number of times that the counters have been written. It rises while the child is working."""
        return int(self._writes[0])

    def read(self) -> Counters:
        """Return the last completely written set of counters."""
        while True:
            writes = int(self._writes[0])
            values = self._slots[writes % 2].tolist()
            # The writer uses the other slot until its next write is complete.
            if int(self._writes[0]) == writes:
                typed: list[Any] = [int(v) if kind else v for kind, v in zip(_INTEGER, values, strict=True)]
                return Counters(*typed)

    def close(self) -> None:
        """Close the descriptor. The mapping lives as long as its arrays do. Calling this twice is safe."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def _whole_pages(size: int) -> int:
    return -(-size // PAGE) * PAGE


def _size(parameters: int, frozen: bool, encoded: int) -> int:
    size = PAGE + (_whole_pages(4 * parameters) if frozen else 0) + 4 * parameters
    if encoded:
        size = _whole_pages(size) + _whole_pages(4 * min(WINDOW, parameters)) + encoded
    return size


def _check_room(parameters: int, size: int) -> None:
    """Raise :class:`ResourceError` if fewer than ``size`` bytes are free. Allocating them would trigger the kernel's
    out-of-memory killer instead of returning an error."""
    if size > (free := available()):
        raise ResourceError(
            f"no memory for {parameters} parameters: {size / 2**20:.0f} MiB are to be shared with the trainer, "
            f"{free / 2**20:.0f} MiB are free; free some, or join a run with a smaller model"
        )


def available() -> float:
    """Return the number of bytes that can safely be allocated, within the machine's and the container's limits."""
    return available_memory()


_INTEGER = [field.type is int for field in fields(Counters)]
