"""Plain TCP checks of a peer's addresses, made without libp2p."""

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator, Collection, Coroutine, Iterable
from dataclasses import dataclass, field
from typing import Any

from atoll.protocol.base.errors import NetworkError
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.transport import PeerId

from ..nat.dialback import identify
from ..nat.interfaces import is_own
from .diagnosis import AddressReport, Cause
from .names import look_up
from .packet_size import drops_large_packets

DIAL_TIMEOUT = 8.0
_TRIED_AT_ONCE = 8
"""The number of a peer's addresses that are probed concurrently."""
_LARGE_DROPPED = Cause.LARGE_DROPPED, "small packets arrive, but large ones are silently dropped"
_NO_ROUTE = (errno.EHOSTUNREACH, errno.EHOSTDOWN, errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
"""Errors of ``connect`` that mean that there is no path. The last two occur on a machine without IPv6."""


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
    probe = _Probe(own, DIAL_TIMEOUT)
    reports = await _until_one_works(probe.try_port(Multiaddr.parse(address)) for address in addresses)
    return None if _works(reports) else "; ".join(map(str, reports))


async def examine(
    peer: PeerId, addresses: list[str], own: Collection[Multiaddr], timeout: float
) -> tuple[AddressReport, ...]:
    """Probe every address of ``peer``, check who answers there, and return the reports in the same order.

    Args:
        peer: The peer that should answer.
        addresses: Its multiaddresses, without the peer id.
        own: Our own listen addresses.
        timeout: Seconds allowed for each step at an address: the DNS lookup, the connection and the handshake.
    """
    probe = _Probe(own, timeout, peer)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(probe.try_port(Multiaddr.parse(address))) for address in addresses]
    return tuple(report for task in tasks for report in task.result())


async def examine_packets(addresses: Iterable[str]) -> list[AddressReport]:
    """Probe only whether large packets reach these multiaddresses, at which any libp2p peer may listen."""
    probe = _PacketProbe((), DIAL_TIMEOUT)
    found = await asyncio.gather(*(probe.try_port(Multiaddr.parse(address)) for address in addresses))
    return [report for reports in found for report in reports]


@contextlib.asynccontextmanager
async def naming_dropped_packets(addresses: Iterable[str]) -> AsyncIterator[None]:
    """Replace the block's :class:`NetworkError` if the path to one of these multiaddresses drops large packets."""
    try:
        yield
    except NetworkError:
        for report in await examine_packets(addresses):
            if report.cause is Cause.LARGE_DROPPED:
                raise NetworkError(f"{report}; {report.remedy}") from None
        raise


def can_be_tried(address: str) -> bool:
    """Return whether a plain TCP connection can test the multiaddress."""
    found = Multiaddr.parse(address)
    return found.transport[0] == "tcp" and found.relay is None


def _works(reports: Iterable[AddressReport]) -> bool:
    return any(report.cause is Cause.REACHABLE for report in reports)


async def _until_one_works(tries: Iterable[Coroutine[Any, Any, list[AddressReport]]]) -> list[AddressReport]:
    """Run the attempts concurrently. Return the reports of the first success, or else all distinct reports."""
    tasks = [asyncio.create_task(one) for one in tries]
    try:
        for done in asyncio.as_completed(tasks):
            if _works(reports := await done):
                return reports
        return list(dict.fromkeys(report for task in tasks for report in task.result()))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@dataclass
class _Probe:
    """Probes the addresses of one peer, a few at a time."""

    own: Collection[Multiaddr]
    timeout: float
    peer: PeerId | None = None
    """The peer that must prove its identity. With None, any listener counts as reachable."""
    slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_TRIED_AT_ONCE))

    async def try_port(self, address: Multiaddr) -> list[AddressReport]:
        """Probe each IP address of the multiaddress until one works."""
        name = str(address)
        if not can_be_tried(name):
            return [AddressReport(name, Cause.UNCHECKED, "not checked, because it is not a direct TCP address")]
        try:
            hosts = await look_up(address.host, address.name, self.timeout)
        except TimeoutError:
            return [AddressReport(name, Cause.UNKNOWN_HOST, f"the DNS lookup got no answer within {self.timeout:g} s")]
        except OSError:
            return [AddressReport(name, Cause.UNKNOWN_HOST, "the host name is unknown")]
        return await _until_one_works(self._try_host(address, host) for host in hosts)

    async def _try_host(self, address: Multiaddr, host: str) -> list[AddressReport]:
        async with self.slots:
            return [AddressReport(str(address), *await self._connect(address, host))]

    async def _connect(self, address: Multiaddr, host: str) -> tuple[Cause, str]:
        anywhere = "::" if ":" in host else "0.0.0.0"
        for listens in self.own:
            if listens.port == address.port and (listens.name == host or (listens.name == anywhere and is_own(host))):
                return Cause.OWN_ADDRESS, "that is this peer itself"
        try:
            async with asyncio.timeout(self.timeout):
                reader, writer = await asyncio.open_connection(host, address.port)
        except TimeoutError:
            return Cause.DROPPED, f"no answer within {self.timeout:g} s, packets are dropped"
        except ConnectionRefusedError:
            return Cause.REFUSED, "connection refused, nobody listens there"
        except OSError as error:
            reason = (os.strerror(error.errno) if error.errno else str(error)).lower()
            if error.errno in _NO_ROUTE:
                return Cause.NO_ROUTE, f"this machine has no route there ({reason})"
            return Cause.LOCAL_ERROR, f"this machine could not connect ({reason})"
        if self.peer is None or address.transport != ("tcp",):  # the handshake is not spoken over WebSocket
            writer.close()
            return Cause.REACHABLE if self.peer is None else Cause.UNCHECKED, "accepts connections"
        try:
            found = await identify(reader, writer, self.timeout)
        except TimeoutError:
            if await drops_large_packets(host, address.port):  # Some TLS libraries begin with a large message.
                return _LARGE_DROPPED
            return Cause.SILENT, f"accepts the connection but stays silent for {self.timeout:g} s"
        if found is None:
            return Cause.NOT_A_PEER, "accepts the connection but does not answer as an atoll peer"
        if found != self.peer:
            return Cause.WRONG_PEER, f"another peer id answers: {found}, not {self.peer}"
        if await drops_large_packets(host, address.port):
            return _LARGE_DROPPED
        return Cause.REACHABLE, "the peer answers"


class _PacketProbe(_Probe):
    """Probes only the size of the packets that arrive."""

    async def _connect(self, address: Multiaddr, host: str) -> tuple[Cause, str]:
        is_dropping = await drops_large_packets(host, address.port)
        if is_dropping is None:
            return Cause.UNCHECKED, "no peer answers"
        return _LARGE_DROPPED if is_dropping else (Cause.REACHABLE, "large packets arrive")
