"""Finds this machine's router, and asks it through UPnP for its outside address and to forward TCP ports.

Importing this module imports aiohttp, so import it where it is used.

The p2p daemon's own port mapping cannot forward the page, and reports no refusal. ``miniupnpc`` lacks wheels for some
platforms, and NAT-PMP has no maintained library.
"""

import asyncio
import ipaddress
import logging
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace
from typing import Any
from urllib.parse import urlsplit
from xml.etree import ElementTree

from async_upnp_client.aiohttp import AiohttpRequester
from async_upnp_client.client import UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.const import HttpRequest
from async_upnp_client.exceptions import UpnpActionError
from async_upnp_client.search import SsdpSearchListener

from atoll.protocol.base.errors import NetworkError
from atoll.protocol.base.printable import printable

from .interfaces import default_gateways, source_address
from .port_entry import Entry, PortConflict

# The library logs an error for each packet that it cannot send, and the user is told the cause only once.
logging.getLogger("async_upnp_client").setLevel(logging.CRITICAL)

SEARCHES = 3
"""The number of searches, one a second, because UDP may lose some."""
ANSWER_WITHIN = 5
_SSDP_PORT = 1900
_DEVICES = [f"urn:schemas-upnp-org:device:InternetGatewayDevice:{version}" for version in (1, 2)]
_CONNECTIONS = (":WANIPConnection:", ":WANPPPConnection:")
_ONE_SERVICE = '<root xmlns="urn:schemas-upnp-org:device-1-0"><device><serviceList>{}</serviceList></device></root>'
_CONFLICT = 718
_ONLY_PERMANENT = 725


class _Refused(NetworkError):
    """The router has understood a request, and answers with a UPnP error code."""

    def __init__(self, code: int | None, description: str | None) -> None:
        super().__init__(f"UPnP error {code}, {printable(description or 'no reason', 60)}")
        self.code = code


class Router:
    """One internet connection of the router at the IP address ``host``.

    Each method raises :class:`NetworkError` if the router does not answer.
    """

    def __init__(self, service: UpnpService, host: str) -> None:
        self._service = service
        self._host = host

    def inside(self) -> str:
        """Return this machine's present IP address in the router's network, which DHCP may change at any time."""
        try:
            return source_address(self._host)
        except OSError as error:
            raise _unusable(error) from None

    async def outside(self) -> str:
        """Return the router's outside IPv4 address, or an empty string if it names none."""
        with suppress(_Refused, ValueError):
            address = ipaddress.IPv4Address((await self._call("GetExternalIPAddress")).get("NewExternalIPAddress"))
            return "" if address.is_unspecified else str(address)
        return ""

    async def entry(self, outside_port: int) -> Entry | None:
        """Return what the router lists for an outside port, if anything."""
        try:
            listed = await self._call("GetSpecificPortMappingEntry", **_key(outside_port))
        except _Refused:
            return None
        if not listed.get("NewInternalClient"):
            return None
        return Entry(
            host=str(listed["NewInternalClient"]),
            port=listed.get("NewInternalPort") or 0,
            label=str(listed.get("NewPortMappingDescription") or ""),
            is_enabled=listed.get("NewEnabled") is not False,
        )

    async def forward(self, outside_port: int, entry: Entry, seconds: int, *, takes_leases: bool = False) -> int:
        """Forward a port for ``seconds``, or without an end if the router takes no lease. Return the lease, or 0.

        If the router is known to take leases (``takes_leases``), only the standard's code counts as a refused lease.

        Raises:
            PortConflict: The router says that the port is taken. Some also say so when their rules forbid it.
        """
        try:
            await self._call(
                "AddPortMapping",
                **_key(outside_port),
                NewInternalClient=entry.host,
                NewInternalPort=entry.port,
                NewEnabled=True,
                NewPortMappingDescription=entry.label,
                NewLeaseDuration=seconds,
            )
        except _Refused as error:
            refusal = f"the router refuses to forward TCP port {outside_port} ({error})"
            fix = "allow this machine to open ports in the router's settings"
            if error.code == _CONFLICT:
                raise PortConflict(f"{refusal}; choose a port that no other machine uses, or {fix}") from None
            # Routers also refuse a lease with other codes than the standard's, such as 402.
            if seconds and (error.code == _ONLY_PERMANENT or not takes_leases):
                return await self.forward(outside_port, entry, 0)
            raise NetworkError(f"{refusal}; {fix}") from None
        return seconds

    async def stop_forwarding(self, outside_port: int) -> None:
        with suppress(_Refused):
            await self._call("DeletePortMapping", **_key(outside_port))

    async def _call(self, action: str, **arguments: Any) -> dict[str, Any]:
        try:
            return dict(await self._service.action(action).async_call(**arguments))
        except UpnpActionError as error:
            raise _Refused(error.error_code, error.error_desc) from None
        except Exception as error:  # A device's malformed answer can raise many kinds of error.
            raise _unusable(error) from None


def _key(outside_port: int) -> dict[str, Any]:
    return {"NewRemoteHost": "", "NewExternalPort": outside_port, "NewProtocol": "TCP"}


def _unusable(error: Exception) -> NetworkError:
    return NetworkError(f"the router gives no usable answer to UPnP ({type(error).__name__}); check its settings")


async def find_router() -> Router:
    """Search the local network for the router. Raises :class:`NetworkError`."""
    try:
        location = await _search(default_gateways())
    except OSError:  # This machine has no network now.
        location = None
    if location is None:
        raise NetworkError("no router answers to UPnP; turn UPnP on in the router's settings")
    return await router_at(location)


async def router_at(location: str) -> Router:
    """Return the router that the URL ``location`` describes. Raises :class:`NetworkError`."""
    requester = AiohttpRequester(ANSWER_WITHIN)
    try:
        description = await requester.async_http_request(HttpRequest("GET", location, {}, None))
        services = ElementTree.fromstring(description.body or "").findall(".//{*}service")
    except Exception as error:
        raise _unusable(error) from None
    routers: list[Router] = []
    fault = NetworkError("the router offers no port forwarding through UPnP; turn that on in its settings")
    for service in services:
        if any(kind in service.findtext("{*}serviceType", "") for kind in _CONNECTIONS):
            try:
                routers.append(await _load_connection(requester, location, service))
            except Exception as error:
                fault = _unusable(error)
    if not routers:
        raise fault
    return await _best_connection(routers)


async def _load_connection(requester: AiohttpRequester, location: str, service: ElementTree.Element) -> Router:
    """Load one service, as if the router had no other.

    Given the whole description, the library fails if any service is broken, and keeps only the last of each type.
    """
    alone = _ONE_SERVICE.format(ElementTree.tostring(service, encoding="unicode"))
    factory = UpnpFactory(
        requester, non_strict=True, on_post_receive_device_spec=lambda response: replace(response, body=alone)
    )
    [loaded] = (await factory.async_create_device(location)).all_services
    return Router(loaded, urlsplit(location).hostname or "")


async def _best_connection(routers: list[Router]) -> Router:
    """Prefer a public address to a private one, as for television, and that to a connection that is not in use."""
    private = []
    for router in routers:
        with suppress(NetworkError):
            outside = await router.outside()
            if outside and ipaddress.ip_address(outside).is_global:
                return router
            if outside:
                private.append(router)
    return (private or routers)[0]


async def _search(gateways: Collection[str]) -> str | None:
    """Return the URL of the router's description, if it answers."""
    found: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def on_answer(headers: Any) -> None:
        location = headers.get("location", "")
        if not found.done() and is_from_router(location, headers.get("_host", ""), gateways):
            found.set_result(location)

    listener = SsdpSearchListener(callback=on_answer, timeout=1)
    await listener.async_start()
    try:
        for _ in range(SEARCHES):
            for listener.search_target in _DEVICES:
                listener.async_search()
                # This machine's firewall may drop the answer to a multicast, but lets this one in.
                for gateway in gateways:
                    if ":" not in gateway:
                        listener.async_search((gateway, _SSDP_PORT))
            await asyncio.wait([found], timeout=1.0)
            if found.done():
                return found.result()
    finally:
        listener.async_stop()
    return None


def is_from_router(location: str, sender: str, gateways: Collection[str]) -> bool:
    """Return whether an answer to a search is the router's own. Any device in the network can answer with any URL.

    Args:
        location: The URL in the answer.
        sender: The IP address from which the answer came.
        gateways: This machine's default gateways. Only Linux tells them, and elsewhere any private address counts.
    """
    try:
        url = urlsplit(location)
        is_gateway = sender in gateways if gateways else ipaddress.ip_address(sender).is_private
        return is_gateway and url.scheme == "http" and url.hostname == sender
    except ValueError:
        return False
