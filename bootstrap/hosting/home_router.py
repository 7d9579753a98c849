"""Tests, before a run is signed, that the router will forward a server's ports (``atoll host --upnp``)."""

import asyncio
import socket
from collections.abc import Mapping
from functools import partial

from atoll.protocol.base.errors import NetworkError
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.libp2p.nat.forwarding import Forwarding
from atoll.protocol.libp2p.nat.port_entry import StaleEntry
from atoll.protocol.wire.transport import PeerId

PATIENCE = 4.0
"""Seconds for the DNS lookup."""


async def ask_router(ports: Mapping[int, int], peer: PeerId | None) -> str:
    """Open the ports for a moment, and return the router's public IP address. Raises :class:`NetworkError`."""
    forwarding = Forwarding(ports, peer)
    try:
        return await forwarding.renew()
    except StaleEntry:  # The bootstrap peer warns of it, and takes the ports once they are free.
        return str(forwarding.outside)
    except NetworkError as error:
        raise NetworkError(
            f"{error}. Otherwise host through a tunnel, with --no-upnp --public-name https://NAME (docs/host.md)"
        ) from None
    finally:
        await forwarding.close()


async def check_router(name: str, ports: Mapping[int, int], peer: PeerId | None) -> None:
    """Raise :class:`NetworkError` unless the router forwards the ports, and ``name`` leads to it.

    It makes no test connection, because many routers do not loop one back.
    """
    outside = await ask_router(ports, peer)
    try:
        async with asyncio.timeout(PATIENCE):
            found = await run_in_thread(partial(socket.getaddrinfo, name, None, socket.AF_INET, socket.SOCK_STREAM))
    except OSError:
        found = []
    hosts = [str(place[0]) for *_, place in found]
    if outside not in hosts:
        state = f"leads to {hosts[0]}" if hosts else "has no IPv4 address in the DNS"
        raise NetworkError(
            f"--public-name {name} {state}, but the router's outside address is {outside}; update the name, or give "
            "--public-name '' to use that address. If the name differs only in this network, add --skip-check"
        )
