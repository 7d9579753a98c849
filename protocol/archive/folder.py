"""The history in a state folder of an archive or a node, as a source for the verifier. No file is changed."""

import asyncio
import sys
from collections.abc import Callable, Sequence
from itertools import islice
from pathlib import Path
from typing import Self

from blake3 import blake3

from atoll.protocol.base.disk import Disk
from atoll.protocol.base.errors import CheckpointError, PeerMisbehaved
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.storage.anchor_proofs import Lineage
from atoll.protocol.storage.checkpoints import Checkpoints, split
from atoll.protocol.storage.commit_log import read_entry
from atoll.protocol.storage.store import HEAD_FILE, LOST, read_head
from atoll.protocol.wire.messages import NO_DIGEST, Body, Head, better, hash_of, head_of

from .history import HISTORY_FOLDER, INITIAL_FILE, STORE_FOLDER, read_initial
from .reader import Key, Reader, ReadOnlyDisk, Stored
from .verifier import Part, Problem


class LocalHistory:
    """Reads a history from disks. :class:`~.verifier.Source` documents the methods.

    Args:
        disks: An archive's history, if there is one, and then the store. Damaged checkpoints are set aside unless the
            disks are read-only.
        manifest: The run's manifest.
    """

    def __init__(self, disks: Sequence[Disk], manifest: Manifest) -> None:
        self._disks = disks
        self._manifest = manifest
        self._reader = Reader(disks, manifest.run_id)
        self._named = [(disk, name) for disk in disks for name in disk.names("checkpoints") if name.endswith(".json")]
        self._checkpoints = [Checkpoints(disk, manifest.run_id, manifest.layout, lambda _: None) for disk in disks]

    @classmethod
    def open(cls, folder: Path, manifest: Manifest) -> Self:
        """Read the state folder of an archive or a node, which may be running."""
        return cls([ReadOnlyDisk(folder / HISTORY_FOLDER), ReadOnlyDisk(folder / STORE_FOLDER)], manifest)

    async def index(self) -> tuple[Key, list[Key]]:
        checkpoints = [Key.of(held.head.height, held.id) for kept in self._checkpoints for held in kept.all()]
        try:
            head = read_head(self._disks[-1])
        except OSError, CheckpointError:
            head = LOST
        if head == LOST:
            return self._reader.below(sys.maxsize), checkpoints
        head = self._best_from(head)
        return Key.of(head.height, head.id), checkpoints

    def _best_from(self, recorded: Head) -> Head:
        """Return the best stored head that the anchor does not rule out.

        The ``head`` file lags behind the commits after a crash or a full disk, and in a copy of a running peer.
        """
        keys = {self._reader.below(sys.maxsize), *self._reader.loose()}
        heads = [self._head_at(key) for key in keys if key.height >= recorded.height]
        rivals = [head for head in heads if head is not None and better(head, recorded)]
        anchor = Lineage(self._disks[-1], list, lambda _: None).anchor if rivals else None
        best = recorded
        for head in sorted(rivals, key=lambda head: -head.height):
            if better(head, best) and (anchor is None or self._may_descend(head, anchor.head)):
                best = head
        return best

    def _head_at(self, key: Key) -> Head | None:
        """Return the head after a stored commit, or None if it has no votes or is damaged."""
        stored = self._reader.get(key)
        if stored is None or not stored.is_signed:
            return None
        try:
            body = stored.commit().body
        except PeerMisbehaved:
            return None
        return head_of(body, hash_of(body))

    def _may_descend(self, head: Head, anchored: Head) -> bool:
        """Return False if the stored chain of ``head`` has another commit than the anchored one at its height."""
        key = Key.of(head.height, head.id)
        while key.height > anchored.height and (links := self._reader.links(key)):
            link = links[min(key.height - anchored.height, len(links)) - 1]
            key = Key(link.height - 1, link.parent)
        return key.height != anchored.height or key == Key.of(anchored.height, anchored.id)

    async def commits(self, key: Key, count: int) -> list[Stored]:
        return list(islice(self._reader.walk(key), count))

    async def averages(self, key: Key, body: Body) -> list[bytes] | None:
        return self._reader.averages(key)

    async def checkpoint(self, key: Key, on_blob: Callable[[int, bytes], None]) -> bool:
        for kept in self._checkpoints:
            for held in [held for held in kept.all() if Key.of(held.head.height, held.id) == key]:
                try:
                    for index in range(2 * kept.layout.count):
                        on_blob(index, kept.blob(held, index))
                        await asyncio.sleep(0)
                except OSError:
                    continue  # It has just been pruned, or damage() has reported it.
                return True
        return False

    async def initial(self) -> GlobalState | None:
        disk = self._disks[0]
        if (held := self._checkpoints[0].get(NO_DIGEST)) is not None:
            return self._checkpoints[0].read(held)
        return read_initial(disk, self._manifest) if disk.size(INITIAL_FILE) >= 0 else None

    async def damage(self, on_progress: Callable[[int, int], None]) -> list[Problem]:
        files = [*((disk, name) for disk in self._disks for name in disk.names("log")), *self._named]
        found, store = [], self._disks[-1]
        try:
            read_head(store)
        except FileNotFoundError:
            pass
        except (OSError, CheckpointError) as error:
            found.append(Problem.at((await self.index())[0], "commit", f"{store}/{HEAD_FILE} is damaged: {error}"))
        for done, (disk, name) in enumerate(files, 1):
            key, is_log = Key.in_name(name), name.startswith("log/")
            try:
                if key is not None and (problem := (self._in_log if is_log else self._in_checkpoint)(disk, name, key)):
                    found.append(problem)
            except (OSError, CheckpointError, PeerMisbehaved) as error:
                if key is not None and disk.size(name) >= 0:  # Otherwise a running peer has pruned the file.
                    part: Part = "commit" if is_log else "checkpoint"
                    found.append(Problem.at(key, part, f"{disk}/{name} is damaged: {error}"))
            on_progress(done, len(files))
            await asyncio.sleep(0)
        return found

    def _in_log(self, disk: Disk, name: str, key: Key) -> Problem | None:
        entry = read_entry(disk, name, self._manifest.run_id)
        for index, wanted in enumerate(split(entry.hashes)):
            start, end = entry.offsets[index : index + 2]
            if blake3(disk.read(name, start, end - start)).digest() != wanted:
                return Problem.at(key, "averages", f"averaged chunk {index} in {disk}/{name} does not match its hash")
        return None

    def _in_checkpoint(self, disk: Disk, name: str, key: Key) -> Problem | None:
        kept = self._checkpoints[self._disks.index(disk)]
        held = next((held for held in kept.all() if held.meta_name == name), None)
        if held is None:
            raise CheckpointError("it does not match its hash or its state file")
        for index, wanted in enumerate(split(held.hashes)):
            if blake3(kept.blob(held, index)).digest() != wanted:
                return Problem.at(key, "checkpoint", f"blob {index} in {disk}/{held.name} does not match its hash")
        return None
