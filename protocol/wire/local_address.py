"""The file in a server's state folder that says where its own machine reaches it."""

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AddressError

from .address import Multiaddr, read_address_file
from .transport import PeerId

FILE = "local-address"


def from_here(listening: Multiaddr) -> Multiaddr:
    """Return where this machine reaches an address on which it listens."""
    loopback_of = {"0.0.0.0": "127.0.0.1", "::": "::1"}
    return replace(listening, name=loopback_of.get(listening.name, listening.name))


def keep_local_address(folder: Path, peer: PeerId, listen: Iterable[str]) -> None:
    """Save the first plain TCP address on which a server listens. Raises :class:`OSError`."""
    parsed = [Multiaddr.parse(text, listen=True) for text in listen]
    plain = [address for address in parsed if address.transport == ("tcp",)]
    text = f"{from_here(plain[0]).at(peer)}\n" if plain else ""
    replace_file(folder / FILE, text.encode())


def read_local_address(folder: Path) -> Multiaddr | None:
    """Return the saved address with its peer id, or None if the folder has no usable one."""
    try:
        address = Multiaddr.parse(read_address_file(folder / FILE))
    except OSError, UnicodeDecodeError, AddressError:
        return None
    return None if address.peer is None else address


def listener_of(folder: Path) -> str | None:
    """Return the saved address without its host, which a page may publish."""
    address = read_local_address(folder)
    return None if address is None else f"/tcp/{address.port}/p2p/{address.peer}"
