"""Reserves a peer's listen ports before its p2p daemon starts.

libp2p listens with SO_REUSEPORT, so a second daemon on the same port would start silently and receive half of the
connections. This module first binds the port without that option, which fails if anything listens there. It then sets
SO_REUSEPORT, which admits the daemon but no ordinary bind, and holds the socket until the daemon listens. As a result,
exactly one of two nodes that start at once on the same port gets it, and a port that the kernel chose for ``/tcp/0``
stays ours. The daemon's WebSocket listener lacks SO_REUSEPORT, so its port is only tested, and released at once.
"""

import errno
import socket
from types import TracebackType

from atoll.protocol.base.errors import AddressError, ResourceError

ALL_INTERFACES = ("/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/0")
"""The default listen addresses of nodes and bootstrap peers: any free port, on both IP versions."""

_WILDCARDS = {socket.AF_INET: "0.0.0.0", socket.AF_INET6: "::"}
_NO_SUCH_FAMILY = (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT, errno.EADDRNOTAVAIL)


class Reservation:
    """Ports held for a daemon that is about to start. Leaving the context manager releases them."""

    addresses: list[str]
    """The reserved multiaddresses, with port 0 replaced by the chosen port."""

    def __init__(self) -> None:
        self.addresses = []
        self._sockets: list[socket.socket] = []

    def __enter__(self) -> Reservation:
        return self

    def __exit__(self, kind: type[BaseException] | None, value: BaseException | None, at: TracebackType | None) -> None:
        self.release()

    def release(self) -> None:
        """Release the ports. Call this once the daemon listens or has failed to start."""
        while self._sockets:
            self._sockets.pop().close()


def reserve(listen: list[str]) -> Reservation:
    """Bind every port in ``listen``, a list of multiaddresses such as ``/ip4/0.0.0.0/tcp/4001``.

    If ``listen`` has the wildcard addresses of both IP versions, a version that this machine lacks is skipped. A
    wildcard with port 0 gets the same port as the other version's where possible, so users have one port to open.

    Raises:
        AddressError: An entry is not a multiaddress with an IP address and a TCP or UDP port.
        ResourceError: A port is taken or not permitted, or the IP address does not belong to this machine.
    """
    parsed = [(address, *_parse(address)) for address in listen]
    is_dual = {host for _, _, host, *_ in parsed}.issuperset(_WILDCARDS.values())
    reservation = Reservation()
    shared: dict[socket.SocketKind, int] = {}
    try:
        for address, family, host, kind, port, rest in parsed:
            is_optional = is_dual and host == _WILDCARDS[family]
            try:
                sock = _bound_socket(family, kind, host, port, shared.get(kind, 0) if is_optional else 0)
            except OSError as error:
                if is_optional and error.errno in _NO_SUCH_FAMILY and (reservation.addresses or address != listen[-1]):
                    continue
                raise ResourceError(_explain(address, host, port, error)) from None
            reservation._sockets.append(sock)
            port = sock.getsockname()[1]
            if "ws" in rest:
                sock.close()
            if is_optional:
                shared[kind] = port
            version = "ip6" if family == socket.AF_INET6 else "ip4"
            layer = "tcp" if kind == socket.SOCK_STREAM else "udp"
            reservation.addresses.append("/".join(["", version, host, layer, str(port), *rest]))
    except BaseException:
        reservation.release()
        raise
    return reservation


def _bound_socket(
    family: socket.AddressFamily, kind: socket.SocketKind, host: str, port: int, preferred: int
) -> socket.socket:
    """Return a bound socket whose port the daemon can share. If ``port`` is 0, try ``preferred`` first."""
    sock = socket.socket(family, kind)
    try:
        if family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        try:
            _bind(sock, kind, host, port or preferred)
        except OSError:
            if port or not preferred:
                raise
            sock.bind((host, 0))
        if hasattr(socket, "SO_REUSEPORT"):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    except BaseException:
        sock.close()
        raise
    return sock


def _bind(sock: socket.socket, kind: socket.SocketKind, host: str, port: int) -> None:
    """Bind the socket, even if connections of a dead daemon still hold the port, as they do for a minute."""
    try:
        sock.bind((host, port))
    except OSError as error:
        if error.errno != errno.EADDRINUSE or kind != socket.SOCK_STREAM:
            raise
        # Set this only after a failure. If two processes both set it from the start, both would get the port.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((host, port))


def _parse(address: str) -> tuple[socket.AddressFamily, str, socket.SocketKind, int, list[str]]:
    parts = address.split("/")
    try:
        empty, version, host, layer, port = parts[:5]
        family = {"ip4": socket.AF_INET, "ip6": socket.AF_INET6}[version]
        kind = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}[layer]
        socket.inet_pton(family, host)
        number = int(port)
        if empty or not 0 <= number <= 65535:
            raise ValueError
    except ValueError, KeyError, OSError:
        raise AddressError(
            f"cannot listen at {address!r}: expected a multiaddress such as /ip4/0.0.0.0/tcp/4001 "
            "(ip4 or ip6, then tcp or udp and a port from 0 to 65535)"
        ) from None
    return family, host, kind, number, parts[5:]


def _explain(address: str, host: str, port: int, error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        return (
            f"port {port} of {host} is taken by another process (a node or bootstrap already running here?); "
            "stop that one, or listen on another port"
        )
    if error.errno in (errno.EACCES, errno.EPERM):
        return f"no permission to listen on port {port}; choose a port above 1023"
    if error.errno in (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT):
        return f"cannot listen at {address}: this machine does not support that IP version; use the other one"
    if error.errno == errno.EADDRNOTAVAIL:
        return f"cannot listen at {address}: {host} is not an address of this machine; use one of its own, or 0.0.0.0"
    return f"cannot listen at {address}: {error.strerror or error}"
