"""Opens a direct TCP connection between two peers behind NAT, by a simultaneous open (RFC 5382).

Most routers give all connections from one inside port the same outside port, and the relay has seen that port. If both
peers connect to the other's outside port from their own listening port, each SYN opens its router for the other one.

Two daemons cannot do this together, because both would begin the handshake as the client. Only the dialling peer
therefore uses its daemon. The other peer connects a plain socket, and passes its bytes to its own daemon's listener.
"""

import asyncio
import ipaddress
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress

from atoll.protocol.base.errors import StreamClosed
from atoll.protocol.wire.address import Multiaddr

from ..streams.pipes import Pipe
from .circuits import Endpoint, read_some

PATIENCE = 4.0
"""Seconds for the connection and its first bytes."""
_GREETING = 20
"""The bytes of multistream-select's header. A listener sends only these, and a dialler adds its first proposal."""
_PROPOSAL_WITHIN = 0.1


def is_remote(endpoint: Endpoint) -> bool:
    """Return whether an endpoint can belong to another machine. No other endpoint is ever dialled."""
    address = ipaddress.ip_address(endpoint.host)
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        return False
    return not (address.is_loopback or address.is_unspecified or address.is_multicast or address.is_link_local)


def tcp_listeners(listen: Iterable[str]) -> list[Multiaddr]:
    """Return the plain TCP addresses among a daemon's listen addresses."""
    parsed = [Multiaddr.parse(address, listen=True) for address in listen]
    return [address for address in parsed if address.transport == ("tcp",)]


def start_connecting(target: Endpoint, listen: Iterable[str]) -> socket.socket | None:
    """Send a SYN to ``target`` from the daemon's listening port, and return the socket, or None if there is none."""
    family, host = (socket.AF_INET6, "ip6") if ":" in target.host else (socket.AF_INET, "ip4")
    for own in tcp_listeners(listen):
        if own.host == host and not own.loopback:
            sock = socket.socket(family)
            try:
                sock.setblocking(False)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                # Closing resets the connection, which frees the pair of ports at once for the daemon's own dial.
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                sock.bind((own.name, own.port))
                with suppress(BlockingIOError):
                    sock.connect((target.host, target.port))
                return sock
            except OSError:
                sock.close()
    return None


async def dialler_greeting(pipe: Pipe) -> bytes | None:
    """Wait for the first bytes on a socket from :func:`start_connecting`.

    Return them if they come from a dialling daemon. Return None if they come from a listener, which means that the
    other peer accepts ordinary connections.

    Raises:
        StreamClosed: The connection was refused or closed.
        TimeoutError: No connection came about.
    """
    buffer = memoryview(bytearray(256))
    async with asyncio.timeout(PATIENCE):
        greeting = bytes(await read_some(pipe, buffer))
    with suppress(TimeoutError, StreamClosed):
        async with asyncio.timeout(_PROPOSAL_WITHIN):
            while len(greeting) <= _GREETING:
                greeting += await read_some(pipe, buffer)
    return greeting if len(greeting) > _GREETING else None
