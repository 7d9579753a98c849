"""Remembers the display names of a run's peers, also of those that have left, and serves them over ``names/1``.

Commits say what each peer id has contributed, but names are only in peer records, which expire. The leaderboard, the
model card, ``atoll verify`` and ``atoll ticket`` therefore all take their names from here. A name proves nothing.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from itertools import islice
from pathlib import Path

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import TransportError
from atoll.protocol.base.printable import printable
from atoll.protocol.wire.messages import Peer, encode
from atoll.protocol.wire.peer_records import MAX_NAME, Record
from atoll.protocol.wire.requests import ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

PROTOCOL = "names/1"
NAMES_FILE = "names.json"
MAX_NAMES = 20_000
"""The most names in a book. Identities cost nothing, so half of the room is kept for peers that have contributed."""
MAX_BYTES = 8 << 20
TIMEOUT = 10.0
BYTES_PER_SECOND = 100_000.0
"""The budget for serving names to all peers together. Each answer also costs a tenth of a second."""
BURST = 20.0
"""Seconds of the serving budget that may be spent in advance."""


class NameBook:
    """Writes the names in a state folder. A full disk is tolerated silently."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._names = read_names([folder])

    def note(self, records: Iterable[Record]) -> None:
        """Store the names in verified records. A contributor withdraws its name with an empty one."""
        room_for_strangers = MAX_NAMES // 2 - len(self._names)
        names: dict[str, str] = {}
        for record in records:
            is_update = bool(record.name) and record.peer in self._names
            if record.tokens or is_update:
                names[record.peer] = record.name
            elif record.name and room_for_strangers > 0:
                room_for_strangers -= 1
                names[record.peer] = record.name
        self._store(_cleaned(names))

    def add(self, names: Mapping[str, str]) -> None:
        """Store names by peer id. They replace the stored ones, unless they are empty."""
        self._store({peer: name for peer, name in _cleaned(names).items() if name})

    def _store(self, names: Mapping[str, str]) -> None:
        new = {peer: name for peer, name in names.items() if self._names.get(peer, "") != name}
        if not new:
            return
        if len(self._names) >= MAX_NAMES and self._names.keys().isdisjoint(new):
            return  # A full book takes only changes to the names that it has.
        path = self._folder / NAMES_FILE
        stored = read_names([self._folder])  # Another book may have written it since.
        self._names = dict(islice((self._names | stored | new).items(), MAX_NAMES))
        with contextlib.suppress(OSError):
            if not stored and path.is_file():
                path.replace(path.with_suffix(".old"))  # It is damaged, but its owner may be able to repair it.
            replace_file(path, msgspec.json.encode(self._names))


def read_names(folders: Iterable[Path]) -> dict[str, str]:
    """Return the names in state folders by peer id. The first folder wins, and a damaged file counts as empty."""
    names: dict[str, str] = {}
    for path in (folder / NAMES_FILE for folder in folders):
        with contextlib.suppress(OSError, ValueError, msgspec.DecodeError):
            if path.is_file() and path.stat().st_size <= MAX_BYTES:
                names = _parsed(path.read_bytes()) | names
    return names


@lru_cache(maxsize=1)
def _parsed(data: bytes) -> dict[str, str]:
    """Return the names in a file. Cleaning thousands of them is too slow to repeat for every request."""
    return _cleaned(msgspec.json.decode(data.decode("utf-8-sig"), type=dict[Peer, str]))


def _cleaned(names: Mapping[str, str]) -> dict[str, str]:
    """Return names as the page shows them."""
    return {peer: printable(name, MAX_NAME) for peer, name in islice(names.items(), MAX_NAMES)}


async def serve_names(transport: Transport, folder: Path, admits: Callable[[PeerId], bool]) -> None:
    """Start sending the names in a state folder to the peers that ask and are admitted."""
    busy_until = -math.inf

    async def reply(peer: PeerId, request: None) -> bytes | None:
        nonlocal busy_until
        if busy_until - transport.now() > BURST:
            return None
        frame = encode(read_names([folder]))
        busy_until = max(busy_until, transport.now()) + 0.1 + len(frame) / BYTES_PER_SECOND
        return frame

    await serve_requests(transport, PROTOCOL, None, reply, admits=admits, limit=0, timeout=TIMEOUT)


async def fetch_names(transport: Transport, peers: Iterable[PeerId], timeout: float = TIMEOUT) -> dict[str, str]:
    """Return the names that ``peers`` remember, by peer id. The first peer wins, and those that fail are skipped.

    Args:
        transport: The run's transport, not that of a phase or a stage.
        peers: Usually the bootstrap peers, which have seen most of the run.
        timeout: Seconds to wait for them.
    """

    async def names_of(peer: PeerId) -> dict[str, str]:
        with contextlib.suppress(TransportError, TimeoutError):
            async with asyncio.timeout(timeout):
                names = await ask(transport, peer, PROTOCOL, None, dict[Peer, str], limit=MAX_BYTES, timeout=timeout)
                return _cleaned(names)
        return {}

    answers = await asyncio.gather(*(names_of(peer) for peer in peers if peer != transport.peer_id))
    return {peer: name for answer in reversed(answers) for peer, name in answer.items()}
