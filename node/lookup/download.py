"""Downloads a small answer from an untrusted web server, within a limited time."""

import ipaddress
import re
import socket
import ssl
import threading
import time
from concurrent.futures import Future

import httpx2

from atoll.node.hub.certificates import stale_variable, trust_advice
from atoll.node.hub.login_limit import limit_logins
from atoll.node.hub.proxy import accept_socks, proxy_error
from atoll.protocol.base.errors import AddressError, NetworkError, PageDown, PagePrivate
from atoll.protocol.base.printable import printable
from atoll.protocol.base.proxy_login import LoginRefused, proxies
from atoll.protocol.libp2p.peers.http_proxy import ADVICE_ON_PORTS, HTTPS_PORT, is_local, refusal
from atoll.protocol.wire.private_link import CHALLENGE
from atoll.protocol.wire.ticket import without_secrets

from .connection import Connection

MAX_BYTES = 1 << 20
MAX_REDIRECTS = 5
_HEADERS = {"Accept": "application/json", "Accept-Encoding": "identity"}
_FROM_INSIDE = (
    ". In the server's own home, give its local address, such as http://127.0.0.1:8080 or http://192.168.1.5:8080, "
    "because many routers do not loop connections back. A link keeps its ending from the # on"
)


def is_loopback(url: httpx2.URL) -> bool:
    try:
        return ipaddress.ip_address(url.host).is_loopback
    except ValueError:
        return url.host == "localhost"


def download(page: str, route: str, deadline: float, connection: Connection) -> bytes | None:
    """Return the body of a route below the URL ``page``, or None if the server has nothing suitable there.

    ``connection`` is filled in.

    Raises:
        PageDown: There was no answer until ``deadline``, a value of :func:`time.monotonic`.
        NetworkError: The server refuses, redirects to another host or has a bad certificate, or a variable is wrong.
    """
    result: Future[bytes | None] = Future()

    def work() -> None:
        try:
            result.set_result(_follow(page, route, deadline, connection))
        except Exception as error:
            result.set_exception(error)

    # The client's timeouts cover neither the DNS nor a server that sends one byte a second.
    threading.Thread(target=work, name="atoll-page", daemon=True).start()
    try:
        return result.result(deadline - time.monotonic())
    except LoginRefused as error:
        raise NetworkError(str(error)) from None
    except NetworkError:
        raise
    except Exception as error:  # The client passes on errors of the TLS, SOCKS and IDNA libraries.
        raise proxy_error(error) or _explained(page, error, connection) from None


def _follow(page: str, route: str, deadline: float, connection: Connection) -> bytes | None:
    url = httpx2.URL(f"{page}/{route}")
    accept_socks()
    for _ in range(MAX_REDIRECTS + 1):
        connection.url = url
        extensions = {"trace": connection.trace}
        with _client(url, deadline) as client, client.stream("GET", url, extensions=extensions) as response:
            if response.next_request is None:
                if response.headers.get("www-authenticate") == CHALLENGE:
                    raise PagePrivate(f"the run at {page} is private; ask the organiser for the link")
                _check_status(page, response.status_code, connection)
                return _body(response, deadline)
            target = response.next_request.url
        if target.host != url.host or target.scheme not in (url.scheme, "https"):
            shown = _shown(str(target).removesuffix(f"/{route}"))
            raise AddressError(f"{page} redirects to {shown}; give that URL if you trust it")
        url = target
    raise AddressError(f"{page} redirects more than {MAX_REDIRECTS} times; ask the organiser for the run's address")


def _client(url: httpx2.URL, deadline: float) -> httpx2.Client:
    # Plain http needs no authorities, so it must not fail for a variable that names them.
    trusted = httpx2.create_ssl_context() if url.scheme == "https" else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client = httpx2.Client(
        headers=_HEADERS,
        timeout=max(deadline - time.monotonic(), 0.1),
        verify=trusted,
        trust_env=not is_local(url.host),  # A proxy would ask its own machine or network.
    )
    limit_logins(client)
    return client


def _check_status(page: str, status: int, connection: Connection) -> None:
    is_down = status >= 500 or status == 429
    is_denied = status in (401, 403, 407)
    # With https, a proxy cannot answer in the server's place.
    if connection.is_proxied and connection.url is not None and connection.url.scheme == "http":
        answer = f"{connection.proxy} answers with HTTP {status} for {page}"
        if status == 407:
            raise NetworkError(f"{answer}; put your user name and password for the proxy into its URL")
        if status == 403 and connection.url.port is not None:
            raise AddressError(f"{answer}; {connection.proxy_advice}. If it refuses the port: {ADVICE_ON_PORTS}")
        if is_down or is_denied:
            kind = PageDown if is_down else AddressError
            raise kind(f"{answer}; {connection.proxy_advice}. If the proxy works, the answer is the server's")
    if is_denied:
        raise AddressError(f"{page} denies access (HTTP {status}); open it in a browser, and copy the full address")
    if is_down:
        raise PageDown(f"{page} answers with HTTP {status}; try again later, or ask the organiser")


def _body(response: httpx2.Response, deadline: float) -> bytes | None:
    if response.status_code != 200:
        return None
    body = bytearray()
    for piece in response.iter_raw():  # Nothing is decompressed, so the limit also bounds the memory.
        body += piece
        if len(body) > MAX_BYTES:
            return None
        if time.monotonic() > deadline:
            raise TimeoutError
    return bytes(body)


def _explained(page: str, error: Exception, connection: Connection) -> NetworkError:
    is_timeout = isinstance(error, TimeoutError | httpx2.TimeoutException)
    cause = "no answer in time" if is_timeout else _shown(str(error) or type(error).__name__)
    is_untrusted = "CERTIFICATE_VERIFY_FAILED" in cause
    has_failed_to_load = isinstance(error, OSError) and not is_timeout  # The client wraps the network's errors.
    stale = stale_variable() if is_untrusted or has_failed_to_load else None
    if stale is not None:
        return stale
    if is_untrusted:
        is_of_unknown_authority = "issuer" in cause or "self-signed" in cause or "self signed" in cause
        advice = trust_advice() if is_of_unknown_authority else "check this machine's clock, and tell the organiser"
        return AddressError(f"the certificate of {page} is not trusted ({cause}); {advice}")
    if connection.is_proxied and connection.ip is None:
        return PageDown(f"{connection.proxy} does not answer ({cause}); {connection.proxy_advice}")
    if "[SSL" in cause:
        return AddressError(f"{page} does not speak https ({cause}); check whether the URL begins with http://")
    url = httpx2.URL(page)
    if isinstance(error, httpx2.ProxyError) and re.match("40[137]", cause):
        return NetworkError(f"{connection.proxy} {refusal(int(cause[:3]), url.host, url.port or HTTPS_PORT)}")
    if connection.is_proxied:
        return PageDown(f"{connection.proxy} does not connect to {page} ({cause}); {connection.proxy_advice}")
    if _is_unknown_name(error):
        return PageDown(_unknown_name(url.host, cause) + _unset_proxy(url))
    from_inside = _unset_proxy(url) + _FROM_INSIDE if connection.ip is None and not is_local(url.host) else ""
    if is_timeout:
        return PageDown(f"{page} does not answer in time; check the URL, and that its port is open{from_inside}")
    advice = f"check the URL and its port, and that the server is running{from_inside}"
    return PageDown(f"{page} does not answer ({cause}); {advice}")


def _is_unknown_name(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, socket.gaierror):
        error = error.__cause__ or error.__context__
    return error is not None


def _unknown_name(host: str, cause: str) -> str:
    advice = "check the URL, and this machine's network"
    if host.endswith(".local"):
        advice = (
            "such a name works only in the server's own network, on a machine with mDNS. In that network, give the "
            "server's IP address; outside it, ask the organiser to host with --upnp or through a tunnel"
        )
    return f"the name {_shown(host)} is not found ({cause}); {advice}"


def _unset_proxy(url: httpx2.URL) -> str:
    """Return advice for a user who has set a proxy only for the other one of http and https."""
    variables = {name.lower() for name in proxies()}
    if not variables or variables & {f"{url.scheme}_proxy", "all_proxy"} or is_local(url.host):
        return ""
    return f". If this machine needs its proxy for that URL, set {url.scheme}_proxy too"


def _shown(text: str) -> str:
    return printable(without_secrets(text), 200)
