"""The file in a state folder that holds a peer's own badge and what it knows about the run's tickets."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.messages import decode, encode
from atoll.protocol.wire.ticket import Badge, Entry, Revocation
from atoll.protocol.wire.transport import Transport

from .ticket_book import MAX_ENTRIES, TicketBook


class _Stored(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, tag="tickets 1"):
    badge: Badge | None
    entries: list[Entry]


class TicketFile:
    """Loads and saves the file, which contains no secret.

    Args:
        folder: The state folder, or None for a peer that stores nothing.
        run_id: The run's id. It is part of the name, so that the folder of another run is not damaged by mistake.
    """

    def __init__(self, folder: Path | None, run_id: bytes) -> None:
        self._path = None if folder is None else folder / f"tickets-{run_id.hex()[:12]}"

    def exists(self) -> bool:
        """Return whether a peer has stored tickets of this run in the folder."""
        return self._path is not None and self._path.exists()

    def load(self, book: TicketBook, warn: Callable[[str], None]) -> Badge | None:
        """Add the stored entries to ``book``, and return the peer's own badge. Damage is reported to ``warn``."""
        fix = "they are fetched from other nodes again, and a node may need its invitation"
        try:
            data = self._read()
            if data is None:
                return None
            stored = decode(data, _Stored)
        except (OSError, PeerMisbehaved) as error:
            warn(f"the invitations in {self._path} cannot be read ({getattr(error, 'strerror', 'damaged')}); {fix}")
            return None
        damaged: list[Entry] = []
        own_badge = [] if stored.badge is None else [stored.badge]
        for entry in [*stored.entries, *own_badge]:
            try:
                book.add(entry)
            except PeerMisbehaved:
                damaged.append(entry)
        if damaged:
            warn(f"some of the invitations in {self._path} are damaged; {fix}")
        return None if stored.badge in damaged else stored.badge

    def has_revocations(self) -> bool:
        """Return whether the file holds a revocation, or may have held one before it was damaged."""
        try:
            data = self._read()
            return data is not None and any(isinstance(entry, Revocation) for entry in decode(data, _Stored).entries)
        except OSError, PeerMisbehaved:
            return True

    def save(self, seat: Badge | None, entries: list[Entry]) -> None:
        """Replace the file atomically. ``seat`` is the peer's own badge. Raises :class:`OSError`."""
        self._write(encode(_Stored(seat, entries)))

    def _read(self) -> bytes | None:
        if self._path is None or not self._path.exists():
            return None
        with self._path.open("rb") as file:
            return file.read(1024 * MAX_ENTRIES)

    def _write(self, data: bytes) -> None:
        if self._path is not None:
            replace_file(self._path, data, durable=True)


class TicketSaver:
    """Writes the file when its contents have changed. ``own_badge`` returns the badge to store with the entries."""

    def __init__(
        self,
        transport: Transport,
        file: TicketFile,
        book: TicketBook,
        *,
        own_badge: Callable[[], Badge | None],
        warn: Callable[[str], None],
    ) -> None:
        self._transport = transport
        self._file = file
        self._book = book
        self._own_badge = own_badge
        self._warn = warn
        self._is_saved = True
        self._can_save = True
        """Whether the last attempt to save succeeded. Only the first of several failures causes a warning."""
        self._saving = asyncio.Lock()

    def note_change(self) -> None:
        """Make the next :meth:`save` write the file."""
        self._is_saved = False

    async def save(self) -> bool:
        """Write the file if it is out of date, and return False if that fails. The next call then tries again."""
        async with self._saving:
            if self._is_saved:
                return True
            self._is_saved = True
            try:
                badge = self._own_badge()
                entries = list(self._book.entries.values())
                await self._transport.offload(self._file.save, badge, entries)
            except OSError as error:
                if self._can_save:
                    self._warn(
                        f"the run's invitations could not be saved, and this is retried: {error.strerror or error}"
                    )
                self._is_saved = False
                self._can_save = False
            else:
                self._can_save = True
            return self._can_save
