"""Makes an HTTP client keep the limit on failed logins at a proxy (:mod:`atoll.protocol.base.proxy_login`)."""

import base64
import contextlib
from typing import Any

import httpcore2
import httpx2

from atoll.protocol.base.proxy_login import LOGIN_STATUSES, ProxyLogin, refuses_login

_SOCKS_REFUSAL = "Invalid username/password"


def limit_logins(client: Any) -> None:
    """Make a client of ``httpx2`` raise :class:`LoginRefused` instead of repeating a refused password."""
    # The client has no argument for the transports that it derives from the proxy variables.
    mounts = getattr(client, "_mounts", {})
    for pattern, transport in list(mounts.items()):
        login = None if isinstance(transport, _LimitedTransport) else _login_of(getattr(transport, "_pool", None))
        if login is not None:
            mounts[pattern] = _LimitedTransport(transport, login)


def _login_of(pool: Any) -> ProxyLogin | None:
    if isinstance(pool, httpcore2.SOCKSProxy) and pool._proxy_auth is not None:
        return ProxyLogin(pool._proxy_url.host.decode(), *pool._proxy_auth)
    if isinstance(pool, httpcore2.HTTPProxy):
        scheme, _, encoded = dict(pool._proxy_headers).get(b"Proxy-Authorization", b"").partition(b" ")
        if scheme == b"Basic":
            user, _, password = base64.b64decode(encoded).partition(b":")
            return ProxyLogin(pool._proxy_url.host.decode(), user, password)
    return None


class _LimitedTransport(httpx2.BaseTransport):
    def __init__(self, transport: httpx2.HTTPTransport, login: ProxyLogin) -> None:
        self._transport = transport
        self._login = login

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        if request.url.scheme == "http" and isinstance(self._transport._pool, httpcore2.HTTPProxy):
            return self._forward(request)
        return self._tunnel(request)

    def close(self) -> None:
        self._transport.close()

    def _forward(self, request: httpx2.Request) -> httpx2.Response:
        """Send a plain http request, each of which carries the password."""
        with self._login.attempt():
            response = self._transport.handle_request(request)
            if refuses_login(response.status_code, response.headers):
                response.close()
                raise self._login.refused(f"HTTP {response.status_code}")
        return response

    def _tunnel(self, request: httpx2.Request) -> httpx2.Response:
        """Send a request through a tunnel. Only a new one needs the password, so an open one waits for nobody."""
        extensions = request.extensions
        turn = contextlib.ExitStack()

        def trace(event: str, details: dict[str, Any]) -> None:
            if "trace" in extensions:
                extensions["trace"](event, details)
            if event.endswith("connect_tcp.started"):
                turn.close()  # The client may connect a second time.
                turn.enter_context(self._login.attempt())
            elif event.endswith("send_request_headers.started") and details["request"].method != b"CONNECT":
                turn.close()

        request.extensions = {**extensions, "trace": trace}
        try:
            return self._transport.handle_request(request)
        except httpx2.ProxyError as error:
            status = str(error)[:3]
            if status in map(str, LOGIN_STATUSES):
                raise self._login.refused(f"HTTP {status}") from None
            if str(error) == _SOCKS_REFUSAL:
                raise self._login.refused("SOCKS5") from None
            raise
        finally:
            turn.close()
            request.extensions = extensions  # A redirect inherits them.
