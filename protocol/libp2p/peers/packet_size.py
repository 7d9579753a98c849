"""Detects a path that silently drops large packets, as a VPN with a wrong MTU does.

On such a path, connections open and short messages arrive, but longer ones hang. The probe proposes a protocol with a
long name, which any libp2p listener declines with ``na``. It sends that in full packets, and again in small ones.
"""

import asyncio
import contextlib
import socket

SMALL_SEGMENT = 1100
"""Bytes of TCP payload that fit into the 1,280 bytes which every path must carry."""
PATIENCE = 3.0
"""Seconds for one exchange."""
_HELLO = b"\x13/multistream/1.0.0\n"
_PROPOSAL = b"\xe8\x07" + b"/atoll/packet-size/".ljust(999, b"x") + b"\n"
"""A message of 1,000 bytes after its length. Listeners accept up to 1,024."""
_DECLINED = b"\x03na\n"
_PROPOSALS = 3


async def drops_large_packets(host: str, port: int) -> bool | None:
    """Return whether the libp2p listener at an IP address gets small packets from here, but no full ones.

    The result is None if no such listener answers there.
    """
    is_answered = await _is_answered(host, port, None)
    if is_answered is None:
        return None
    if is_answered:
        return False
    if not await _is_answered(host, port, SMALL_SEGMENT):
        return None
    # Full packets get a second try, so that a short outage is not mistaken for this fault.
    return await _is_answered(host, port, None) is False


async def _is_answered(host: str, port: int, segment: int | None) -> bool | None:
    """Return whether long proposals are declined in time, or None if not even the short greeting is returned."""
    loop = asyncio.get_running_loop()
    is_greeted = False

    async def receives(expected: bytes) -> bool:
        while expected:
            received = await loop.sock_recv(connection, len(expected))
            if not received or not expected.startswith(received):
                return False
            expected = expected[len(received) :]
        return True

    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as connection:
            connection.setblocking(False)
            if segment is not None:
                # Linux needs this before the handshake. macOS refuses to raise the size, which is 512 until then.
                with contextlib.suppress(OSError):
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, segment)
            async with asyncio.timeout(PATIENCE):
                await loop.sock_connect(connection, (host, port))
                if segment is not None and connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) > segment:
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, segment)
                await loop.sock_sendall(connection, _HELLO)
                is_greeted = await receives(_HELLO)
            if not is_greeted:
                return None
            async with asyncio.timeout(PATIENCE):
                await loop.sock_sendall(connection, _PROPOSAL * _PROPOSALS)
                is_declined = await receives(_DECLINED * _PROPOSALS)
                return True if is_declined else None  # Any other answer is not that of a libp2p listener.
    except TimeoutError:
        return False if is_greeted else None
    except OSError:
        return None
