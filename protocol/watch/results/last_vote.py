"""``last-vote/1``, by which ``atoll status`` learns of a divergence whose nodes have left (docs/spec/watch.md)."""

from __future__ import annotations

import asyncio
import contextlib
import sqlite3
from collections.abc import Callable, Iterable
from pathlib import Path

from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.requests import ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

from ..history import DIVERGED_QUERY, HISTORY_FILE

PROTOCOL = "last-vote/1"
TIMEOUT = 2.0


def _was_diverged(folder: Path) -> bool:
    """Read a monitor's history, which may be missing or in use."""
    location = f"{(folder / HISTORY_FILE).absolute().as_uri()}?mode=ro&nolock=1"
    with contextlib.suppress(sqlite3.Error), contextlib.closing(sqlite3.connect(location, uri=True)) as db:
        return db.execute(DIVERGED_QUERY).fetchone() is not None
    return False


async def serve_last_vote(transport: Transport, folder: Path, admits: Callable[[PeerId], bool]) -> None:
    """Start answering :func:`is_divergence_remembered` from a state folder, one request at a time."""
    turn = asyncio.Lock()

    async def reply(peer: PeerId, request: None) -> bytes:
        async with turn:
            return encode([await transport.offload(_was_diverged, folder)])

    await serve_requests(transport, PROTOCOL, None, reply, admits=admits, limit=0, timeout=TIMEOUT)


async def is_divergence_remembered(transport: Transport, servers: Iterable[PeerId]) -> bool:
    """Return whether a server says that the run had diverged when nodes last answered."""
    asking = (
        asyncio.wait_for(ask(transport, server, PROTOCOL, None, tuple[bool], limit=16, timeout=TIMEOUT), TIMEOUT)
        for server in dict.fromkeys(servers)
    )
    answers = await asyncio.gather(*asking, return_exceptions=True)  # Released servers do not serve it.
    return (True,) in answers
