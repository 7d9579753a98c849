"""The run address that a bootstrap peer publishes for itself, which follows its router's outside address."""

import asyncio
import contextlib
import ipaddress
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TYPE_CHECKING

from atoll.protocol.base.errors import NetworkError, ResourceError
from atoll.protocol.libp2p.nat.forwarding import Forwarding, peer_ports
from atoll.protocol.wire.address import Multiaddr, RunAddress
from atoll.protocol.wire.identity import Signer

from .options import BootstrapOptions, Run

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport


ADDRESS_FILE = "address"
"""The file with the run address of the previous start. It is used to warn when the address changes."""


class OwnAddress:
    """Holds the address. ``address_of`` returns the run address for this peer's multiaddresses."""

    def __init__(self, transport: HivemindTransport, address_of: Callable[[list[str]], str]) -> None:
        self._transport = transport
        self._address_of = address_of
        self._current: RunAddress | None = None
        self.moved = asyncio.Event()
        """It is set when the address has changed. The task that publishes the address clears it."""
        self.is_forwarded: bool | None = None
        """Whether the router forwarded the ports at the start, or None if it was not asked."""

    def current(self) -> RunAddress:
        if self._current is None:
            self._current = RunAddress.parse(self._address_of(self._transport.addresses()))
        return self._current

    @contextlib.asynccontextmanager
    async def behind_router(
        self, announce: Sequence[str], page_port: int | None, say: Callable[[str], None], warn: Callable[[str], None]
    ) -> AsyncIterator[None]:
        """Have the router forward the peer's ports during the block. Without ``announce``, publish its address.

        Raises:
            UsageError: The peer listens where the router cannot reach it.
            NetworkError: Nothing is announced, and the router gives no public address or no ports.
        """
        ports = peer_ports(self._transport.bound(), announce, page_port)
        peer_port, *_ = ports
        is_running = False

        def on_fault(cause: str) -> None:
            if not announce and self._current is None:
                raise NetworkError(cause)
            warn(f"{cause}. Volunteers may be unable to connect until then, and the server keeps asking")

        def on_open(outside: str) -> None:
            if is_running:
                say(f"the router forwards the ports again, and its outside address is {outside}")
            if announce:
                return
            address = f"/ip4/{outside}/tcp/{peer_port}"
            self._transport.reached_at((address,))
            before, self._current = self._current, RunAddress.parse(self._address_of([address]))
            if before is not None and before != self._current:
                self.moved.set()
                page = "" if page_port is None else f"the page is now at http://{outside}:{page_port}/. "
                warn(f"{page}Volunteers need the new address; a dynamic DNS name avoids that (docs/host.md)")

        def on_move(old: str, new: str) -> None:
            warn(
                f"this machine's local address has changed from {old} to {new}; if --listen, --http or the command of "
                "a node at home has the old one, restart with the new one. Reserve an address for this machine in "
                "the router's settings to avoid that"
            )

        forwarding = Forwarding(ports, self._transport.peer_id)
        async with forwarding.kept(on_fault, on_open, on_move):
            self.is_forwarded = forwarding.is_forwarded
            is_running = True
            yield


def run_address(run: Run, signer: Signer, own: list[str], options: BootstrapOptions) -> str:
    """Return the address that volunteers join with. Loopback addresses are left out if there are others."""
    if not own:
        raise ResourceError("the server found no address under which others could reach it; give one with --announce")
    parsed = [Multiaddr.parse(text) for text in own]
    outside = [found for found in parsed if not found.loopback] or parsed
    outside.sort(key=lambda found: (not is_public(found), found.host == "ip6", found.transport != ("tcp",)))
    mine = [str(found.at(signer.peer_id)) for found in outside[:4]]
    return str(RunAddress(run.manifest.run_id, [*mine, *options.peers]))


def is_public(address: Multiaddr) -> bool:
    try:
        return ipaddress.ip_address(address.name).is_global
    except ValueError:
        return True  # A DNS name is assumed to be public.
