"""The order in which waiting strangers get seats. Networks take turns, because identities cost nothing."""

import ipaddress
from collections import Counter
from dataclasses import dataclass
from typing import NamedTuple

SIZE = 256
"""The most peers in line."""
FORGET_AFTER = 120.0
"""The seconds for which a peer keeps its place without asking again."""
ASKS_WITHIN = 25.0
"""The seconds for which a free seat is kept for a peer that does not ask."""
PENALTY = 3600.0
"""The seconds for which a network gets no seat after one of its members was removed, or has wasted a seat."""
UNKNOWN = ""
"""The network of all peers whose address the server cannot see, as behind a tunnel that does not pass it on."""


def network_of(origin: str) -> str:
    """Return the /24 or /48 network of an IP address, or :data:`UNKNOWN`."""
    try:
        address = ipaddress.ip_address(origin)
    except ValueError:
        return UNKNOWN
    if isinstance(address, ipaddress.IPv6Address):
        address = address.ipv4_mapped or address
    if address.is_loopback:
        return UNKNOWN
    return str(ipaddress.ip_network((address, 24 if address.version == 4 else 48), strict=False))


@dataclass
class _Place:
    network: str
    since: float
    asked_at: float


class _Penalty(NamedTuple):
    until: float
    spared: str | None


class WaitingLine:
    """One server's line. All times are seconds on its monotonic clock."""

    def __init__(self) -> None:
        self._places: dict[str, _Place] = {}
        """By peer, in the order of arrival."""
        self._served_at: dict[str, float] = {}
        """When each network that is in line last had its turn."""
        self._penalties: dict[str, _Penalty] = {}

    def __len__(self) -> int:
        return len(self._places)

    def ask(self, peer: str, network: str, now: float) -> None:
        """Put a peer in line, or keep it there. A full line drops the newest peer of the network that has the most."""
        self._places.setdefault(peer, _Place(network, now, now)).asked_at = now
        if len(self._places) > SIZE:
            counts = Counter(place.network for place in self._places.values())
            del self._places[max(reversed(self._places), key=lambda other: counts[self._places[other].network])]

    def order(self, now: float, *, with_penalties: bool = True) -> list[str]:
        """Return the peers, first in line first: the oldest of each network, then the second oldest, and so on."""
        ahead: Counter[str] = Counter()
        ranks = {}
        for peer, place in self._places.items():
            is_barred = with_penalties and self.barred_for(peer, now) > 0
            is_silent = now - place.asked_at > ASKS_WITHIN
            waits_since = max(place.since, self._served_at.get(place.network, place.since))
            ranks[peer] = is_silent, is_barred, ahead[place.network], waits_since
            ahead[place.network] += not is_silent
        return sorted(ranks, key=ranks.__getitem__)

    def barred_for(self, peer: str, now: float) -> float:
        """Return the seconds for which a peer in line gets no seat because of its network."""
        penalty = self._penalties.get(self._places[peer].network)
        return 0.0 if penalty is None or penalty.spared == peer else max(penalty.until - now, 0.0)

    def serve(self, peer: str, now: float) -> None:
        """Take a peer that has got a seat out of the line, and send its network to the end."""
        place = self._places.pop(peer, None)
        if place is not None:
            self._served_at[place.network] = now

    def penalise(self, network: str, now: float, *, spared: str | None = None) -> None:
        """Make a network wait longer, except for one ``spared`` peer.

        :data:`UNKNOWN` gets no penalty, or one cheat could shut out everybody.
        """
        if network != UNKNOWN:
            self._penalties[network] = _Penalty(now + PENALTY, spared)

    def forget(self, now: float) -> None:
        """Drop the peers that have stopped asking, and what no longer matters of the networks."""
        self._places = {peer: place for peer, place in self._places.items() if now - place.asked_at < FORGET_AFTER}
        waiting = {place.network for place in self._places.values()}
        self._served_at = {network: at for network, at in self._served_at.items() if network in waiting}
        self._penalties = {network: penalty for network, penalty in self._penalties.items() if penalty.until > now}
