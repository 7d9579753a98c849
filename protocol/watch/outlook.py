"""``outlook/1``, with which a server tells others when it expects its run to end (docs/spec/watch.md)."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Annotated

import msgspec

from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.requests import ask, serve_requests
from atoll.protocol.wire.transport import PeerId, Transport

PROTOCOL = "outlook/1"
TIMEOUT = 2.0
LIMIT = 1024
LATEST = 2**35

_Time = Annotated[float, msgspec.Meta(ge=0, le=LATEST)]


class Outlook(msgspec.Struct, frozen=True):
    """What to expect if the nodes come as usual from now on. Times are Unix times, and None if they are unknown."""

    phase: int
    time: _Time
    until: _Time | None = None
    """The run's date."""
    aim: _Time | None = None
    """The end of the last attendance before the date."""
    end: _Time | None = None
    resumes_at: _Time | None = None
    """When the nodes usually come, if a standstill since the last outer step would be an ordinary one."""
    round_seconds: _Time = 0.0
    mean_speed: Annotated[float, msgspec.Meta(ge=0, le=1e30)] = 0.0
    """The tokens per second over a whole week."""
    is_tuned: bool = False
    """Whether the server still fits the budget to the date."""


async def serve_outlook(
    transport: Transport, outlook: Callable[[], Outlook | None], admits: Callable[[PeerId], bool]
) -> None:
    """Start answering :func:`ask_outlook` for the peers that ``admits`` accepts."""

    async def reply(peer: PeerId, request: None) -> bytes:
        return encode([outlook()])

    await serve_requests(transport, PROTOCOL, None, reply, admits=admits, limit=0, timeout=TIMEOUT)


async def ask_outlook(transport: Transport, servers: Iterable[PeerId]) -> Outlook | None:
    """Return the outlook of the first other server that has one."""

    async def ask_server(peer: PeerId) -> Outlook | None:
        (outlook,) = await ask(transport, peer, PROTOCOL, None, tuple[Outlook | None], limit=LIMIT, timeout=TIMEOUT)
        return outlook

    peers = [peer for peer in dict.fromkeys(servers) if peer != transport.peer_id]
    asking = (asyncio.wait_for(ask_server(peer), TIMEOUT) for peer in peers)
    answers = await asyncio.gather(*asking, return_exceptions=True)
    return next((answer for answer in answers if isinstance(answer, Outlook)), None)
