"""Keeps ports forwarded by this machine's router. It runs only for a user who has given ``--upnp``."""

import asyncio
import importlib
import ipaddress
import logging
import math
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.transport import PeerId

from .port_entry import Entry, PortConflict, StaleEntry

if TYPE_CHECKING:
    from .router import Router

log = logging.getLogger(__name__)

LABEL = "atoll"
LEASE = 120
"""Seconds for which the router keeps an entry that nobody renews.

Many routers let only the address in an entry remove it. When this machine gets another address, its ports are therefore
closed for up to this long.
"""
PERMANENT_EVERY = 600.0
"""Seconds after which an entry without a lease is asked for again, in case the router takes a lease by then."""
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
            f"the router cannot forward port {page_port} to both the page and the nodes; a port after the public name "
            "is the nodes', so give the name alone"
        )
    if page_port:
        forwarded[page_port] = page_port
    return forwarded


async def find_router() -> Router:
    module = await run_in_thread(lambda: importlib.import_module(f"{__package__}.router"))  # The import takes a second.
    router: Router = await module.find_router()
    return router


@dataclass(frozen=True)
class _Written:
    """An entry of ours as the router lists it, which may be with another label, and when to renew it."""

    entry: Entry
    due_at: float
    ends_at: float
    is_listed: bool = False


class Forwarding:
    """The ports that the router should forward to this machine. It changes and removes only its own entries.

    Args:
        ports: The ports, as ``{outside: inside}``.
        peer: Whose ports they are. By this, a peer knows its entries after a restart with another local address.
    """

    def __init__(self, ports: Mapping[int, int], peer: PeerId | None = None) -> None:
        self.ports = ports
        self.outside: str | None = None
        """The last public IP address that the router has named."""
        self.inside: str | None = None
        """This machine's last known IP address in the router's network."""
        self.is_forwarded = False
        """Whether the router forwarded all ports at the last attempt, even if it has no public address."""
        self._label = f"{LABEL} {peer[-8:] if peer else secrets.token_hex(4)}"
        self._router: Router | None = None
        self._written: dict[int, _Written] = {}
        self._takes_leases = False

    async def renew(self) -> str:
        """Ask for each port that the router lacks or will soon drop, and return the router's public IP address.

        Raises:
            StaleEntry: The router has the public address :attr:`outside`, but does not give up an old entry yet.
            NetworkError: No router answers, it refuses, or it has no public address. The message names the fix.
        """
        self.is_forwarded = False
        if self._router is not None:
            with suppress(NetworkError):
                return await self._renew_at(self._router)
        # A router that has restarted may answer at another port, and this machine may be in another network.
        self._router = await find_router()
        return await self._renew_at(self._router)

    async def _renew_at(self, router: Router) -> str:
        outside = await router.outside()
        is_public = bool(outside) and ipaddress.ip_address(outside).is_global
        if is_public:
            self.outside = outside
        self.inside = router.inside()
        try:
            # Behind a second router, this still helps a user who forwards the same ports there.
            for outside_port, port in self.ports.items():
                await self._forward(router, outside_port, Entry(self.inside, port, self._label))
        except NetworkError as error:
            if is_public:
                raise
            raise NetworkError(f"{_not_public(outside)}. Also, {error}") from None
        self.is_forwarded = True
        if not is_public:
            raise _not_public(outside)
        return outside

    async def _forward(self, router: Router, outside_port: int, wanted: Entry) -> None:
        found = await router.entry(outside_port)
        if found is None:
            await self._forward_unlisted(router, outside_port, wanted)
        elif not self._is_own(outside_port, found, wanted):
            if not found.leads_to(wanted):  # An entry that the user has made for this peer serves as it is.
                raise _taken(outside_port, found)
        elif not found.leads_to(wanted):
            await self._redirect(router, outside_port, found, wanted)
        elif self._is_due(outside_port):
            await self._prolong(router, outside_port, wanted)

    async def _forward_unlisted(self, router: Router, outside_port: int, wanted: Entry) -> None:
        """Ask for a port that the router does not list. Some routers list none, even those that they forward."""
        written = self._written.get(outside_port)
        if written is None or written.is_listed or time.monotonic() >= written.ends_at:
            self._written.pop(outside_port, None)  # Whatever holds the port now may be somebody else's.
            try:
                await self._write(router, outside_port, wanted)
            except PortConflict as error:
                raise PortConflict(
                    f"{error}. If atoll has crashed here, wait {LEASE} s or delete its entry in those settings"
                ) from None
        elif self._is_due(outside_port) or not written.entry.leads_to(wanted):
            await self._prolong(router, outside_port, wanted)
        else:
            # Only a request restores the port after the router's restart. A conflict is with our own entry.
            with suppress(PortConflict):
                await self._write(router, outside_port, wanted)

    def _is_own(self, outside_port: int, found: Entry, wanted: Entry) -> bool:
        """Return whether an entry is this peer's. Another machine in the home may run atoll too."""
        written = self._written.get(outside_port)
        if found.label == self._label or (written is not None and found == written.entry):
            return True
        # This process holds the port, so the atoll that asked for it has ended.
        return found.leads_to(wanted) and found.label.partition(" ")[0] == LABEL

    def _is_due(self, outside_port: int) -> bool:
        written = self._written.get(outside_port)
        return written is None or time.monotonic() >= written.due_at

    async def _write(self, router: Router, outside_port: int, wanted: Entry) -> None:
        lease = await router.forward(outside_port, wanted, LEASE, takes_leases=self._takes_leases)
        self._takes_leases = lease > 0
        due_at = time.monotonic() + (lease / 2 if lease else PERMANENT_EVERY)
        written = _Written(wanted, due_at, ends_at=time.monotonic() + (lease or math.inf))
        self._written[outside_port] = written
        listed = await router.entry(outside_port)
        if listed is not None and listed.leads_to(wanted):
            self._written[outside_port] = replace(written, entry=listed, is_listed=True)

    async def _prolong(self, router: Router, outside_port: int, wanted: Entry) -> None:
        try:
            await self._write(router, outside_port, wanted)
        except PortConflict:  # Some routers take even the same entry for a conflict.
            await router.stop_forwarding(outside_port)
            if await router.entry(outside_port) is None:
                await self._write(router, outside_port, wanted)

    async def _redirect(self, router: Router, outside_port: int, found: Entry, wanted: Entry) -> None:
        await router.stop_forwarding(outside_port)
        try:
            await self._write(router, outside_port, wanted)
        except NetworkError:
            if await router.entry(outside_port) != found:
                raise
            raise _stale(found, wanted) from None

    async def close(self) -> None:
        """Remove the entries that this object has made, unless somebody has replaced them."""
        if self._router is None:
            return
        try:
            async with asyncio.timeout(CLOSE_WITHIN):
                for outside_port, written in self._written.items():
                    # Some routers list no entries at all.
                    if await self._router.entry(outside_port) in (None, written.entry):
                        await self._router.stop_forwarding(outside_port)
        except (NetworkError, TimeoutError) as error:
            log.info("the router did not close the ports, which stay until their lease ends: %r", error)
        self._written.clear()

    @asynccontextmanager
    async def kept(
        self,
        on_fault: Callable[[str], None],
        on_open: Callable[[str], None] = lambda outside: None,
        on_move: Callable[[str, str], None] = lambda old, new: None,
    ) -> AsyncIterator[None]:
        """Keep the ports forwarded during the block, which begins after the first attempt, and close them after it.

        Args:
            on_fault: Called with the cause and its fix, once for each cause in a series of failed attempts.
            on_open: Called with the router's public address at first, after a fault, and when that address changes.
                At first, a stale entry does not delay it, because the address is right and the fault passes.
            on_move: Called with this machine's old and new address in the router's network.
        """
        told: str | None = None
        faults: set[str] = set()

        async def look(*, is_first: bool = False) -> None:
            nonlocal told
            inside = self.inside
            try:
                outside = await self.renew()
            except NetworkError as error:
                if is_first and isinstance(error, StaleEntry) and self.outside is not None:
                    on_open(self.outside)
                if str(error) not in faults:
                    on_fault(str(error))
                faults.add(str(error))
            else:
                if faults or outside != told:
                    on_open(outside)
                told = outside
                faults.clear()
            if inside and self.inside and inside != self.inside:
                on_move(inside, self.inside)

        async def keep() -> None:
            while True:
                await asyncio.sleep(LOOK_EVERY)
                await look()

        try:
            await look(is_first=True)
            keeping = asyncio.create_task(keep())
            try:
                yield
            finally:
                keeping.cancel()
                await asyncio.wait([keeping])
        finally:
            await self.close()


def _taken(outside_port: int, found: Entry) -> PortConflict:
    holder = printable(f"{found.host}:{found.port}, named '{found.label}'", 100)
    return PortConflict(
        f"the router has another entry for TCP port {outside_port} ({holder}); choose a port that no other machine "
        "uses, or delete that entry in the router's settings if it is left from an earlier start of atoll"
    )


def _stale(found: Entry, wanted: Entry) -> StaleEntry:
    return StaleEntry(
        f"the router still forwards to {printable(found.host, 45)}, and does not let this machine change that from its "
        f"present address {wanted.host}; if that does not end within {LEASE} s, delete the entries "
        f"'{printable(found.label, 40)}' in the router's settings"
    )


def _not_public(outside: str) -> NetworkError:
    if outside:
        cause = f"the router's outside address {outside} is not public, so it is behind"
    else:
        cause = "the router reports no public address, so it is offline, or behind"
    return NetworkError(f"{cause} a carrier's NAT or another router; ask your provider for a public IPv4 address")
