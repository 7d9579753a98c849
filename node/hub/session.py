"""Adapts the HTTP client that all calls of ``huggingface_hub`` share."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from atoll.protocol.base.proxy_login import ProxyLogin, proxies

from .login_limit import limit_logins
from .proxy import accept_socks

TIMEOUT = 60.0
"""The seconds for which the Hub may be silent in a request that has no timeout. Its library would wait for ever."""
LONGEST_CONNECT = 86_400.0
"""In seconds. The client fails beyond 24 days, and some mirrors advise an ``HF_HUB_ETAG_TIMEOUT`` of 47 years."""


def adapt_session() -> None:
    """Give every request of the library a usable timeout, and keep the limit on failed logins at a proxy."""
    from huggingface_hub import constants, get_session
    from huggingface_hub.utils import _http

    accept_socks()
    if any(map(ProxyLogin.of, proxies().values())):
        constants.HF_HUB_DISABLE_XET = True  # Xet has a client of its own, which knows no such limit.
    # The library makes a new client after a failed connection. Its setter would close the one that is in use.
    if not isinstance(_http._GLOBAL_CLIENT_FACTORY, _AdaptingFactory):
        _http._GLOBAL_CLIENT_FACTORY = _AdaptingFactory(_http._GLOBAL_CLIENT_FACTORY)
    with contextlib.suppress(Exception):  # A wrong variable is reported when a request needs the client.
        _adapted(get_session())


@dataclass(frozen=True)
class _AdaptingFactory:
    factory: Callable[[], Any]

    def __call__(self) -> Any:
        return _adapted(self.factory())


def _adapted(client: Any) -> Any:
    hooks = client.event_hooks["request"]
    if _limit_waits not in hooks:
        hooks.append(_limit_waits)
    limit_logins(client)
    return client


def _limit_waits(request: Any) -> None:
    """Set the timeouts on the request itself, because the library overrides those of its client with None."""
    given = request.extensions.get("timeout", {})
    timeouts = {stage: given.get(stage) or TIMEOUT for stage in ("connect", "write", "read", "pool")}
    timeouts["connect"] = min(timeouts["connect"], LONGEST_CONNECT)
    request.extensions["timeout"] = timeouts
