"""Saves known peers to disk, so that a restarted peer can rejoin the run without its bootstrap peers.

Bootstrap peers need this most: if one restarts at a new address, all other peers keep dialling the old one.

The file holds one multiaddress per line. These addresses are dialled in addition to the run's bootstrap peers, and the
connection then verifies the peer's identity and run.

Some entries are reserved for absent peers. In a partition, the many peers on our side would otherwise displace those on
the other side, which are the ones to find again. The first entries go to present peers, because those entries are
pinged most often after a restart, and dead peers, which are rarely evicted, would otherwise hold them forever.
"""

import contextlib
import random
from collections.abc import Mapping, Sequence
from pathlib import Path

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AddressError
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.connection import is_circuit
from atoll.protocol.wire.transport import PeerId

FILE = "peers"
OFTEN = 8
"""The number of entries that are pinged every few seconds, like bootstrap peers. The rest are pinged occasionally."""
KEPT = 64
"""The maximum number of peers in the file."""
AWAY = 16
"""The number of absent peers that keep their entries, no matter how many peers are present."""
_MAX_BYTES = 1 << 17


class PeerBook:
    """The peer cache in the state folder ``folder``. A damaged file or a full disk is tolerated silently."""

    def __init__(self, folder: Path, chance: random.Random | None = None) -> None:
        self._path = folder / FILE
        self._chance = chance if chance is not None else random.Random()
        self._kept: dict[str, list[str]] = {}

        for text in self.load():
            address, _, peer = text.rpartition("/p2p/")
            self._kept.setdefault(peer, []).append(address)

    def seeds(self) -> tuple[list[str], list[str]]:
        """Return the cached multiaddresses as two lists: those to ping often, and all others."""
        often = list(self._kept)[:OFTEN]
        parts: tuple[list[str], list[str]] = [], []
        for peer, addresses in self._kept.items():
            parts[peer not in often].extend(f"{address}/p2p/{peer}" for address in addresses)
        return parts

    def load(self) -> list[str]:
        """Read the file, and return its valid multiaddresses that end in ``/p2p/ID``."""
        found: list[str] = []
        with contextlib.suppress(OSError):
            with self._path.open("rb") as file:
                data = file.read(_MAX_BYTES)
            for line in data.decode("utf-8", "replace").split():
                with contextlib.suppress(AddressError):
                    if Multiaddr.parse(line).peer is not None:
                        found.append(line)
        return found

    def note(self, reachable: Mapping[str, Sequence[str]]) -> None:
        """Update the cache from ``reachable``, which maps the ids of present peers to their addresses.

        An absent peer stays until a present peer needs its entry, because during an outage most peers are absent and
        must be found again afterwards. The entry to evict is chosen at random: a fixed order would keep only the peers
        that disappeared first, or only those that disappeared last.
        """
        direct = {peer: [text for text in addresses if not is_circuit(text)] for peer, addresses in reachable.items()}
        there = {peer: addresses for peer, addresses in direct.items() if addresses}
        kept = {peer: there.get(peer, addresses) for peer, addresses in self._kept.items()}
        away = [peer for peer in kept if peer not in there]
        for peer, addresses in there.items():
            if peer in kept:
                continue
            if len(kept) >= KEPT:
                if len(away) <= AWAY:
                    break
                del kept[away.pop(self._chance.randrange(len(away)))]
            kept[peer] = addresses
        first = [peer for peer in kept if peer in there][:OFTEN]
        kept = {peer: kept[peer] for peer in dict.fromkeys([*first, *kept])}
        if list(kept.items()) == list(self._kept.items()):
            return
        self._kept = kept
        lines = []
        for peer, addresses in kept.items():
            for address in addresses[:4]:
                with contextlib.suppress(AddressError):
                    lines.append(f"{Multiaddr.parse(address).at(PeerId(peer))}\n")
        with contextlib.suppress(OSError):
            replace_file(self._path, "".join(lines).encode())
