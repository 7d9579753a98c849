"""Real libp2p transports on the loopback interface, and an echo protocol."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from atoll.protocol.base.errors import (
    NetworkDown,
    PeerUnreachable,
    StreamClosed,
)
from atoll.protocol.libp2p.transport import HivemindTransport
from atoll.protocol.wire.transport import PeerId, Stream

from ...support.slowness import scaled

RUN = bytes(range(32))
KEYS = ("peers/0", "peers/1")


def signed_by_its_peer(key: bytes, peer: PeerId, value: bytes, expires: float) -> bool:
    return value.startswith(peer.encode())


async def make(
    tmp_path: Path, name: str, known: list[HivemindTransport] | None = None, **options: Any
) -> HivemindTransport:
    defaults: dict[str, Any] = {"run_id": RUN, "keys": KEYS, "seeds": [full(transport) for transport in known or []]}
    return await HivemindTransport.create(
        identity_path=tmp_path / name, validator=signed_by_its_peer, **defaults | options
    )


def full(transport: HivemindTransport) -> str:
    return f"{transport.addresses()[0]}/p2p/{transport.peer_id}"


async def echo(stream: Stream) -> None:
    while True:
        await stream.send(await stream.receive(8 << 20))


async def echoes(client: HivemindTransport, server: HivemindTransport, protocol: str) -> bool:
    """Whether a peer can be reached under a protocol for which it serves :func:`echo`."""
    try:
        stream = await client.open(server.peer_id, protocol, timeout=scaled(3))
        await stream.send(b"y")
        answer = await stream.receive()
        await stream.close()
    except NetworkDown, PeerUnreachable, StreamClosed:
        return False
    return answer == b"y"


async def until(condition: Callable[[], Awaitable[bool]] | Callable[[], bool], seconds: float) -> None:
    async with asyncio.timeout(scaled(seconds)):
        while True:
            result = condition()
            if result is True or (not isinstance(result, bool) and await result):
                return
            await asyncio.sleep(0.05)


async def round_trip(stream, size):
    data = os.urandom(size)
    await stream.send(data)
    assert await stream.receive(8 << 20) == data
