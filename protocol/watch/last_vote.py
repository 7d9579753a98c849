"""``last-vote/1``, by which ``atoll status`` learns of a divergence whose nodes have left (docs/spec/watch.md)."""

import asyncio
from collections.abc import Callable, Iterable

from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.requests import ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

PROTOCOL = "last-vote/1"
TIMEOUT = 2.0


async def serve_last_vote(
    transport: Transport, was_diverged: Callable[[], bool], admits: Callable[[PeerId], bool]
) -> None:
    """Start answering :func:`is_divergence_remembered`, one request at a time. ``was_diverged`` may block."""
    turn = asyncio.Lock()

    async def reply(peer: PeerId, request: None) -> bytes:
        async with turn:
            return encode([await transport.offload(was_diverged)])

    await serve_requests(transport, PROTOCOL, None, reply, admits=admits, limit=0, timeout=TIMEOUT)


async def is_divergence_remembered(transport: Transport, servers: Iterable[PeerId]) -> bool:
    """Return whether a server says that the run had diverged when nodes last answered."""
    asking = (
        asyncio.wait_for(ask(transport, server, PROTOCOL, None, tuple[bool], limit=16, timeout=TIMEOUT), TIMEOUT)
        for server in dict.fromkeys(servers)
    )
    answers = await asyncio.gather(*asking, return_exceptions=True)
    return (True,) in answers
