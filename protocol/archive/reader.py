"""Reads the commits, averages and checkpoints on a disk as they are stored, without changing any file.

The reader works on a node's store and on an archive's history, which use the same folders. It does not judge or set
aside what it reads, so that a verifier can name the damaged commit.
"""

import contextlib
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from atoll.protocol.base.disk import Buffer, Disk, FolderDisk
from atoll.protocol.base.errors import CheckpointError, PeerMisbehaved, StateError, why_unreadable
from atoll.protocol.storage.commit_log import MAX_COMMIT, read_entry
from atoll.protocol.wire.messages import Body, Commit, decode, encode, hash_of

from .packs import ChainPlace, Packed, pack_in_name, pack_name, pack_of, read_index

SHORT = 8
"""Bytes of a commit id that file names contain."""
_NAME = re.compile(r"[a-z]+/(\d{12})-([0-9a-f]{16})\.(commit|body|json)")


class Key(NamedTuple):
    """Identifies a stored commit by its height and the first :data:`SHORT` bytes of its id."""

    height: int
    short: bytes

    @classmethod
    def of(cls, height: int, commit_id: bytes) -> Key:
        return cls(height, commit_id[:SHORT])

    @classmethod
    def before(cls, body: Body) -> Key:
        """Return the key of a commit's parent."""
        return cls.of(body.height - 1, body.parent)

    @classmethod
    def in_name(cls, name: str) -> Key | None:
        """Return the key in a file name, or None if the file is of another kind."""
        found = _NAME.fullmatch(name)
        return cls(int(found[1]), bytes.fromhex(found[2])) if found else None

    def name(self, folder: str, suffix: str = "commit") -> str:
        """Return the name of this commit's file in a folder."""
        return f"{folder}/{self.height:012d}-{self.short.hex()}.{suffix}"


class Stored(NamedTuple):
    """A commit as it was found, unverified."""

    key: Key
    data: bytes
    """The encoded commit, or empty if its file cannot be read."""
    is_signed: bool = True
    """False if only the body was kept, so that ``data`` has no votes."""

    def commit(self) -> Commit:
        """Decode the commit. Raises :class:`PeerMisbehaved` unless it is the commit that the key names."""
        if not self.data:
            raise PeerMisbehaved("its file is damaged")
        commit = decode(self.data, Commit)
        if encode(commit) != self.data or Key.of(commit.body.height, hash_of(commit.body)) != self.key:
            raise PeerMisbehaved("its content does not match its id")
        return commit

    def link(self) -> ChainPlace:
        """Return the commit's place in its chain. Raises :class:`PeerMisbehaved` like :meth:`commit`."""
        body = self.commit().body
        return ChainPlace(*self.key, Key.before(body).short, body.outer_step)


def unsigned(key: Key, body: bytes) -> Stored:
    """Wrap an encoded body as a commit without votes."""
    try:
        return Stored(key, encode(Commit(decode(body, Body), [])), False)
    except PeerMisbehaved:
        return Stored(key, b"", False)


class ReadOnlyDisk(FolderDisk):
    """A folder that is neither locked nor changed, so that it may be in use or on a read-only drive."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def names(self, folder: str) -> list[str]:
        try:
            return sorted(f"{folder}/{name}" for name in os.listdir(self.path / folder))
        except FileNotFoundError:
            return []
        except OSError as error:
            raise StateError(f"{why_unreadable(self.path / folder, error)}; give a folder that you may read") from None

    def write(self, name: str, pieces: Iterable[Buffer]) -> None:
        pass

    def rename(self, old: str, new: str) -> None:
        pass

    def remove(self, name: str) -> None:
        pass

    def close(self) -> None:
        pass


def read_commit(disks: Sequence[Disk], run_id: bytes, key: Key) -> Stored | None:
    """Return a commit from the first disk that has it, with its votes if they were kept. No folder is listed."""
    found = None
    # A pack is written before the files that it replaces are removed, so it is searched after them.
    for read in (_read_signed, _read_logged, _read_body, _read_packed):
        for disk in disks:
            try:
                stored = read(disk, run_id, key)
            except FileNotFoundError:
                continue  # It is missing, or a running peer has just removed it.
            except OSError, CheckpointError:
                return found or Stored(key, b"")
            if stored is not None and stored.is_signed:
                return stored
            found = found or stored
    return found


def _read_signed(disk: Disk, run_id: bytes, key: Key) -> Stored:
    return Stored(key, disk.read(key.name("lineage"), 0, MAX_COMMIT))


def _read_logged(disk: Disk, run_id: bytes, key: Key) -> Stored | None:
    name = key.name("log")
    if disk.size(name) < 0:
        return None
    entry = read_entry(disk, name, run_id)
    return Stored(key, disk.read(name, entry.commit_at, entry.commit_size))


def _read_body(disk: Disk, run_id: bytes, key: Key) -> Stored:
    return unsigned(key, disk.read(key.name("lineage", "body"), 0, MAX_COMMIT))


def _read_packed(disk: Disk, run_id: bytes, key: Key) -> Stored | None:
    number = pack_of(key.height)
    index = read_index(disk, number)
    for entry, offset in index:
        if key_of(entry) == key:
            data = disk.read(pack_name(number), offset, min(entry.size, MAX_COMMIT))
            if read_index(disk, number) != index:  # A late commit has joined the pack, and moved the others.
                return _read_packed(disk, run_id, key)
            return Stored(key, data, entry.is_signed)
    return None


def key_of(entry: Packed) -> Key:
    return Key(entry.link.height, entry.link.short)


class Reader:
    """Reads commits and averages from disks. Methods block, and may be called from any thread.

    Args:
        disks: The disks, in the order in which they are searched.
        run_id: The run's id.
        folders: The folders to list. In a history, ``lineage`` has every commit.
    """

    def __init__(self, disks: Sequence[Disk], run_id: bytes, folders: Sequence[str] = ("lineage", "log")) -> None:
        self._disks = disks
        self._run = run_id
        # Requests from peers must not cost a listing of the folder.
        names = [name for disk in disks for folder in folders for name in disk.names(folder)]
        self._loose = {key.short: key for key in map(Key.in_name, names) if key is not None}
        """The commits that have a file of their own, including forks."""
        self._packs = {number for number in map(pack_in_name, names) if number is not None}

    def note(self, key: Key) -> None:
        """Record that a commit was added to a disk."""
        self._loose[key.short] = key

    def note_packed(self, number: int, keys: Iterable[Key]) -> None:
        """Record that commits have moved into a pack."""
        self._packs.add(number)
        for key in keys:
            self._loose.pop(key.short, None)

    def loose(self) -> list[Key]:
        """Return the commits that have a file of their own."""
        return list(self._loose.values())

    def packed(self, number: int) -> list[Packed]:
        """Return the index of a pack, which is empty if the pack is missing or damaged."""
        entries = []
        for disk in self._disks:
            with contextlib.suppress(OSError, CheckpointError):
                entries += [entry for entry, _ in read_index(disk, number)]
        return entries

    def _packed_keys(self, lowest: int, highest: int) -> Iterator[Key]:
        """Yield the packed commits from one height to another, highest first."""
        for number in sorted(self._packs, reverse=True):
            if pack_of(lowest) <= number <= pack_of(highest):
                keys = sorted(map(key_of, self.packed(number)), reverse=True)
                yield from (key for key in keys if lowest <= key.height <= highest)

    def find(self, commit_id: bytes, above: int = 0) -> Key | None:
        """Return the key of a commit, or None if it is not stored. Packs are searched down to the height ``above``."""
        short = commit_id[:SHORT]
        packed = (key for key in self._packed_keys(above + 1, sys.maxsize) if key.short == short)
        return self._loose.get(short) or next(packed, None)

    def below(self, height: int) -> Key:
        """Return the highest commit below ``height``, or else the key of the genesis head."""
        loose = max((key for key in self.loose() if key.height < height), default=Key(0, bytes(SHORT)))
        return next(self._packed_keys(loose.height + 1, height - 1), loose)

    def links(self, key: Key) -> list[ChainPlace]:
        """Return a commit's link, and those of its ancestors in the same pack. There are none if it is unreadable."""
        packed = {key_of(entry): entry.link for entry in self.packed(pack_of(key.height))}
        links = []
        while link := packed.get(key):
            links.append(link)
            key = Key(link.height - 1, link.parent)
        with contextlib.suppress(PeerMisbehaved):
            if not links and (stored := self.get(key)) is not None:
                links.append(stored.link())
        return links

    def get(self, key: Key) -> Stored | None:
        """Return a commit, with its votes if they were kept, or None if it is not stored."""
        return read_commit(self._disks, self._run, key)

    def walk(self, key: Key) -> Iterator[Stored]:
        """Yield a commit and its ancestors. After a missing or damaged one, continue with the next lower commit."""
        while key.height > 0:
            stored, parent = self.get(key), None
            if stored is not None:
                yield stored
                with contextlib.suppress(PeerMisbehaved):
                    parent = Key.before(stored.commit().body)
            key = parent or self.below(key.height)

    def averages(self, key: Key, wanted: slice = slice(None)) -> list[bytes] | None:
        """Return a commit's averaged chunks without checking their hashes, or None if they cannot be read."""
        name = key.name("log")
        for disk in self._disks:
            with contextlib.suppress(OSError, CheckpointError):
                offsets = read_entry(disk, name, self._run).offsets
                return [
                    disk.read(name, offsets[at], offsets[at + 1] - offsets[at])
                    for at in range(len(offsets) - 1)[wanted]
                ]
        return None
