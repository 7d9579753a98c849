"""Peers of the run that this one has met, kept on disk, so that it finds the run again without its well-known peers.

A well-known peer needs it most: whoever comes back at another address is looked for at the old one by all others.

A text file with one multiaddress a line. What stands there is dialled besides the address's own peers; whether who
answers is that peer, and of this run, is seen then.

Some places belong to those who are away: in a partition the peers of one's own half are many, and those of the other
half are the ones to be found again. The first places belong to those who are there: who is greeted often after a start
is taken from these, and the dead, of whom few ever lose their places, would fill those for ever.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Mapping, Sequence
from pathlib import Path

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.errors import AddressError
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.transport import PeerId

FILE = "peers"
OFTEN = 8
"""Peers of the book that are greeted every few seconds, as well-known peers are; the others now and then."""
KEPT = 64
"""Peers that are kept."""
AWAY = 16
"""How many of these may be away and keep their places, however many others are there."""
_MAX_BYTES = 1 << 17


class PeerBook:
    """The file in the state folder ``folder``. Neither a damaged file nor a full disk is an error."""

    def __init__(self, folder: Path, chance: random.Random | None = None) -> None:
        self._path = folder / FILE
        self._chance = chance if chance is not None else random.Random()
        self._kept: dict[str, list[str]] = {}

        for text in self.load():
            address, _, peer = text.rpartition("/p2p/")
            self._kept.setdefault(peer, []).append(address)

    def seeds(self) -> tuple[list[str], list[str]]:
        """Multiaddresses of an earlier start: of those to be greeted often, and of all others."""
        often = list(self._kept)[:OFTEN]
        parts: tuple[list[str], list[str]] = [], []
        for peer, addresses in self._kept.items():
            parts[peer not in often].extend(f"{address}/p2p/{peer}" for address in addresses)
        return parts

    def load(self) -> list[str]:
        """Multiaddresses with ``/p2p/`` of an earlier start."""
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
        """Keep some of these peers (id to addresses). Who was kept stays, until somebody who is there needs the place:

        in an outage most are away, and they are those to be found again afterwards. Who of them goes is drawn by
        chance: any order would leave the places to one kind, those who died last or those who died first.
        """
        there = {peer: list(addresses) for peer, addresses in reachable.items() if addresses}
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
