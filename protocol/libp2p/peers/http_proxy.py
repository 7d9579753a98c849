"""Connects to a server through the HTTP proxy that ``https_proxy`` or ``all_proxy`` names.

A message names a proxy only by its variable, because the URL may hold a password.
"""

import asyncio
import contextlib
import ipaddress
import os
import re
import ssl
from dataclasses import dataclass, field
from urllib.parse import urlsplit

from atoll.protocol.base.errors import PeerUnreachable
from atoll.protocol.base.proxy_login import LOGIN_STATUSES, LoginRefused, ProxyLogin, with_scheme
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.wire.address import Multiaddr

from .names import NEXT_ADDRESS_AFTER, look_up

Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

HTTPS_PORT = 443
_VARIABLES = ("https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY")
_LOOK_UP_WITHIN = 2.0


@dataclass(frozen=True)
class HttpProxy:
    variable: str
    url: str = field(repr=False)

    def __str__(self) -> str:
        return f"the proxy in {self.variable}"

    async def connect(self, server: Multiaddr) -> Streams:
        """Return a TCP connection to ``server``, whose name the proxy looks up. Raises :class:`PeerUnreachable`."""
        if not is_well_formed(self.url):
            raise PeerUnreachable(malformed_url(self.variable))
        url = urlsplit(with_scheme(self.url))
        if url.scheme not in ("http", "https"):
            raise PeerUnreachable(f"{self} is of no use, because only an http:// or https:// proxy can carry a node")
        context = await trusted_authorities() if url.scheme == "https" else None
        port = url.port or (80 if context is None else HTTPS_PORT)
        lines = [f"CONNECT {authority(server)} HTTP/1.1", f"Host: {authority(server)}"]
        login = ProxyLogin.of(self.url)
        if login is not None:
            lines.append(f"Proxy-Authorization: Basic {login.basic.decode()}")

        async with contextlib.AsyncExitStack() as turn, contextlib.AsyncExitStack() as on_failure:
            if login is not None:
                await turn.enter_async_context(login.attempt_async())
            try:
                reader, writer = await asyncio.open_connection(
                    url.hostname, port, ssl=context, happy_eyeballs_delay=NEXT_ADDRESS_AFTER
                )
                on_failure.callback(writer.transport.abort)
                writer.write("\r\n".join([*lines, "", ""]).encode())
                answer = await reader.readuntil(b"\r\n\r\n")
            except ssl.SSLError as error:
                raise PeerUnreachable(f"TLS with {self} fails ({error.reason}); check that variable") from None
            except OSError, UnicodeError, EOFError, asyncio.LimitOverrunError:
                raise PeerUnreachable(f"{self} does not answer; check that variable") from None
            found = re.match(rb"HTTP/1\.[01] ([0-9]{3})", answer)
            if found is None:
                raise PeerUnreachable(f"{self} does not speak HTTP; check its port")
            status = int(found[1])
            if login is not None and status in LOGIN_STATUSES:
                raise login.refused(f"HTTP {status}")
            if not 200 <= status < 300:
                kind = LoginRefused if status in LOGIN_STATUSES else PeerUnreachable
                raise kind(f"{self} {refusal(status, server.name, server.port)}")
            on_failure.pop_all()
        return reader, writer


async def proxy_for(server: Multiaddr) -> HttpProxy | None:
    """Return the proxy for a server. One that ``no_proxy`` names, or that is in a private network, has none."""
    variable = next((name for name in _VARIABLES if os.environ.get(name)), None)
    if variable is None or is_local(server.name) or _is_exempt(server):
        return None
    with contextlib.suppress(OSError, UnicodeError):  # Often only the proxy can look up outside names.
        if all(map(is_local, await look_up(server.host, server.name, _LOOK_UP_WITHIN))):
            return None
    return HttpProxy(variable, os.environ[variable])


def unset_proxy_advice() -> str:
    """Return advice for a user who has set a proxy only for http, which does not carry a node."""
    is_set = os.environ.get("http_proxy") or os.environ.get("HTTP_PROXY")
    if not is_set or any(map(os.environ.get, _VARIABLES)):
        return ""
    return ". If this machine needs its proxy for the server, set https_proxy too"


def is_local(host: str) -> bool:
    """Return whether a name or an IP address is valid only on this machine or in its private network."""
    try:
        return not ipaddress.ip_address(host).is_global
    except ValueError:
        name = host.lower().removesuffix(".")
        return "." not in name or name.endswith((".local", ".localhost"))


def _is_exempt(server: Multiaddr) -> bool:
    """Return whether ``no_proxy`` has ``*``, the server's host or domain with or without its port, or its network."""
    host = server.name.lower().removesuffix(".")
    listed = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
    for entry in listed.lower().replace(",", " ").split():
        name = entry.removesuffix(f":{server.port}").strip("[]").lstrip("*.")
        if entry == "*" or host == name or host.endswith(f".{name}"):
            return True
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False):
                return True
    return False


def is_well_formed(proxy_url: str) -> bool:
    """Return whether a proxy's URL can be read. With a bare ``/`` in its password, a part of that counts as a port."""
    try:
        url = urlsplit(with_scheme(proxy_url))
        return bool(url.hostname) and url.port != 0 and "@" not in url.path + url.query + url.fragment
    except ValueError:
        return False


def malformed_url(variable: str) -> str:
    return (
        f"{variable} is not a URL such as http://USER:PASSWORD@HOST:PORT; in a password, write / as %2F, ? as %3F, "
        "# as %23, [ as %5B and ] as %5D"
    )


def refusal(status: int, host: str, port: int) -> str:
    """Word a proxy's answer to ``CONNECT``, and its remedy. The subject of the sentence is the proxy."""
    if status in LOGIN_STATUSES:
        return (
            f"wants a valid user name and password (HTTP {status}); put them into its URL, as in "
            "http://USER:PASSWORD@HOST:PORT"
        )
    if status >= 500 or status == 429:
        return f"cannot reach {host} (HTTP {status}), so the server may be down"
    if port == HTTPS_PORT:
        return f"refuses {host} (HTTP {status}); ask the proxy's administrator to allow that host"
    return f"refuses port {port} of {host} (HTTP {status}); {ADVICE_ON_PORTS}"


ADVICE_ON_PORTS = (
    "many proxies allow only port 443, so ask the organiser to host the run at an https URL, with "
    "`atoll host --public-name https://NAME`"
)


def authority(server: Multiaddr) -> str:
    return f"[{server.name}]:{server.port}" if server.host == "ip6" else f"{server.name}:{server.port}"


async def trusted_authorities() -> ssl.SSLContext:
    """Return the TLS settings with which a run's page is read too. Raises :class:`PeerUnreachable`."""

    def load() -> ssl.SSLContext:
        import httpx2

        return httpx2.create_ssl_context()

    try:
        return await run_in_thread(load)
    except OSError:
        raise PeerUnreachable("SSL_CERT_FILE specifies no file with certificates; correct or unset it") from None
