"""Finds this machine's router, and asks it through UPnP for its outside address and to forward TCP ports.

Importing this module imports aiohttp, so import it where it is used.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import socket
from collections.abc import Collection
from contextlib import suppress
from typing import Any
from urllib.parse import urlsplit

from async_upnp_client.aiohttp import AiohttpRequester
from async_upnp_client.client import UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.exceptions import UpnpActionError
from async_upnp_client.search import SsdpSearchListener

from atoll.protocol.base.errors import NetworkError
from atoll.protocol.base.printable import printable

from .interfaces import default_gateways

# The library logs an error for each packet that it cannot send, and the user is told the cause only once.
logging.getLogger("async_upnp_client").setLevel(logging.CRITICAL)

SEARCHES = 3
"""The number of searches, one a second, because UDP may lose some."""
ANSWER_WITHIN = 5
_SSDP_PORT = 1900
_DEVICES = [f"urn:schemas-upnp-org:device:InternetGatewayDevice:{version}" for version in (1, 2)]
_CONNECTIONS = (":WANIPConnection:", ":WANPPPConnection:")
_CONFLICT = 718
_ONLY_PERMANENT = 725


class _Refused(NetworkError):
    """The router has understood a request, and answers with a UPnP error code."""

    def __init__(self, code: int | None, description: str | None) -> None:
        super().__init__(f"UPnP error {code}, {printable(description or 'no reason', 60)}")
        self.code = code


class Router:
    """One internet connection of a router. ``inside`` is this machine's IP address in the router's network.

    Each method raises :class:`NetworkError` if the router does not answer.
    """

    def __init__(self, service: UpnpService, inside: str) -> None:
        self._service = service
        self.inside = inside

    async def outside(self) -> str:
        """Return the router's outside IPv4 address, or an empty string if it names none."""
        with suppress(_Refused, ValueError):
            address = ipaddress.IPv4Address((await self._call("GetExternalIPAddress")).get("NewExternalIPAddress"))
            return "" if address.is_unspecified else str(address)
        return ""

    async def forwards(self, outside_port: int, port: int) -> bool | None:
        """Return whether ``outside_port`` leads to ``port`` of this machine, or None if the router names no entry."""
        try:
            entry = await self._call("GetSpecificPortMappingEntry", **_key(outside_port))
        except _Refused:
            return None
        return bool(entry.get("NewInternalClient") == self.inside and entry.get("NewInternalPort") == port)

    async def forward(self, outside_port: int, port: int, seconds: int) -> None:
        """Forward a port for ``seconds``, or without an end if the router knows no leases."""
        try:
            await self._call(
                "AddPortMapping",
                **_key(outside_port),
                NewInternalClient=self.inside,
                NewInternalPort=port,
                NewEnabled=True,
                NewPortMappingDescription="atoll",
                NewLeaseDuration=seconds,
            )
        except _Refused as error:
            if error.code == _ONLY_PERMANENT and seconds:
                return await self.forward(outside_port, port, 0)
            fix = "allow this machine to open ports in the router's settings"
            if error.code == _CONFLICT:  # Some routers also answer so when their rules forbid the port.
                fix = f"choose a port that no other machine uses, or {fix}"
            raise NetworkError(f"the router refuses to forward TCP port {outside_port} ({error}); {fix}") from None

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
    try:
        device = await UpnpFactory(AiohttpRequester(ANSWER_WITHIN), non_strict=True).async_create_device(location)
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((urlsplit(location).hostname, _SSDP_PORT))  # This sends nothing.
            inside = probe.getsockname()[0]
    except Exception as error:
        raise _unusable(error) from None
    services = [service for service in device.all_services if any(k in service.service_type for k in _CONNECTIONS)]
    if not services:
        raise NetworkError("the router offers no port forwarding through UPnP; turn that on in its settings")
    routers = [Router(service, inside) for service in services]
    for router in routers[1:]:  # A DSL router lists connections that are not in use.
        with suppress(NetworkError):
            if await router.outside():
                return router
    return routers[0]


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
