"""Makes an HTTP client try the addresses of a name as browsers do (RFC 8305), instead of one after the other.

Otherwise an IPv6 address that drops packets uses up the time of a request.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import httpcore2

from atoll.protocol.libp2p.peers.names import NEXT_ADDRESS_AFTER


def race_addresses(client: Any) -> None:
    """Change how a client of ``httpx2`` connects to servers and proxies. A custom transport is left alone."""
    # The client has no argument for the backends of the transports that it derives from the proxy variables.
    for transport in (getattr(client, "_transport", None), *getattr(client, "_mounts", {}).values()):
        pool: Any = getattr(transport, "_pool", None)
        if type(getattr(pool, "_network_backend", None)) is httpcore2.SyncBackend:
            pool._network_backend = _RacingBackend()


class _RacingBackend(httpcore2.SyncBackend):
    def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: Any = None,
    ) -> httpcore2.NetworkStream:
        try:
            found = socket.getaddrinfo(host, port, 0, socket.SOCK_STREAM)
        except OSError as error:
            raise httpcore2.ConnectError(error) from error
        if len(found) > 1:
            with ThreadPoolExecutor(1) as thread:  # The caller's thread may run an event loop already.
                host = thread.submit(lambda: asyncio.run(_first_to_answer(host, port, timeout))).result()
        # A backend cannot be handed an open socket, so it connects to the winner once more.
        return super().connect_tcp(host, port, timeout, local_address, socket_options)


async def _first_to_answer(host: str, port: int, timeout: float | None) -> str:
    """Return the IP address that accepts first. If all refuse, return ``host``, so that the backend words the error."""
    try:
        async with asyncio.timeout(timeout):
            _, writer = await asyncio.open_connection(host, port, happy_eyeballs_delay=NEXT_ADDRESS_AFTER)
    except TimeoutError as error:
        raise httpcore2.ConnectTimeout("timed out") from error
    except OSError:
        return host
    with contextlib.closing(writer):
        address, *_ = writer.get_extra_info("peername") or [host]
    return host if address.startswith("fe80:") else str(address)  # Such an address needs its interface.
