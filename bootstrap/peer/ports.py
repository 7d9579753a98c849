"""Gives a restarted bootstrap peer the ports under which it was published."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.libp2p.daemon.ports import reserve
from atoll.protocol.wire.address import Multiaddr

PORT_FILE = "port"
"""The file that lists the port of each listen address, in order.

When any port will do, a restarted peer takes the same one again, because it has been published or forwarded.
"""
PORT_PATIENCE = 20.0
"""Seconds to wait for the ports of the previous start, which a killed process may hold a little longer."""
PORT_RETRY = 0.5


async def wait_for_ports(
    addresses: Sequence[str], warn: Callable[[str], None], patience: float = PORT_PATIENCE
) -> None:
    """Wait until the ports of the published addresses are free. Nodes would not find this peer on other ports.

    Raises:
        ResourceError: The ports are still taken after ``patience`` seconds.
    """
    loop = asyncio.get_running_loop()
    deadline, warned = loop.time() + patience, False
    while True:
        try:
            reserve(list(addresses)).release()
            return
        except ResourceError as error:
            if loop.time() >= deadline:
                raise ResourceError(
                    f"{error}. It is the port that this run's address was published with; stop its user, or choose "
                    "another one with --listen and publish the new address"
                ) from None
            if not warned:
                warned = True
                warn(f"{error}; waiting for it, at most {patience:.0f} s")
        await asyncio.sleep(PORT_RETRY)


def _ports(folder: Path) -> list[int]:
    """Return the ports of the previous start in the order of its ``--listen`` options, if they are known."""
    try:
        ports = [int(line) for line in (folder / PORT_FILE).read_text("utf-8").split()]
    except OSError, ValueError:
        return []
    return ports if all(0 < port < 65536 for port in ports) else []


def same_ports(folder: Path, listen: tuple[str, ...]) -> tuple[str, ...]:
    """Return ``listen`` with each port 0 replaced by the port of the previous start."""
    same = list(listen)
    for at, port in enumerate(_ports(folder)[: len(same)]):
        address = Multiaddr.parse(same[at], listen=True)
        if address.port == 0:
            same[at] = str(replace(address, port=port))
    return tuple(same)


def were_there(folder: Path, listen: tuple[str, ...]) -> list[str]:
    """Return the addresses that use a port of the previous start, which a dying process may still hold."""
    ports = _ports(folder)
    return [text for text in listen if Multiaddr.parse(text, listen=True).port in ports]


def keep_ports(folder: Path, bound: list[str]) -> None:
    ports = [Multiaddr.parse(text, listen=True).port for text in bound]
    replace_file(folder / PORT_FILE, "".join(f"{port}\n" for port in ports).encode())
