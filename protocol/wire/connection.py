"""Tells from a peer's record how others can connect to it."""

from collections.abc import Iterable
from typing import Literal

from .peer_records import Record

Connection = Literal["direct", "relayed", "outbound only", "unknown"]


def is_circuit(address: str) -> bool:
    """Return whether a multiaddress leads through a relay."""
    return "/p2p-circuit" in address


def has_relay(addresses: Iterable[str]) -> bool:
    """Return whether a peer with these multiaddresses holds a reservation at a relay."""
    return any(map(is_circuit, addresses))


def relays_in(addresses: Iterable[str]) -> list[str]:
    """Return the peer ids of the relays at which a peer with these multiaddresses holds reservations."""
    relay_addresses = [text.partition("/p2p-circuit")[0] for text in addresses if is_circuit(text)]
    return [address.rpartition("/")[2] for address in relay_addresses]


def connection_of(is_reachable: bool | None, is_relayed: bool) -> Connection:
    """Return the name under which ``atoll status`` and the web page show a peer's connection.

    ``is_reachable`` is None if the peer only assumes that it is, because no other peer has been able to test it.
    """
    if is_reachable is None:
        return "unknown"
    if is_reachable:
        return "direct"
    return "relayed" if is_relayed else "outbound only"


def can_connect(record: Record) -> bool:
    """Return whether the peer of ``record`` accepts connections, either directly or through a relay."""
    return record.reachable or has_relay(record.addresses)
