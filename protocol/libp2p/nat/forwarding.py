"""Keeps ports forwarded by this machine's router. It runs only for a user who has given ``--upnp``."""

from __future__ import annotations

import asyncio
import importlib
import ipaddress
import logging
import math
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.base.shutdown import aside
from atoll.protocol.wire.address import Multiaddr

if TYPE_CHECKING:
    from .router import Router

log = logging.getLogger(__name__)

LEASE = 1200
"""Seconds for which the router keeps a port open after this process is killed."""
LOOK_EVERY = 15.0
"""Seconds between two questions to the router, which forgets its ports when it restarts."""
CLOSE_WITHIN = 2.0


def peer_ports(listen: Iterable[str], announce: Iterable[str], page_port: int | None = None) -> dict[int, int]:
    """Return the ports to forward as ``{outside: inside}``: first the peer's, and then that of its page, if given.

    An announced address gives the peer's outside port.

    Raises:
        UsageError: The router cannot reach any of the listen addresses, or both would get the same outside port.
    """
    bound = [Multiaddr.parse(text, listen=True) for text in listen]
    ports = [one.port for one in bound if one.host == "ip4" and one.transport == ("tcp",) and not one.loopback]
    if not ports:
        raise UsageError("--upnp needs a TCP port that the router can reach over IPv4; give --listen a port alone")
    outside = [one.port for one in map(Multiaddr.parse, announce) if one.transport == ("tcp",)]
    forwarded = {(outside or ports)[0]: ports[0]}
    if page_port in forwarded:
        raise UsageError(
            f"the router cannot forward port {page_port} to both the page and the peers; a port after the public name "
            "is the peers', so give the name alone"
        )
    if page_port:
        forwarded[page_port] = page_port
    return forwarded


async def find_router() -> Router:
    module = await aside(lambda: importlib.import_module(f"{__package__}.router"))  # The import takes a second.
    router: Router = await module.find_router()
    return router


class Forwarding:
    """The ports that the router should forward to this machine, as ``{outside: inside}``."""

    def __init__(self, ports: Mapping[int, int]) -> None:
        self.ports = ports
        self.outside: str | None = None
        """The router's last public IP address, once it has forwarded all ports."""
        self._router: Router | None = None
        self._leased_at: dict[int, float] = {}

    async def renew(self) -> str:
        """Ask for each port that the router lacks or will soon drop, and return the router's public IP address.

        Raises:
            NetworkError: No router answers, it refuses, or it has no public address. The message names the fix.
        """
        if self._router is not None:
            with suppress(NetworkError):
                return await self._renew_at(self._router)
        # A router that has restarted may answer at another port, and this machine may have another address.
        self._router = await find_router()
        return await self._renew_at(self._router)

    async def _renew_at(self, router: Router) -> str:
        outside = await router.outside()
        is_public = bool(outside) and ipaddress.ip_address(outside).is_global
        try:
            # Behind a second router, this still helps a user who forwards the same ports there.
            await self._forward(router)
        except NetworkError:
            if is_public:
                raise
        if not is_public:
            raise _not_public(outside)
        self.outside = outside
        return outside

    async def _forward(self, router: Router) -> None:
        for outside_port, port in self.ports.items():
            is_due = time.monotonic() - self._leased_at.get(outside_port, -math.inf) > LEASE / 2
            if is_due or not await router.forwards(outside_port, port):
                await router.forward(outside_port, port, LEASE)
                self._leased_at[outside_port] = time.monotonic()

    async def close(self) -> None:
        """Remove the ports that the router has forwarded for this object, unless another machine has them by now."""
        if self._router is None:
            return
        try:
            async with asyncio.timeout(CLOSE_WITHIN):
                for outside_port in self._leased_at:
                    if await self._router.forwards(outside_port, self.ports[outside_port]) is not False:
                        await self._router.stop_forwarding(outside_port)
        except (NetworkError, TimeoutError) as error:
            log.info("the router did not close the ports, which stay until their lease ends: %r", error)
        self._leased_at.clear()

    @asynccontextmanager
    async def kept(
        self, on_fault: Callable[[str], None], on_open: Callable[[str], None] = lambda outside: None
    ) -> AsyncIterator[None]:
        """Keep the ports forwarded during the block, which begins after the first attempt, and close them after it.

        Args:
            on_fault: Called with the cause and its fix, when the first of a series of attempts has failed.
            on_open: Called with the router's public address at first, after a fault, and when that address changes.
        """
        told: str | None = None
        is_failing = False

        async def look() -> None:
            nonlocal told, is_failing
            try:
                outside = await self.renew()
            except NetworkError as error:
                if not is_failing:
                    on_fault(str(error))
                is_failing = True
                return
            if is_failing or outside != told:
                on_open(outside)
            told = outside
            is_failing = False

        async def keep() -> None:
            while True:
                await asyncio.sleep(LOOK_EVERY)
                await look()

        try:
            await look()
            keeping = asyncio.create_task(keep())
            try:
                yield
            finally:
                keeping.cancel()
                await asyncio.wait([keeping])
        finally:
            await self.close()


def _not_public(outside: str) -> NetworkError:
    if outside:
        cause = f"the router's outside address {outside} is not public, so it is behind"
    else:
        cause = "the router names no public address, so it is offline, or behind"
    return NetworkError(f"{cause} a carrier's NAT or another router; ask your provider for a public IPv4 address")
