"""Notes where the HTTP client connects, so that an error can name the party that has failed."""

import ipaddress
from dataclasses import dataclass
from typing import Any

import httpx2

from atoll.protocol.base.proxy_login import proxies


@dataclass
class Connection:
    """The last connection that was made for a request. Pass :meth:`trace` as the request's ``trace`` extension."""

    url: httpx2.URL | None = None
    is_proxied: bool = False
    ip: str | None = None
    """The IP address of the server or the proxy, once that has accepted the connection."""

    def trace(self, event: str, details: dict[str, Any]) -> None:
        assert self.url is not None
        if event.endswith("connect_tcp.started"):
            port = self.url.port or (443 if self.url.scheme == "https" else 80)
            self.is_proxied = (details["host"], details["port"]) != (self.url.raw_host.decode(), port)
            self.ip = None
        elif event.endswith("connect_tcp.complete"):
            self.ip = details["return_value"].get_extra_info("server_addr")[0]

    @property
    def is_local(self) -> bool:
        """Whether the server is on this machine or in a private network."""
        return self.ip is not None and not self.is_proxied and not ipaddress.ip_address(self.ip).is_global

    @property
    def proxy(self) -> str:
        """Names the proxy by its variable, because its URL may hold a password."""
        assert self.url is not None
        variables = proxies()
        for wanted in (f"{self.url.scheme}_proxy", "all_proxy"):
            for name in (wanted, wanted.upper()):
                if name in variables:
                    return f"the proxy in {name}"
        return "the system's proxy"

    @property
    def proxy_advice(self) -> str:
        assert self.url is not None
        return f"check that proxy, or bypass it with no_proxy={self.url.host}"
