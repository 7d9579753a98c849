"""Remembers the clients whose WebSocket connections this process passes on to a daemon, which sees only loopback.

A local port names one connection to a daemon's WebSocket port, and a process passes connections on to one daemon.
"""

import contextlib
import re
from collections.abc import Iterator

TRUSTED_PROXIES = 1
"""The number of reverse proxies that a server believes, unless the organiser names another."""

_CLIENTS: dict[int, str] = {}


@contextlib.contextmanager
def on_behalf_of(client: str | None, local_port: int) -> Iterator[None]:
    """During the block, treat the connection from ``local_port`` as one from the IP address ``client``, if given."""
    if client is None:  # A connection to the page can have the same local port as a peer's.
        yield
        return
    _CLIENTS[local_port] = client
    try:
        yield
    finally:
        _CLIENTS.pop(local_port, None)


def true_origin(origin: str) -> str | None:
    """Return the multiaddress ``origin`` with the client's IP address, or None if no client is known for it."""
    found = re.fullmatch(r"/ip4/127\.0\.0\.1/tcp/([0-9]+)/ws", origin)
    client = _CLIENTS.get(int(found[1])) if found else None
    if client is None:
        return None
    family = "ip6" if ":" in client else "ip4"
    return origin.replace("ip4/127.0.0.1", f"{family}/{client}")


def is_in_use() -> bool:
    return bool(_CLIENTS)
