"""Looks up host names with the system's resolver.

The p2p daemon is linked statically and asks only DNS servers, so it misses mDNS, NSS modules and many VPNs.
"""

import asyncio
import functools
import itertools
import socket
from collections.abc import Iterable

from atoll.protocol.base.shutdown import run_in_thread

NEXT_ADDRESS_AFTER = 0.25
"""Seconds after which a name's next address is tried beside the earlier ones, as RFC 8305 recommends."""
_FAMILIES = {"dns": socket.AF_UNSPEC, "dns4": socket.AF_INET, "dns6": socket.AF_INET6}
_MAX_HOSTS = 8
"""The most IP addresses of one name that are dialled."""


def has_name(address: str) -> bool:
    """Return whether a multiaddress begins with a host name."""
    return address.startswith(tuple(f"/{kind}/" for kind in _FAMILIES))


async def look_up(kind: str, name: str, timeout: float) -> list[str]:
    """Return the IP addresses of the host in ``/kind/name``. Raises :class:`OSError`, which includes a timeout."""
    if kind not in _FAMILIES:
        return [name]
    ask = functools.partial(socket.getaddrinfo, name, None, _FAMILIES[kind], socket.SOCK_STREAM)
    async with asyncio.timeout(timeout):
        # Avoid the loop's executor: shutdown waits for its threads, and a silent resolver blocks one for 30 s.
        found = await run_in_thread(ask)
    return _alternating(list(dict.fromkeys(str(place[0]) for *_, place in found)))


def _alternating(hosts: list[str]) -> list[str]:
    """Let the two IP versions take turns, so that many dead addresses of one do not crowd out the other."""
    preferred = [host for host in hosts if (":" in host) == (":" in hosts[0])]
    others = [host for host in hosts if host not in preferred]
    return [host for pair in itertools.zip_longest(preferred, others) for host in pair if host is not None]


async def resolved(addresses: Iterable[str], timeout: float) -> list[str]:
    """Return multiaddresses for the daemon, with IP addresses in place of the names that are found in time."""
    found = await asyncio.gather(*(_resolve(address, timeout) for address in addresses))
    return list(dict.fromkeys(address for addresses in found for address in addresses))


async def _resolve(address: str, timeout: float) -> list[str]:
    if not has_name(address):
        return [address]
    _, kind, name, *words = address.split("/")
    try:
        hosts = await look_up(kind, name, timeout)
    except OSError, UnicodeError:
        return [address]
    # The name stays in the TLS handshake, where it selects the certificate and is checked against it.
    with_name = f"tls/sni/{name.removesuffix('.')}"
    rest = "/".join({"tls": with_name, "wss": f"{with_name}/ws"}.get(word, word) for word in words)
    routable = [host for host in hosts if not host.startswith("fe80:")]  # Such an address needs an interface.
    return [f"/ip{6 if ':' in host else 4}/{host}/{rest}" for host in routable[:_MAX_HOSTS]] or [address]
