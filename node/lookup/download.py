"""Downloads a small answer from an untrusted web server, within a limited time."""

from __future__ import annotations

import ipaddress
import threading
import time
from concurrent.futures import Future

import httpx2

from atoll.node.hub.proxy import accept_socks, proxy_error
from atoll.protocol.base.errors import AddressError, NetworkError, PageDown
from atoll.protocol.base.printable import printable
from atoll.protocol.wire.ticket import without_secrets

MAX_BYTES = 1 << 20
MAX_REDIRECTS = 5
_HEADERS = {"Accept": "application/json", "Accept-Encoding": "identity"}


def is_loopback(url: httpx2.URL) -> bool:
    try:
        return ipaddress.ip_address(url.host).is_loopback
    except ValueError:
        return url.host == "localhost"


def download(page: str, route: str, deadline: float) -> bytes | None:
    """Return the body of a route below the URL ``page``, or None if the server has nothing suitable there.

    Raises:
        PageDown: There was no answer until ``deadline``, a value of :func:`time.monotonic`.
        NetworkError: The server refuses, redirects to another host or has a bad certificate, or the proxy is unusable.
    """
    result: Future[bytes | None] = Future()

    def work() -> None:
        try:
            result.set_result(_follow(page, route, deadline))
        except Exception as error:
            result.set_exception(error)

    # The client's timeouts cover neither the DNS nor a server that sends one byte a second.
    threading.Thread(target=work, name="atoll-page", daemon=True).start()
    try:
        return result.result(deadline - time.monotonic())
    except (TimeoutError, httpx2.TimeoutException):
        raise PageDown(f"{page} does not answer in time; check the URL, and that its port is open") from None
    except NetworkError:
        raise
    except Exception as error:  # The client passes on errors of the TLS, SOCKS and IDNA libraries.
        raise proxy_error(error) or _explained(page, error) from None


def _follow(page: str, route: str, deadline: float) -> bytes | None:
    url = httpx2.URL(f"{page}/{route}")
    accept_socks()
    with httpx2.Client(
        headers=_HEADERS,
        timeout=max(deadline - time.monotonic(), 0.1),
        verify=httpx2.create_ssl_context(),
        trust_env=not is_loopback(url),  # A proxy would ask its own machine.
    ) as client:
        for _ in range(MAX_REDIRECTS + 1):
            with client.stream("GET", url) as response:
                if response.next_request is None:
                    return _body(page, response, deadline)
                target = response.next_request.url
            if target.host != url.host or target.scheme not in (url.scheme, "https"):
                shown = _shown(str(target).removesuffix(f"/{route}"))
                raise AddressError(f"{page} redirects to {shown}; give that URL if you trust it")
            url = target
    raise AddressError(f"{page} redirects more than {MAX_REDIRECTS} times; ask the organiser for the run's address")


def _body(page: str, response: httpx2.Response, deadline: float) -> bytes | None:
    status = response.status_code
    if status in (401, 403, 407):
        raise AddressError(f"{page} denies access (HTTP {status}); open it in a browser, and copy the full address")
    if status >= 500 or status == 429:
        raise PageDown(f"{page} answers with HTTP {status}; try again later, or ask the organiser")
    if status != 200:
        return None
    body = bytearray()
    for piece in response.iter_raw():  # Nothing is decompressed, so the limit also bounds the memory.
        body += piece
        if len(body) > MAX_BYTES:
            return None
        if time.monotonic() > deadline:
            raise TimeoutError
    return bytes(body)


def _explained(page: str, error: Exception) -> NetworkError:
    cause = _shown(str(error) or type(error).__name__)
    if "CERTIFICATE_VERIFY_FAILED" in cause:
        return AddressError(
            f"the certificate of {page} is not trusted ({cause}); tell the organiser, or name its authority's "
            "certificate in SSL_CERT_FILE"
        )
    if "[SSL" in cause:
        return AddressError(f"{page} does not speak https ({cause}); check whether the URL begins with http://")
    return PageDown(f"{page} does not answer ({cause}); check the URL and its port, and that the server is running")


def _shown(text: str) -> str:
    return printable(without_secrets(text), 200)
