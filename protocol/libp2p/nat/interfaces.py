"""Inspects this machine's IP addresses, gateways and local networks, and ranks the addresses to announce."""

import contextlib
import ipaddress
import socket
import struct
from collections.abc import Collection, Iterable
from pathlib import Path

_ROUTES = (Path("/proc/net/route"), Path("/proc/net/ipv6_route"))
_INTERFACES = Path("/sys/class/net")
_IS_GATEWAY = 0x2
"""Linux's RTF_GATEWAY route flag."""


Network = ipaddress.IPv4Network | ipaddress.IPv6Network


def source_address(host: str) -> str:
    """Return the IP address from which this machine would send to ``host``. It asks the kernel, and sends no packet.

    Raises:
        OSError: This machine has no route there.
    """
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 9))
        return str(probe.getsockname()[0])


def is_own(host: str) -> bool:
    """Return whether an IP address belongs to this machine, including loopback."""
    try:
        return source_address(host) == host or host.startswith("127.")
    except OSError:
        return False


def default_gateways() -> set[str]:
    """Return the IP addresses of the default gateways. The set is empty without Linux's ``/proc/net``."""
    return gateways_in(*_routes())


def _routes() -> list[str]:
    texts = ["", ""]
    for index, path in enumerate(_ROUTES):
        with contextlib.suppress(OSError):
            texts[index] = path.read_text("ascii", "replace")
    return texts


def gateways_in(routes: str, routes6: str) -> set[str]:
    """Parse the default gateways from the contents of ``/proc/net/route`` and ``/proc/net/ipv6_route``."""
    found: set[str] = set()
    for line in routes.splitlines()[1:]:
        words = line.split()
        if len(words) > 7 and words[1] == words[7] == "00000000" and int(words[3], 16) & _IS_GATEWAY:
            found.add(_ip4(words[2]))
    for line in routes6.splitlines():
        words = line.split()
        if len(words) > 8 and words[0] == "0" * 32 and words[1] == "00" and int(words[8], 16) & _IS_GATEWAY:
            found.add(str(ipaddress.IPv6Address(bytes.fromhex(words[4]))))
    return found


def inner_networks() -> list[Network]:
    """Return the bridge networks of this machine's containers and virtual machines, which other hosts cannot reach."""
    bridges: set[str] = set()
    with contextlib.suppress(OSError):  # for example, out of file descriptors
        bridges = {path.parent.name for path in _INTERFACES.glob("*/bridge")}
    return networks_at(bridges, *_routes()) if bridges else []


def networks_at(bridges: Collection[str], routes: str, routes6: str) -> list[Network]:
    """Return the networks routed over ``bridges``. A bridge with a gateway is the machine's uplink, and is skipped."""
    found: dict[str, list[Network]] = {name: [] for name in bridges}
    for line in routes.splitlines()[1:]:
        words = line.split()
        if len(words) > 7 and words[0] in found:
            if int(words[3], 16) & _IS_GATEWAY:
                del found[words[0]]
            else:
                found[words[0]].append(ipaddress.IPv4Network((_ip4(words[1]), _ip4(words[7]))))
    for line in routes6.splitlines():
        words = line.split()
        if len(words) > 9 and words[9] in found:
            if int(words[8], 16) & _IS_GATEWAY:
                del found[words[9]]
            else:
                found[words[9]].append(ipaddress.IPv6Network((bytes.fromhex(words[0]), int(words[1], 16))))
    return [network for networks in found.values() for network in networks]


def _ip4(text: str) -> str:
    # The kernel prints the four address bytes as one integer in native byte order.
    return str(ipaddress.IPv4Address(struct.pack("=I", int(text, 16))))


def best_first(addresses: Iterable[str], inner: Collection[Network]) -> list[str]:
    """Sort our multiaddresses so that the most widely reachable come first, since a record holds only a few.

    The order is: public addresses and host names, private networks, the ``inner`` networks, link-local, loopback.
    """

    def fewer(address: str) -> int:
        try:
            ip = ipaddress.ip_address(address.split("/")[2])
        except ValueError:
            return 0  # a host name, which the user chose deliberately
        if ip.is_global:
            return 0
        if ip.is_loopback or ip.is_link_local:
            return 4 if ip.is_loopback else 3
        return 2 if any(ip in network for network in inner) else 1

    return sorted(addresses, key=fewer)
