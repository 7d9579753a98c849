"""Makes Apprise keep the limit on failed logins at a proxy (:mod:`atoll.protocol.base.proxy_login`).

Each of its services calls ``requests`` in its own way, so the limit is added where all those calls meet.
"""

import contextlib
import functools
import re
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any

from atoll.protocol.base.proxy_login import LOGIN_STATUSES, LoginRefused, ProxyLogin, refuses_login

_refusals: ContextVar[list[LoginRefused]] = ContextVar("refusals")


@contextlib.contextmanager
def limited_logins() -> Iterator[list[LoginRefused]]:
    """Keep the limit within the block, and in the threads that Apprise uses for it. Yield a list of the refusals."""
    _wrap_requests()
    refusals: list[LoginRefused] = []
    token = _refusals.set(refusals)
    try:
        yield refusals
    finally:
        _refusals.reset(token)


@functools.cache
def _wrap_requests() -> None:
    import requests

    adapter: Any = requests.adapters.HTTPAdapter
    plain_send = adapter.send

    def send(self: Any, request: Any, *arguments: Any, **options: Any) -> Any:
        refusals = _refusals.get(None)
        login = ProxyLogin.of(requests.utils.select_proxy(request.url, options.get("proxies")) or "")
        if refusals is None or login is None:
            return plain_send(self, request, *arguments, **options)
        try:
            with login.attempt():
                try:
                    response = plain_send(self, request, *arguments, **options)
                except requests.ConnectionError as error:
                    answer = _refusal_in(str(error))
                    if answer is None:
                        raise
                    raise login.refused(answer) from None
                if request.url.startswith("http:") and refuses_login(response.status_code, response.headers):
                    response.close()
                    raise login.refused(f"HTTP {response.status_code}")
                return response
        except LoginRefused as refusal:
            refusals.append(refusal)
            raise requests.exceptions.ProxyError(str(refusal)) from None  # The services expect only such errors.

    # A second thread may have wrapped it meanwhile, and an attempt within an attempt would wait for itself.
    if plain_send.__module__ != __name__:
        adapter.send = send


def _refusal_in(error: str) -> str | None:
    """Return the proxy's answer, if the text of an error says that it has refused the login."""
    found = re.search(r"Tunnel connection failed: ([0-9]{3})", error)
    if found is not None and int(found[1]) in LOGIN_STATUSES:
        return f"HTTP {found[1]}"
    return "SOCKS5" if "SOCKS5 authentication failed" in error else None
