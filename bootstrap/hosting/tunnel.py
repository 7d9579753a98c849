"""Hosting through an HTTPS tunnel or reverse proxy: reads its URL, and tests that it leads to this machine."""

import asyncio
import base64
import contextlib
import re
import secrets
import ssl
from dataclasses import replace
from urllib.parse import urlsplit

from atoll.node.hub.certificates import stale_variable, trust_advice
from atoll.node.reporting.command_warnings import print_warning
from atoll.protocol.base.errors import AddressError, NetworkError, UsageError
from atoll.protocol.base.printable import printable
from atoll.protocol.libp2p.daemon.proxied import TRUSTED_PROXIES
from atoll.protocol.status.options import listen, url_of
from atoll.protocol.wire.address import Multiaddr, announce_addresses

PATIENCE = 10.0
HTTPS_PORT = 443


def tunnel_address(text: str) -> Multiaddr:
    """Return the multiaddress at which peers dial the URL of ``--public-name``. Raises :class:`UsageError`."""
    try:
        url = urlsplit(text.strip())
        if url.scheme != "https" or "@" in url.netloc or url.query or url.fragment:
            raise ValueError
        host = url.hostname or ""
        port = HTTPS_PORT if url.port is None else url.port
        [address] = announce_addresses([f"[{host}]:{port}" if ":" in host else f"{host}:{port}"])
    except ValueError, AddressError:
        raise UsageError(
            "--public-name takes a tunnel's URL as https://HOST or https://HOST:PORT; without a tunnel, give only the "
            "name, such as run.example.org"
        ) from None
    if url.path.strip("/"):
        raise UsageError(
            f"--public-name has the path {url.path[:80]!r}, but nodes can dial only a host and a port; give the run a "
            "host name or a port of its own in the proxy"
        )
    return replace(Multiaddr.parse(address), transport=("tcp", "wss"))


def tunnel_url(public: Multiaddr) -> str:
    host = f"[{public.name}]" if public.host == "ip6" else public.name
    return f"https://{host}/" if public.port == HTTPS_PORT else f"https://{host}:{public.port}/"


async def check_tunnel(public: Multiaddr, http: str, proxies: int = TRUSTED_PROXIES) -> None:
    """Listen at the page's port ``http`` for a moment, and ask the tunnel for a WebSocket as a node would.

    It warns unless the request has passed as many ``proxies`` as the server trusts.

    Raises:
        NetworkError: The request does not arrive as one for a WebSocket.
    """
    url = tunnel_url(public)
    token = secrets.token_hex(16)
    arrived: list[bytes] = []

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError):
            head = await reader.readuntil(b"\r\n\r\n")
            if token.encode() in head:
                arrived.append(head.lower())
            # The nodes of a server that restarts may ask too, and will try again.
            writer.write(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")

    listener = listen(http)
    local = url_of(listener).rstrip("/")
    with contextlib.closing(await asyncio.start_server(answer, sock=listener)):
        outcome = await _request_websocket(f"{url}?check={token}")
    if not arrived:
        raise NetworkError(
            f"{url} does not lead here ({outcome}); start the tunnel first, and point it at {local}. If it works only "
            "from outside, add --skip-check"
        )
    if b"\r\nupgrade: websocket" not in arrived[0]:
        raise NetworkError(
            f"{url} leads here, but does not pass on WebSocket requests; turn them on in the tunnel or proxy "
            "(docs/host.md has the lines for nginx)"
        )
    if proxies:
        _check_proxies(url, arrived[0], proxies)


def _check_proxies(url: str, head: bytes, trusted: int) -> None:
    """The test request was sent without X-Forwarded-For, so each entry in ``head`` comes from a proxy."""
    lines = re.findall(rb"\r\nx-forwarded-for:([^\r]*)", head)
    found = sum(len(line.split(b",")) for line in lines)
    if not found:
        print_warning(
            f"{url} does not send X-Forwarded-For, so the server cannot tell nodes whether their ports are open, which "
            "can slow the rounds; turn that header on in the tunnel or proxy"
        )
    elif found > trusted:
        print_warning(
            f"{url} leads through {found} proxies, but the server trusts {trusted}, so it takes a proxy's address for "
            f"every volunteer's; give --trusted-proxies {found}"
        )
    elif found < trusted:
        print_warning(
            f"--trusted-proxies is {trusted}, but X-Forwarded-For from {url} shows only {found}, so the server learns "
            "no address, or one that a visitor has chosen; make each proxy append to that header, or give "
            f"--trusted-proxies {found}"
        )


async def _request_websocket(url: str) -> str:
    """Return what came of the request, in a few words. Like the p2p daemon, it uses no HTTP proxy."""
    import httpx2

    stale = stale_variable()
    if stale is not None:
        raise stale
    headers = {
        "Connection": "Upgrade",
        "Upgrade": "websocket",
        "Sec-WebSocket-Version": "13",
        "Sec-WebSocket-Key": base64.b64encode(secrets.token_bytes(16)).decode(),
    }
    try:
        client = httpx2.AsyncClient(verify=httpx2.create_ssl_context(), trust_env=False, timeout=None)
        async with asyncio.timeout(PATIENCE), client, client.stream("GET", url, headers=headers) as response:
            return f"it answers with status {response.status_code}"
    except TimeoutError:
        return f"no answer within {PATIENCE:g} s"
    except (httpx2.HTTPError, OSError) as error:
        cause: BaseException | None = error
        while cause is not None and not isinstance(cause, ssl.SSLCertVerificationError):
            cause = cause.__cause__ or cause.__context__
        if cause is None:
            return printable(str(error), 120) or type(error).__name__
        raise NetworkError(
            f"the certificate of {urlsplit(url).hostname} is not trusted ({printable(str(cause), 120)}); get one from "
            f"a public authority. Otherwise, here and on every node: {trust_advice()}"
        ) from None
