"""Checks that a server's ports are free, and that its public name leads to them."""

import asyncio
import contextlib
import ipaddress
import re
import secrets
import socket
from collections.abc import Sequence
from functools import partial

from atoll.protocol.base.errors import AddressError, NetworkError, ResourceError, UsageError
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.libp2p.daemon.ports import reserve
from atoll.protocol.libp2p.nat.interfaces import is_own
from atoll.protocol.wire.address import Multiaddr, announce_addresses

PATIENCE = 4.0
"""Seconds for the DNS lookup, and for the test connection."""


def public_address(name: str | None, announce: Sequence[str], port: int) -> Multiaddr:
    """Return the multiaddress for ``--public-name``, or else the first of ``--announce``. ``port`` is the default."""
    if name is None and announce:
        return Multiaddr.parse(announce_addresses(announce)[0])
    fix = "give the DNS name or IP address at which volunteers reach this server, such as run.example.org"
    if name is None:
        raise UsageError(f"--public-name is missing; {fix}")
    text = name.strip()
    with contextlib.suppress(ValueError):
        text = f"[{ipaddress.IPv6Address(text)}]"
    with contextlib.suppress(AddressError):
        if "/" not in text:
            return Multiaddr.parse(announce_addresses([text if re.search(r":\d+$", text) else f"{text}:{port}"])[0])
    raise UsageError(f"--public-name {name[:80]!r} is not HOST or HOST:PORT; {fix}")


def free_ports(listen: Sequence[str]) -> list[Multiaddr]:
    """Return the TCP addresses of ``listen`` that exist here. Raises :class:`ResourceError` if a port is taken."""
    try:
        with reserve(list(listen)) as reserved:
            found = [Multiaddr.parse(text, listen=True) for text in reserved.addresses]
    except ResourceError as error:
        raise ResourceError(str(error).replace("listen on another port", "choose another with --listen")) from None
    return [address for address in found if address.transport[0] == "tcp"]


async def check_public(public: Multiaddr, listen: Sequence[Multiaddr], page_port: int | None = None) -> None:
    """Listen at ``listen`` for a moment, and connect to ``public`` as a volunteer would.

    A connection to one of the machine's own addresses never leaves it, so it misses a firewall further out.

    Raises:
        NetworkError: The name is unknown, or the connection does not arrive.
    """
    try:
        async with asyncio.timeout(PATIENCE):
            found = await run_in_thread(partial(socket.getaddrinfo, public.name, public.port, type=socket.SOCK_STREAM))
    except OSError:
        raise NetworkError(
            f"--public-name {public.name} is not known to the DNS; correct it, create its record, or give the "
            "server's IP address"
        ) from None
    hosts, proof = list(dict.fromkeys(str(place[0]) for *_, place in found)), secrets.token_bytes(16)

    def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(proof)
        writer.close()

    async def arrives(host: str) -> bool:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):
            async with asyncio.timeout(PATIENCE):
                reader, writer = await asyncio.open_connection(host, public.port)
                with contextlib.closing(writer):
                    return await reader.readexactly(len(proof)) == proof
        return False

    async with contextlib.AsyncExitStack() as stack:
        for address in listen:
            await stack.enter_async_context(await asyncio.start_server(answer, address.name, address.port))
        if any(await asyncio.gather(*map(arrives, hosts))):
            return
    if public.port == page_port:
        raise NetworkError(
            f"port {page_port} is the page's, but a port in --public-name is the nodes'; give only {public.name}"
        )
    if any(map(is_own, hosts)):
        raise NetworkError(
            f"TCP port {public.port} of {public.name} is closed; open it in this machine's firewall, for example with "
            f"`ufw allow {public.port}/tcp`, and check that --listen specifies it"
        )
    at = "" if hosts == [public.name] else f" ({', '.join(hosts[:3])})"
    raise NetworkError(
        f"--public-name {public.name}{at} is not this machine, and its TCP port {public.port} does not lead here; "
        "correct the name, or open and forward the port, as --upnp does. If both are right, the router does not loop "
        "connections back, as is common at home: add --skip-check, and test from outside with `atoll doctor`"
    )
