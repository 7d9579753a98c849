"""The log of a run's commits and their averaged chunks, with one file per commit.

Each file is named ``log/<height, 12 digits>-<first 16 hex digits of the id>.commit``. Its integers are big-endian
uint32::

    "ATLLOG1\n", length of the commit, number of chunks, length of each chunk, commit, chunks, BLAKE3

The final hash covers everything before the chunks, and the commit's body holds a hash of each chunk. A log of several
gigabytes can therefore be opened without reading all of it, and damage is detected when the affected bytes are used. A
damaged file is moved to ``damaged/`` and reported, and is never fatal. Forks can have several commits at one height, so
chains are followed through parent ids.

:class:`Unlogged` is an in-memory log for the commits that could not be written to disk.
"""

import struct
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate

from blake3 import blake3

from atoll.protocol.base.disk import Buffer, Disk, MemoryDisk
from atoll.protocol.base.errors import AtollError, CheckpointError, PeerMisbehaved
from atoll.protocol.rules.commits import position_of
from atoll.protocol.rules.position import Position
from atoll.protocol.wire.messages import MAX_CHUNKS, Commit, Head, decode, encode, hash_of

MAGIC = b"ATLLOG1\n"
MAX_COMMIT = 128 * 1024 * 1024
"""Maximum size in bytes of a commit that is read. It is enough for a million chunks and their contributors."""
KEEP_DAMAGED = 4
"""Number of damaged files to keep for inspection. Older ones are removed."""
MOST = 64
"""Maximum number of commits in :class:`Unlogged`."""
ROOM = 2
"""Bytes per model parameter that :class:`Unlogged` may use, so that a full disk does not also exhaust memory."""
LEAST_ROOM = 64 << 20
"""Bytes that :class:`Unlogged` may use however small the model is."""
_SIZES = struct.Struct(">8sII")
_HASH = 32


@dataclass(frozen=True)
class LogEntry:
    """The in-memory index entry of a logged commit."""

    position: Position
    parent: bytes
    state: bytes
    """The state digest at the parent commit."""
    name: str
    commit_at: int
    commit_size: int
    commit_hash: bytes
    """BLAKE3 hash of the encoded commit. It is needed because the commit id does not cover the votes."""
    offsets: tuple[int, ...]
    """The file offset of each chunk, followed by the end of the last chunk."""
    hashes: bytes
    """The concatenated chunk hashes, 32 bytes each."""

    @property
    def id(self) -> bytes:
        return self.position.head.id

    @property
    def head(self) -> Head:
        return self.position.head


class CommitLog:
    """The commits on one disk. Methods may be called from any thread.

    Args:
        disk: The state folder.
        run_id: The run that the commits must belong to.
        warn: Called with a message for each damaged file.
    """

    def __init__(self, disk: Disk, run_id: bytes, warn: Callable[[str], None]) -> None:
        self._disk = disk
        self._run = run_id
        self._warn = warn
        self._entries: dict[bytes, LogEntry] = {}
        self._guard = threading.RLock()
        for name in disk.names("log"):
            try:
                entry = read_entry(disk, name, run_id)
            except (OSError, CheckpointError) as error:
                set_aside(disk, name, str(error), warn)
            else:
                self._entries[entry.id] = entry

    def append(self, commit: Commit, chunks: Sequence[Buffer]) -> LogEntry:
        """Write a commit and its averaged chunks, durably and atomically. Appending it again does nothing.

        Raises:
            DiskFull: There is no space.
            ValueError: The number of chunks does not match the body, or the commit belongs to another run.
        """
        body = commit.body
        if len(chunks) != len(body.chunks) or body.run != self._run:
            raise ValueError(f"{len(chunks)} chunks for a commit of {len(body.chunks)}, or another run's commit")
        with self._guard:
            known = self._entries.get(hash_of(body))
        if known is not None:
            return known
        entry = write_entry(self._disk, commit, chunks)
        with self._guard:
            self._entries[entry.id] = entry
        return entry

    def get(self, commit_id: bytes) -> LogEntry | None:
        """Return a commit's index entry, or None if it is not in the log."""
        with self._guard:
            return self._entries.get(commit_id)

    def entries(self) -> list[LogEntry]:
        """Return all commits, including forks, sorted by height and id."""
        with self._guard:
            return sorted(self._entries.values(), key=lambda entry: (entry.head.height, entry.id))

    def commit(self, commit_id: bytes) -> Commit | None:
        """Read a commit from disk. Returns None if it is missing or damaged."""
        data = self.commit_bytes(commit_id)
        return None if data is None else _decode(data)

    def commit_bytes(self, commit_id: bytes) -> bytes | None:
        """Read a commit's canonical encoding from disk. Returns None if it is missing or damaged."""
        entry = self.get(commit_id)
        if entry is None:
            return None
        return self._read(entry, entry.commit_at, entry.commit_size, entry.commit_hash, "the commit changed on disk")

    def find_chunk(self, chunk_hash: bytes) -> tuple[Head, bytes] | None:
        """Return the newest commit that contains the averaged chunk with this hash, and the verified chunk, or None."""
        for entry in reversed(self.entries()):
            at = _find(entry.hashes, chunk_hash)
            if at is not None:
                data = self._chunk(entry, at)
                if data is not None:
                    return entry.head, data
        return None

    def chunks(self, commit_id: bytes) -> list[bytes]:
        """Read and verify all averaged chunks of a commit.

        Raises:
            CheckpointError: The commit is not in the log, or its file is damaged and has been set aside.
        """
        entry = self.get(commit_id)
        if entry is None:
            raise CheckpointError(f"commit {commit_id.hex()[:16]} is not in the log")
        chunks = []
        for at in range(len(entry.offsets) - 1):
            data = self._chunk(entry, at)
            if data is None:
                raise CheckpointError(f"the log of commit {commit_id.hex()[:16]} is damaged; fetch it again from peers")
            chunks.append(data)
        return chunks

    def _chunk(self, entry: LogEntry, at: int) -> bytes | None:
        start, end = entry.offsets[at], entry.offsets[at + 1]
        wanted = entry.hashes[at * _HASH : (at + 1) * _HASH]
        return self._read(entry, start, end - start, wanted, f"chunk {at} does not match its hash")

    def _read(self, entry: LogEntry, start: int, size: int, wanted: bytes, reason: str) -> bytes | None:
        """Return a part of a commit's file if it has the hash ``wanted``. Otherwise, drop the file for ``reason``."""
        try:
            data = self._disk.read(entry.name, start, size)
            if blake3(data).digest() == wanted:
                return data
        except OSError as error:
            reason = str(error)
        self._drop(entry, reason)
        return None

    def _drop(self, entry: LogEntry, reason: str) -> None:
        with self._guard:
            # Another thread may have found the same damage, or pruned the file between the lookup and the read.
            if self._entries.get(entry.id) is not entry:
                return
            del self._entries[entry.id]
        set_aside(self._disk, entry.name, reason, self._warn)

    def chain(self, commit_id: bytes, first: int = 0) -> list[LogEntry]:
        """Return the chain that ends in ``commit_id``, oldest first, from height ``first`` or from the last gap."""
        with self._guard:
            found = []
            entry = self._entries.get(commit_id)
            while entry is not None and entry.head.height >= first:
                found.append(entry)
                entry = self._entries.get(entry.parent)
        return found[::-1]

    def above(self, bases: Iterable[bytes]) -> dict[bytes, LogEntry]:
        """Return the commits that descend from one of the given ids. ``NO_DIGEST`` stands for the start of the run."""
        reached = set(bases)
        found = {}
        for entry in self.entries():
            if entry.parent in reached:
                reached.add(entry.id)
                found[entry.id] = entry
        return found

    def prune(self, below: int) -> None:
        """Remove all commits whose height is less than ``below``."""
        with self._guard:
            old = [entry for entry in self._entries.values() if entry.head.height < below]
            for entry in old:
                del self._entries[entry.id]
        for entry in old:
            self._disk.remove(entry.name)


class Unlogged(CommitLog):
    """An in-memory log of the newest commits that could not be written to disk.

    A peer with a full disk may be needed for a quorum. The others then have to catch up to its head, and it may be the
    only peer that has the commits leading there. The latest commit is always kept, whatever its size.

    Args:
        run_id: The run that the commits belong to.
        parameters: Number of model parameters, which sets the memory limit.
        warn: Called with a message for each damaged commit.
    """

    def __init__(self, run_id: bytes, parameters: int, warn: Callable[[str], None]) -> None:
        super().__init__(MemoryDisk(), run_id, warn)
        self._room = max(ROOM * parameters, LEAST_ROOM)

    def keep(self, commit: Commit, chunks: Sequence[Buffer]) -> None:
        """Add a commit and its averaged chunks, evicting the lowest commits if a limit is exceeded."""
        if self.get(hash_of(commit.body)) is not None:
            return
        size = sum(map(len, chunks))
        for count, entry in enumerate(reversed(self.entries()), 2):
            size += entry.offsets[-1]
            if count > MOST or size > self._room:
                self.prune(entry.head.height + 1)
                break
        self.append(commit, chunks)


def read_entry(disk: Disk, name: str, run_id: bytes) -> LogEntry:
    """Read and check the part of a commit file that precedes its chunks.

    Raises:
        CheckpointError: The file is damaged or belongs to another run.
        OSError: The file cannot be read.
    """
    size = disk.size(name)
    magic, commit_size, count = _unpack_sizes(disk.read(name, 0, _SIZES.size))
    if magic != MAGIC or count > MAX_CHUNKS or commit_size > MAX_COMMIT:
        raise CheckpointError("not a commit file of this version")
    commit_at = _SIZES.size + 4 * count
    front = disk.read(name, 0, commit_at + commit_size)
    if len(front) != commit_at + commit_size:
        raise CheckpointError(f"truncated at {size} bytes")
    lengths = struct.unpack_from(f">{count}I", front, _SIZES.size)
    offsets = tuple(accumulate(lengths, initial=len(front)))
    if size != offsets[-1] + _HASH:
        raise CheckpointError(f"{size} bytes instead of {offsets[-1] + _HASH}")
    if disk.read(name, offsets[-1], _HASH) != blake3(front).digest():
        raise CheckpointError("the hash does not match")
    commit = _decode(front[commit_at:])
    if commit.body.run != run_id:
        raise CheckpointError(f"a commit of run {commit.body.run.hex()[:12]}, this is {run_id.hex()[:12]}")
    entry = _entry_of(commit, name, front[commit_at:], commit_at, offsets)
    if name != _name_of(entry.head):
        raise CheckpointError(f"holds commit {entry.id.hex()[:16]} of height {entry.head.height}")
    return entry


def write_entry(disk: Disk, commit: Commit, chunks: Sequence[Buffer]) -> LogEntry:
    """Write the file of a commit and its averaged chunks, durably and atomically."""
    body, data = commit.body, encode(commit)
    lengths = [len(chunk) for chunk in chunks]
    front = _SIZES.pack(MAGIC, len(data), len(chunks)) + struct.pack(f">{len(chunks)}I", *lengths) + data
    offsets = tuple(accumulate(lengths, initial=len(front)))
    position = position_of(body, hash_of(body))
    entry = _entry_of(commit, _name_of(position.head), data, len(front) - len(data), offsets)
    disk.write(entry.name, [front, *chunks, blake3(front).digest()])
    return entry


def set_aside(disk: Disk, name: str, reason: str, warn: Callable[[str], None]) -> None:
    """Move a damaged file to ``damaged/``, remove the oldest files there, and report it through ``warn``."""
    kept = f"damaged/{name.rpartition('/')[2]}"
    try:
        if disk.size(name) < 0:
            warn(f"{name} has disappeared from {disk}; going on without it")
            return
        disk.rename(name, kept)
        others = [other for other in disk.names("damaged") if other != kept]
        for old in others[: max(0, len(others) + 1 - KEEP_DAMAGED)]:
            disk.remove(old)
    except (AtollError, OSError) as error:
        warn(f"{name} in {disk} is damaged ({reason}) and cannot be moved away ({error}); going on without it")
    else:
        warn(f"{name} in {disk} is damaged ({reason}); moved to {kept}, going on without it")


def _name_of(head: Head) -> str:
    return f"log/{head.height:012d}-{head.id.hex()[:16]}.commit"


def _unpack_sizes(data: bytes) -> tuple[bytes, int, int]:
    if len(data) != _SIZES.size:
        raise CheckpointError(f"truncated at {len(data)} bytes")
    magic, size, count = _SIZES.unpack(data)
    return magic, size, count


def _decode(data: bytes) -> Commit:
    try:
        commit = decode(data, Commit)
    except PeerMisbehaved as error:
        raise CheckpointError(str(error)) from None
    if encode(commit) != data:
        raise CheckpointError("the commit is not in its canonical form")
    return commit


def _entry_of(commit: Commit, name: str, data: bytes, commit_at: int, offsets: tuple[int, ...]) -> LogEntry:
    body = commit.body
    if len(offsets) != len(body.chunks) + 1:
        raise CheckpointError(f"{len(offsets) - 1} chunks for a commit of {len(body.chunks)}")
    return LogEntry(
        position=position_of(body, hash_of(body)),
        parent=body.parent,
        state=body.state,
        name=name,
        commit_at=commit_at,
        commit_size=len(data),
        commit_hash=blake3(data).digest(),
        offsets=offsets,
        hashes=b"".join(entry.hash for entry in body.chunks),
    )


def _find(hashes: bytes, wanted: bytes) -> int | None:
    at = hashes.find(wanted)
    # A match that straddles two hashes is a coincidence, so keep searching.
    while at >= 0 and at % _HASH:
        at = hashes.find(wanted, at + 1)
    return at // _HASH if at >= 0 else None
