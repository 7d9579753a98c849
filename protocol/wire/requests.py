"""Both sides of a protocol whose streams carry at most one request and one reply.

The side that asks closes the stream. The other side waits for that, because its reply could otherwise be lost.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, cast

from atoll.protocol.base.errors import PeerSlow, StreamClosed

from .messages import decode
from .transport import PeerId, Stream, Transport

Reply = Callable[[PeerId, Any], Awaitable[bytes | None]]
"""Returns the frame that answers a peer's request, or None to close the stream without one."""


async def ask[T](
    transport: Transport,
    peer: PeerId,
    protocol: str,
    request: bytes | None,
    kind: type[T],
    *,
    limit: int,
    timeout: float,
    open_timeout: float | None = None,
) -> T:
    """Send a request on a new stream, and return the reply. Raises :class:`TransportError`.

    Args:
        transport: The network.
        peer: The peer to ask.
        protocol: The name of the protocol.
        request: The frame to send, or None if opening the stream is the request.
        kind: The type of the reply. With ``bytes``, the frame is not decoded.
        limit: The most bytes of the reply.
        timeout: Seconds for the request and the reply.
        open_timeout: Seconds for opening the stream. The default is ``timeout``.
    """
    stream = await transport.open(peer, protocol, timeout=open_timeout or timeout)
    return await ask_over(stream, request, kind, limit=limit, timeout=timeout)


async def ask_over[T](stream: Stream, request: bytes | None, kind: type[T], *, limit: int, timeout: float) -> T:
    """Like :func:`ask`, but use an open stream, and close it."""
    try:
        async with asyncio.timeout(timeout):
            if request is not None:
                await stream.send(request)
            return await _receive(stream, kind, limit)
    except TimeoutError:
        raise PeerSlow(f"{stream.peer} did not answer within {timeout:g} s") from None
    finally:
        await stream.close()


async def serve_requests(
    transport: Transport,
    protocol: str,
    kind: Any,
    reply: Reply,
    *,
    admits: Callable[[PeerId], bool],
    limit: int,
    timeout: float,
) -> None:
    """Start answering :func:`ask`.

    Args:
        transport: The network.
        protocol: The name of the protocol.
        kind: The type of a request, ``bytes`` for the frame itself, or None if the protocol has no request.
        reply: Makes the reply.
        admits: Returns whether a peer is served, before anything is read. :func:`anybody` makes a protocol public.
        limit: The most bytes of a request.
        timeout: Seconds for the whole exchange, including ``reply``.
    """

    async def handle(stream: Stream) -> None:
        if admits(stream.peer):
            await answer_over(stream, kind, reply, limit=limit, timeout=timeout)

    await transport.serve(protocol, handle)


async def answer_over(stream: Stream, kind: Any, reply: Reply, *, limit: int, timeout: float) -> None:
    """Answer on one stream as :func:`serve_requests` does. An invalid request raises :class:`PeerMisbehaved`."""
    with contextlib.suppress(StreamClosed, TimeoutError):
        async with asyncio.timeout(timeout):
            request = None if kind is None else await _receive(stream, kind, limit)
            if (frame := await reply(stream.peer, request)) is not None:
                await stream.send(frame)
                await stream.receive(limit)  # This ends when the other side closes.


def anybody(peer: PeerId) -> bool:
    """Admit every peer that the transport lets through. In a run with tickets, it still asks for one."""
    return True


async def _receive[T](stream: Stream, kind: type[T], limit: int) -> T:
    frame = await stream.receive(limit)
    return cast(T, frame) if kind is bytes else decode(frame, kind, stream.peer)
