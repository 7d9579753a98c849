"""``resting/1``, with which a newcomer that rests offers its seat to those who wait (docs/spec/seats.md)."""

import asyncio
import contextlib
from collections.abc import Callable, Iterable

from atoll.protocol.base.errors import TransportError
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.requests import ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

PROTOCOL = "resting/1"
TIMEOUT = 10.0
TELL_EVERY = 20.0
RESTS_FOR = 3 * TELL_EVERY
"""The seconds for which a notice holds. It cannot be withdrawn, so those who wait always get the chance to ask."""


async def serve_resting(transport: Transport, on_resting: Callable[[PeerId], None]) -> None:
    """Start answering :func:`tell_resting`."""

    async def reply(peer: PeerId, request: None) -> bytes:
        on_resting(peer)
        return encode(True)

    await serve_requests(transport, PROTOCOL, None, reply, admits=transport.admission.admits, limit=32, timeout=TIMEOUT)


async def tell_resting(transport: Transport, servers: Iterable[PeerId]) -> None:
    """Tell the servers that this newcomer rests. Repeat that every :data:`TELL_EVERY` seconds."""

    async def tell(server: PeerId) -> None:
        with contextlib.suppress(TransportError):
            await ask(transport, server, PROTOCOL, None, bool, limit=32, timeout=TIMEOUT)

    await asyncio.gather(*map(tell, servers))
