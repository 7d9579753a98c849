"""The messages of the relay protocol, and the copying of a circuit's bytes. docs/spec/relay.md specifies both.

A circuit carries a whole libp2p connection between two daemons, which has its own encryption and flow control. Its
streams therefore use the daemon's bare pipes, without the segments and frames of other protocols.
"""

import asyncio
import ipaddress
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved, StreamClosed
from atoll.protocol.wire.messages import Peer, decode, encode
from atoll.protocol.wire.transport import PeerId

from ..streams.pipes import Pipe
from ..streams.shaping import Limiter

PROTOCOL = "relay/1"
MESSAGE_LIMIT = 256
"""The maximum size of a message in bytes."""
PATIENCE = 10.0
"""Seconds that either side waits for a message that is due."""
_BUFFER = 1 << 15

Token = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
Reason = Literal["not a member", "no reservation", "no answer", "full"]


class Endpoint(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The IP address and TCP port from which the relay sees a peer's connection come."""

    host: Annotated[str, msgspec.Meta(max_length=45)]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]

    def __post_init__(self) -> None:
        if "%" in self.host:
            raise ValueError("host: expected an IP address without a zone")
        ipaddress.ip_address(self.host)

    @property
    def multiaddr(self) -> str:
        return f"/ip{6 if ':' in self.host else 4}/{self.host}/tcp/{self.port}"


@dataclass(frozen=True)
class PipeHandler:
    """A stream handler that takes the peer, the bare pipe and its origin. No stream quota or cap applies to it."""

    handle: Callable[[PeerId, Pipe, Endpoint | None], Awaitable[None]]


class _Message(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    pass


class Reserve(_Message, frozen=True, tag="reserve"):
    """Asks the relay to announce incoming circuits on this stream."""


class Reserved(_Message, frozen=True, tag="reserved"):
    """Confirms a reservation, which lasts as long as its stream."""


class Connect(_Message, frozen=True, tag="connect"):
    """Asks the relay for a circuit to ``peer``."""

    peer: Peer


class Incoming(_Message, frozen=True, tag="incoming"):
    """Tells the holder of a reservation that ``peer`` asks for a circuit."""

    token: Token
    peer: Peer
    seen: Endpoint | None


class Accept(_Message, frozen=True, tag="accept"):
    """Makes this stream the other half of the circuit that was announced with ``token``."""

    token: Token


class Connected(_Message, frozen=True, tag="connected"):
    """Confirms a circuit. All further bytes on the stream come from the other peer."""

    seen: Endpoint | None


class Refused(_Message, frozen=True, tag="refused"):
    """Declines a request, or ends a reservation."""

    reason: Reason


async def write_message(pipe: Pipe, message: _Message) -> None:
    """Write one message. Raises :class:`StreamClosed` if the pipe is broken."""
    body = encode(message)
    await pipe.write(memoryview(len(body).to_bytes(2, "big") + body))


async def read_message(pipe: Pipe, expected: Any, peer: PeerId) -> Any:
    """Read one message of the type or union ``expected`` from ``peer``, and nothing beyond it.

    Raises:
        StreamClosed: The stream ended.
        PeerMisbehaved: The message is too long, malformed or of another type.
    """
    size = int.from_bytes(await pipe.read_exactly(2), "big")
    if size > MESSAGE_LIMIT:
        raise PeerMisbehaved(f"a relay message of {size} bytes, where at most {MESSAGE_LIMIT} are allowed", peer)
    return decode(bytes(await pipe.read_exactly(size)), expected, peer)


async def read_some(pipe: Pipe, into: memoryview) -> memoryview:
    """Wait for data, and return the part of ``into`` that it fills. Raises :class:`StreamClosed` at the end."""
    count = 0

    def step() -> bool | None:
        nonlocal count
        found = pipe.take(into)
        count = found or 0
        return None if found is None else bool(found)

    if not await pipe.pull(step):
        raise StreamClosed("the stream ended")
    return into[:count]


async def splice(
    near: Pipe, far: Pipe, limiters: Sequence[Limiter] = (), on_data: Callable[[Pipe, int], None] | None = None
) -> None:
    """Copy bytes between two pipes in both directions until either ends, and then close both.

    Args:
        near: One pipe.
        far: The other pipe.
        limiters: The limiters that every byte must pass, in either direction.
        on_data: Called with the pipe on which data arrived, and the number of bytes.
    """

    async def copy(source: Pipe, sink: Pipe) -> None:
        buffer = memoryview(bytearray(min([_BUFFER, *(limiter.piece for limiter in limiters)])))
        with suppress(StreamClosed):
            while True:
                data = await read_some(source, buffer)
                if on_data is not None:
                    on_data(source, len(data))
                for limiter in limiters:
                    await limiter.take(len(data))
                await sink.write(data)
        source.close()
        sink.close()

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(copy(near, far))
            group.create_task(copy(far, near))
    finally:
        near.close()
        far.close()
