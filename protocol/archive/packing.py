"""Moves a history's old commits from their own files into packs."""

import contextlib
from collections.abc import Callable

from atoll.protocol.base.disk import Disk
from atoll.protocol.base.errors import CheckpointError, PeerMisbehaved
from atoll.protocol.storage.commit_log import set_aside

from .packs import Packed, pack_name, pack_of, read_index, write_pack
from .reader import Key, Reader, key_of


class Packer:
    """Writes the packs of one history. Methods block, and only one caller at a time may use them."""

    def __init__(self, disk: Disk, reader: Reader, warn: Callable[[str], None]) -> None:
        self._disk = disk
        self._reader = reader
        self._warn = warn
        self._tried: set[Key] = set()
        """The commits that could not be packed, because they are damaged or the disk refused. A restart tries again."""

    def pack_next(self, height: int) -> bool:
        """Write the oldest pack that lacks commits, and return whether there was one.

        The pack of ``height`` and the one before are left open, because forks still add to them.
        """
        due = [key for key in self._reader.loose() if key not in self._tried]
        number = pack_of(min(due).height) if due else pack_of(height)
        if number >= pack_of(height) - 1:
            return False
        keys = {key for key in due if pack_of(key.height) == number}
        self._tried |= keys
        moved = self._write(number, keys)
        self._reader.note_packed(number, moved)
        for key in moved:
            self._disk.remove(key.name("lineage", "body"))
            if moved[key].is_signed:  # Otherwise its votes have arrived meanwhile.
                self._disk.remove(key.name("lineage"))
        self._tried -= moved.keys()
        return True

    def _write(self, number: int, keys: set[Key]) -> dict[Key, Packed]:
        """Write a pack with what it had before and with the intact commits among ``keys``, and return those."""
        name = pack_name(number)
        try:
            before = {key_of(entry): (entry, offset) for entry, offset in read_index(self._disk, number)}
        except CheckpointError as error:
            set_aside(self._disk, name, str(error), self._warn)
            before = {}
        moved = {}
        for key in sorted(keys):
            with contextlib.suppress(PeerMisbehaved):
                if (stored := self._reader.get(key)) is not None:
                    moved[key] = Packed(stored.link(), stored.is_signed, len(stored.data))

        def read(key: Key, entry: Packed) -> bytes:
            if key not in moved:
                # Damaged bytes are kept, so that a verifier can still name their commit.
                return self._disk.read(name, before[key][1], entry.size).ljust(entry.size, b"\0")
            stored = self._reader.get(key)
            if stored is None or len(stored.data) != entry.size:
                raise PeerMisbehaved("it has changed meanwhile")
            return stored.data

        entries = {key: entry for key, (entry, _) in before.items()} | moved
        if moved:
            write_pack(self._disk, number, list(entries.values()), map(read, entries, entries.values(), strict=False))
        return moved
