"""Incomplete checkpoints: unfinished downloads and the remains of damaged checkpoints.

Both are state files in ``incoming/`` in which only some blobs are valid. The valid blobs are recognised by their
hashes, so a download reuses whatever is on disk and fetches only the rest from peers.
"""

from collections.abc import Iterable

import msgspec
from blake3 import blake3

from atoll.protocol.base.disk import Buffer, Disk
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.position import Position

from .checkpoints import INCOMING, Checkpoint, Checkpoints, Meta, blob_span, read_blob, split, stem_of, write_blob


class Download:
    """A checkpoint that is being downloaded blob by blob, in any order.

    A download survives a restart. A new download finds the blobs that are already on disk by their hashes, in any
    interrupted, damaged or complete checkpoint. If ``incoming/`` has a file of the right size, that file is
    overwritten, so starting again needs no extra space.
    """

    def __init__(self, disk: Disk, checkpoints: Checkpoints, position: Position, digest: bytes, hashes: bytes) -> None:
        self._disk, self._checkpoints, self._layout = disk, checkpoints, checkpoints.layout
        self._position, self._digest, self._all = position, digest, hashes
        self._hashes = split(hashes)
        self._count = 2 * self._layout.count
        if len(self._hashes) != self._count:
            raise ValueError(f"{len(self._hashes)} hashes for {self._count} blobs")
        front = checkpoints.header(position.head.id)
        self._data_at, self._size = len(front), len(front) + 8 * self._layout.parameters
        stem = f"{INCOMING}/{stem_of(position.head)}"
        self._name, self._note = f"{stem}.safetensors", f"{stem}.json"
        self._here = [False] * self._count
        for name in self._begin(aside=f"{stem}.unreadable.safetensors"):
            self._copy(name, self._missing())
        for held in checkpoints.all():
            theirs = split(held.hashes)
            self._copy(held.name, [index for index in self._missing() if theirs[index] == self._hashes[index]])
        # The file may come from another checkpoint or from a crash, so rewrite its header.
        disk.patch(self._name, 0, front)
        description = checkpoints.description(position, digest, hashes)
        if not self._noted(description):
            disk.write(self._note, [description])
        for name in disk.names(INCOMING):
            if name not in (self._name, self._note):
                disk.remove(name)

    def _begin(self, aside: str) -> list[str]:
        """Find or create the file to fill, and return the other files that may hold some of the blobs.

        Args:
            aside: The name to move this checkpoint's file to if part of it is unreadable, because overwriting a bad
                sector may not repair it.
        """
        disk = self._disk
        here = self._look(self._name)
        if here is None and self._fits(self._name):
            disk.rename(self._name, aside)
        others = [name for name in disk.names(INCOMING) if name != self._name and self._fits(name)]
        for name in reversed(others):
            if here is None and name != aside:
                here = self._look(name)
                if here is not None:
                    disk.rename(name, self._name)
        if here is None:
            disk.allocate(self._name, self._size)
        else:
            self._here = here
        return [name for name in others if self._fits(name)]

    def _fits(self, name: str) -> bool:
        """Return whether the file exists and has the size of a state file."""
        try:
            return self._disk.size(name) == self._size
        except OSError:
            return False

    def _look(self, name: str) -> list[bool] | None:
        """Return which blobs in a file are valid, or None if the file has the wrong size or is partly unreadable."""
        try:
            return _present(self._disk, name, self._data_at, self._layout, self._hashes) if self._fits(name) else None
        except OSError:
            return None

    def _noted(self, description: bytes) -> bool:
        """Return whether the metadata file is already written. A full disk would have no room for a second copy."""
        try:
            return self._disk.size(self._note) >= 0 and self._disk.read(self._note) == description
        except OSError:
            return False

    def _missing(self) -> list[int]:
        return [index for index, here in enumerate(self._here) if not here]

    def _copy(self, name: str, wanted: Iterable[int]) -> None:
        """Copy the wanted blobs from another state file, if their hashes match."""
        for index in wanted:
            try:
                blob = read_blob(self._disk, name, self._data_at, self._layout, index)
            except OSError:
                continue
            if blake3(blob).digest() == self._hashes[index]:
                self.write(index, blob)

    def have(self, index: int) -> bool:
        """Return whether a blob is already on disk."""
        return self._here[index]

    def write(self, index: int, blob: Buffer) -> None:
        """Write a blob. The caller must have verified its hash."""
        write_blob(self._disk, self._name, self._data_at, self._layout, index, blob)
        self._here[index] = True

    def finish(self) -> Checkpoint:
        """Turn the download into a checkpoint. Raises :class:`ValueError` if blobs are missing."""
        missing = self._here.count(False)
        if missing:
            raise ValueError(f"{missing} of {self._count} blobs are missing")
        self._disk.sync(self._name)
        target = self._name.replace(f"{INCOMING}/", "checkpoints/")
        self._checkpoints.mark_taken(target)
        self._disk.rename(self._name, target)
        return self._checkpoints.describe(self._position, self._digest, self._all, target, note=self._note)


def bytes_missing(disk: Disk, checkpoints: Checkpoints, commit_id: bytes) -> int:
    """Return how many bytes a download of this checkpoint would fetch. This reads all of its partial file, if any."""
    layout = checkpoints.layout
    whole = 8 * layout.parameters
    for note in disk.names(INCOMING):
        if not note.endswith(f"-{commit_id.hex()[:16]}.json"):
            continue
        try:
            hashes = split(bytes.fromhex(msgspec.json.decode(disk.read(note), type=Meta).hashes))
            name = note.removesuffix(".json") + ".safetensors"
            here = _present(disk, name, len(checkpoints.header(commit_id)), layout, hashes)
        except OSError, ValueError, IndexError, msgspec.MsgspecError:
            break  # the file is unusable, so the download starts from scratch
        return whole - sum(blob_span(layout, index)[1] for index, there in enumerate(here) if there)
    return whole


def remove_up_to(disk: Disk, height: int) -> None:
    """Remove the incomplete checkpoints up to ``height``, which newer checkpoints have made obsolete."""
    for name in disk.names(INCOMING):
        if name.removeprefix(f"{INCOMING}/") < f"{height + 1:012d}":
            disk.remove(name)


def _present(disk: Disk, name: str, data_at: int, layout: ChunkLayout, hashes: list[bytes]) -> list[bool]:
    """Return which blobs of a state file match the given hashes. Raises :class:`OSError` if it is unreadable."""
    return [
        blake3(read_blob(disk, name, data_at, layout, index)).digest() == hashes[index]
        for index in range(2 * layout.count)
    ]
