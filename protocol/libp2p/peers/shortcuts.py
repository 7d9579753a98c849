"""The addresses at which this process reaches a server from inside the server's own machine or home network.

Many routers do not loop connections to their public address back. A shortcut is dialled beside the public addresses. It
is kept apart from the run address, so that it gets into no invitation, page or signed change. It holds for every
transport of the process, as an entry of ``/etc/hosts`` would, and the handshake still proves who answers.
"""

import contextlib
import ipaddress
from collections.abc import Iterable

from atoll.protocol.wire.address import Multiaddr, peer_of
from atoll.protocol.wire.transport import PeerId

from ..nat.interfaces import is_own
from .names import look_up

_KNOWN: dict[PeerId, str] = {}


def add(address: str) -> None:
    """Set the shortcut to the peer at the end of a multiaddress."""
    _KNOWN[peer_of(address)] = str(Multiaddr.parse(address).at(None))


def to(peer: PeerId) -> list[str]:
    """Return the shortcut to a peer without its id, if there is one."""
    return [_KNOWN[peer]] if peer in _KNOWN else []


def is_public(host: str) -> bool:
    """Return whether a text is a public IP address."""
    try:
        return ipaddress.ip_address(host).is_global
    except ValueError:
        return False


async def is_on_internet(addresses: Iterable[str], timeout: float) -> bool:
    """Return whether one of the multiaddresses has a public IP address that is not this machine's."""
    for address in map(Multiaddr.parse, addresses):
        with contextlib.suppress(OSError):
            hosts = await look_up(address.host, address.name, timeout)
            if any(is_public(host) and not is_own(host) for host in hosts):
                return True
    return False
