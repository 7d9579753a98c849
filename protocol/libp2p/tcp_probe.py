"""Plain TCP checks of a peer's addresses, made without libp2p."""

from __future__ import annotations

import asyncio
import functools
import socket
from collections.abc import Collection, Coroutine, Iterable
from typing import Any

from atoll.protocol.base.shutdown import aside
from atoll.protocol.wire.address import Multiaddr

from .interfaces import is_own

DIAL_TIMEOUT = 8.0
_TRIED_AT_ONCE = 8
"""The number of a peer's addresses that are probed concurrently."""


async def try_ports(addresses: list[str], own: Collection[Multiaddr] = ()) -> str | None:
    """Return None if any of the addresses accepts a TCP connection, or else the reason why each one failed.

    After repeated dials to a dead address, libp2p answers "dial backoff" for up to five minutes. Callers that retry
    therefore use this check first, and ask libp2p to dial only when something is listening.

    Args:
        addresses: The peer's multiaddresses. If one is relayed or not TCP, nothing is checked and the result is None.
        own: Our own listen addresses. Another peer may have the same address in a separate network, such as Docker's.
    """
    if not all(map(can_be_tried, addresses)):
        return None
    parsed = [Multiaddr.parse(address) for address in addresses]
    room = asyncio.Semaphore(_TRIED_AT_ONCE)
    return await _until_one_works(_try_port(found, room, own) for found in parsed)


def can_be_tried(address: str) -> bool:
    found = Multiaddr.parse(address)
    return found.transport[0] == "tcp" and found.relay is None


async def _until_one_works(tries: Iterable[Coroutine[Any, Any, str | None]]) -> str | None:
    """Run the attempts concurrently. Return None as soon as one succeeds, or else all of their reasons."""
    tasks = [asyncio.create_task(one) for one in tries]
    try:
        for done in asyncio.as_completed(tasks):
            if await done is None:
                return None
        return "; ".join(dict.fromkeys(str(task.result()) for task in tasks))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _try_port(address: Multiaddr, room: asyncio.Semaphore, own: Collection[Multiaddr]) -> str | None:
    """Return None if any IP address of the multiaddress accepts a connection, or else the reason."""
    if address.host in ("ip4", "ip6"):
        return await _try_host(address, address.name, room, own)
    family = {"dns4": socket.AF_INET, "dns6": socket.AF_INET6}.get(address.host, socket.AF_UNSPEC)
    ask = functools.partial(socket.getaddrinfo, address.name, address.port, family, socket.SOCK_STREAM)
    try:
        async with asyncio.timeout(DIAL_TIMEOUT):
            # Avoid the loop's executor: shutdown waits for its threads, and a silent resolver blocks one for half a
            # minute.
            found = await aside(ask)
    except TimeoutError:
        return f"{address}: the DNS lookup got no answer within {DIAL_TIMEOUT:g} s"
    except OSError:
        return f"{address}: the host name is unknown"
    hosts = dict.fromkeys(str(place[0]) for *_, place in found)
    return await _until_one_works(_try_host(address, host, room, own) for host in hosts)


async def _try_host(address: Multiaddr, host: str, room: asyncio.Semaphore, own: Collection[Multiaddr]) -> str | None:
    anywhere = "::" if ":" in host else "0.0.0.0"
    for listens in own:
        if listens.port == address.port and (listens.name == host or (listens.name == anywhere and is_own(host))):
            return f"{address}: that is this peer itself"
    try:
        async with room, asyncio.timeout(DIAL_TIMEOUT):
            _, writer = await asyncio.open_connection(host, address.port)
        writer.close()
        return None
    except TimeoutError:
        return f"{address}: no answer within {DIAL_TIMEOUT:g} s"
    except ConnectionRefusedError:
        return f"{address}: connection refused, nobody listens there"
    except OSError as error:
        return f"{address}: {(error.strerror or str(error)).lower()}"
