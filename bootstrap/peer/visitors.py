"""Finds the IP addresses of the peers that come through reverse proxies, and notices when that goes wrong.

Each proxy appends the address from which it was called to ``X-Forwarded-For``. Behind two proxies, the visitor's
address is therefore the second from the end. Whatever stands before it, the visitor may have written itself.
"""

import contextlib
import ipaddress
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from atoll.protocol.membership.waiting_line import network_of

ENOUGH_VISITORS = 3
"""The peers that must be connected at once for a warning. One node that reconnects often is no reason for one."""
_WITH_PORT = re.compile(r"\[(?P<ip6>[^\]]*)\](?::[0-9]+)?|(?P<ip4>[0-9.]+):[0-9]+")
_HARM = "Strangers then share their turns and penalties in the waiting line, and their ports cannot be tested"


@dataclass(frozen=True)
class Visitor:
    """Where a connection comes from."""

    address: str | None
    """Its public IP address, if that is known."""
    is_passed_on: bool = False
    """Whether it says that it speaks for another public address, as a proxy would that is not trusted."""

    @classmethod
    def of(cls, sender: str, forwarded: Sequence[str], proxies: int) -> Visitor:
        """Find the visitor behind a connection.

        Args:
            sender: The address from which the connection comes. Only one in this network can be a trusted proxy,
                because anybody can connect from a public one.
            forwarded: The entries of ``X-Forwarded-For``.
            proxies: The number of proxies to trust.
        """
        hops = [*forwarded, sender]
        trusted = 0 if _public(sender) else proxies
        if len(hops) <= trusted:
            return cls(None)
        *before, own = hops[: len(hops) - trusted]
        return cls(_public(own), is_passed_on=any(map(_public, before[-1:])))


def _public(text: str) -> str | None:
    """Return the IP address in a text such as ``11.0.0.1:443`` or ``[2a00::1]``, if it is a public one."""
    found = _WITH_PORT.fullmatch(text)
    host = text if found is None else found["ip4"] or found["ip6"]
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv6Address):
        address = address.ipv4_mapped or address
    return str(address) if address.is_global and not address.is_multicast and "%" not in text else None


class ProxyWatch:
    """Warns once if the connected peers cannot be told apart by their addresses."""

    def __init__(self, proxies: int, on_warning: Callable[[str], None]) -> None:
        self._proxies = proxies
        self._on_warning = on_warning
        self._connected: list[Visitor] = []
        self._has_warned = proxies == 0  # The organiser has then chosen to do without the addresses.

    @contextlib.contextmanager
    def connected(self, visitor: Visitor) -> Iterator[None]:
        """Count a peer during the block."""
        self._connected.append(visitor)
        try:
            self._check()
            yield
        finally:
            self._connected.remove(visitor)

    def _check(self) -> None:
        if self._has_warned or len(self._connected) < ENOUGH_VISITORS:
            return
        symptom = self._symptom()
        if symptom is None:
            return
        self._has_warned = True
        self._on_warning(
            f"all {len(self._connected)} nodes that come through the page's port {symptom}. {_HARM}. Set "
            f"--trusted-proxies, which is {self._proxies}, to the number of your proxies, such as 2 for a CDN and "
            "nginx. Each must append to X-Forwarded-For, and the last must connect from a private address"
        )

    def _symptom(self) -> str | None:
        first = self._connected[0].address
        if all(visitor.address is None for visitor in self._connected):
            return "have no known public address"
        network = network_of(first or "")
        if all(network_of(visitor.address or "") == network for visitor in self._connected):
            return f"seem to come from {first} or its network, which may be a proxy's"
        if all(visitor.is_passed_on for visitor in self._connected):  # A CDN calls from many networks.
            return f"seem to come from further proxies, such as {first or 'one in a private network'}"
        return None
