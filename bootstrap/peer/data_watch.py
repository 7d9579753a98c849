"""Keeps a bootstrap peer from serving data files that have changed since it verified them."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from atoll.protocol.base.errors import DataError
from atoll.protocol.base.printable import printable
from atoll.protocol.sync.data_pieces import SharedRange, hasher_of
from atoll.protocol.sync.file_list import hash_range
from atoll.protocol.sync.files import FileServer
from atoll.protocol.wire.transport import Transport

LOOK_EVERY = 5.0
"""Seconds between two looks at the files. Each :data:`FILES_PER_SECOND` files add a second."""
FILES_PER_SECOND = 2000

Stamp = tuple[int, int, int] | None
"""The inode, the size and the time of the last change of a file, or None if it is missing."""
_UNVERIFIED: Stamp = (0, 0, 0)
"""A stamp that no file has, so that the next look hashes the file."""


@dataclass
class _File:
    stamp: Stamp
    pieces: dict[SharedRange, Callable[[], Any]] = field(default_factory=dict)
    """Each piece with the hash function of its digest."""
    lists: dict[SharedRange, set[object]] = field(default_factory=dict)
    """The ``data.files`` of the phases that need each piece."""
    wrong: set[SharedRange] = field(default_factory=set)
    """The pieces that no longer have their pinned hashes."""


class DataWatch:
    """Serves pieces of the organiser's files for as long as they have their pinned hashes.

    Args:
        transport: Runs the work on the disk.
        server: Serves the pieces.
        warn: Tells the organiser.
    """

    def __init__(self, transport: Transport, server: FileServer, warn: Callable[[str], None]) -> None:
        self._transport = transport
        self._server = server
        self._warn = warn
        self._files: dict[Path, _File] = {}
        self._changed: set[Path] = set()

    def has_changed(self, table: Mapping[str, Any]) -> bool:
        """Return whether some of the data of a ``[data]`` table is not served now."""
        files = (self._files[path] for path in self._changed)
        return any(table.get("files") in file.lists[piece] for file in files for piece in file.wrong)

    async def add(self, pieces: Iterable[SharedRange], table: Mapping[str, Any], verified_since: int) -> None:
        """Serve the pieces of a ``[data]`` table, which were verified after this value of :func:`time.time_ns`."""
        pieces = list(pieces)
        stamps = await self._transport.offload_writing(_stamps, {piece.path for piece in pieces})
        for piece in pieces:
            stamp = stamps[piece.path]
            # A file that was changed after its verification began may differ from what was verified.
            is_verified = stamp is not None and stamp[2] < verified_since
            file = self._files.setdefault(piece.path, _File(stamp if is_verified else _UNVERIFIED))
            file.pieces[piece] = hasher_of(table)
            file.lists.setdefault(piece, set()).add(table.get("files"))
            file.wrong.discard(piece)
            self._server.add(*piece)

    def forget(self, table: Mapping[str, Any]) -> None:
        """Stop watching the files for a ``[data]`` table, because the server now has its own copy of that data."""
        for file in self._files.values():
            for piece, lists in file.lists.items():
                lists.discard(table.get("files"))
                if not lists:
                    file.pieces.pop(piece, None)
                    file.wrong.discard(piece)

    async def run(self) -> None:
        """Hash each file again when it has been written to. It never returns."""
        while True:
            await asyncio.sleep(LOOK_EVERY + len(self._files) / FILES_PER_SECOND)
            stamps = await self._transport.offload_writing(_stamps, list(self._files)) if self._files else {}
            changed = [path for path, stamp in stamps.items() if stamp != self._files[path].stamp]
            for path in changed:
                self._files[path].stamp = stamps[path]
                await self._verify(self._files[path])
            self._tell(changed)

    async def _verify(self, file: _File) -> None:
        for piece, hasher in list(file.pieces.items()):
            if await self._transport.offload_writing(_is_intact, piece, hasher):
                file.wrong.discard(piece)
                self._server.add(*piece)
            else:
                file.wrong.add(piece)
                self._server.discard(piece.digest, piece.path)

    def _tell(self, checked: list[Path]) -> None:
        """Note which of the files that were just hashed are wrong, and warn of those that were not before."""
        wrong = [path for path in checked if self._files[path].wrong]
        new = sorted(set(wrong) - self._changed)
        if new:
            more = f" and {len(new) - 1:,} more" if len(new) > 1 else ""
            self._warn(
                f"the data has changed since the run was signed ({printable(str(new[0]))}{more}), so this server no "
                "longer serves that part, and nodes that need it wait; restore it, or give the run the new data with "
                "`atoll run set ADDRESS --data PATH`"
            )
        self._changed = self._changed.difference(checked).union(wrong)


def _stamps(paths: Iterable[Path]) -> dict[Path, Stamp]:
    stamps: dict[Path, Stamp] = {}
    for path in paths:
        try:
            status = path.stat()
            stamps[path] = (status.st_ino, status.st_size, status.st_ctime_ns)
        except OSError:
            stamps[path] = None
    return stamps


def _is_intact(piece: SharedRange, hasher: Callable[[], Any]) -> bool:
    try:
        return hash_range(piece.path, hasher(), piece.offset, piece.size) == piece.digest
    except OSError, DataError:
        return False
