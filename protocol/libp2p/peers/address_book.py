"""The address book: known peers, their addresses, and which of them to look for. It does no I/O.

After a long partition, the two halves of a swarm have dropped each other from their DHT tables, so neither would
contact the other again or see its records. Remembered addresses are the only way back. The transport therefore
periodically pings a few peers that it has not heard from recently.
"""

import random
from collections import OrderedDict
from collections.abc import Container
from dataclasses import dataclass

from atoll.protocol.wire.transport import PeerId

MOST = 4096
"""The maximum number of peers. The least recently heard one is evicted first."""
MISSED_AFTER = 120.0
"""Seconds without news after which a peer counts as missing. This is twice the lifetime of a DHT record."""


@dataclass
class _Known:
    addresses: list[str]
    heard: float
    tries: int = 0
    """Failed pings since the peer was last heard from."""


class Acquaintances:
    """Stores the addresses of peers and tracks which peers are missing. All times are seconds on one clock."""

    def __init__(self, most: int = MOST) -> None:
        self._most = most
        self._known: OrderedDict[PeerId, _Known] = OrderedDict()

    def __len__(self) -> int:
        return len(self._known)

    def heard(self, peer: PeerId, addresses: list[str], now: float) -> None:
        """Record that ``peer`` was seen at ``addresses`` at time ``now``."""
        self._known[peer] = _Known(addresses, now)
        self._known.move_to_end(peer)
        if len(self._known) > self._most:
            self._known.popitem(last=False)

    def of_old(self, peer: PeerId, addresses: list[str]) -> None:
        """Add a peer from a previous start as the oldest entry, unless it is already known or the book is full."""
        if peer not in self._known and len(self._known) < self._most:
            self._known[peer] = _Known(addresses, float("-inf"))
            self._known.move_to_end(peer, last=False)

    def addresses(self, peer: PeerId) -> list[str]:
        """Return the peer's known addresses, or an empty list."""
        known = self._known.get(peer)
        return [] if known is None else list(known.addresses)

    def in_vain(self, peer: PeerId) -> None:
        """Record a failed ping to ``peer``."""
        known = self._known.get(peer)
        if known is not None:
            known.tries += 1

    def answered(self, peer: PeerId, now: float) -> None:
        """Record a successful ping to ``peer``."""
        known = self._known.get(peer)
        if known is not None:
            known.heard, known.tries = now, 0

    def newest(self, count: int, but: Container[PeerId]) -> list[PeerId]:
        """Return the ``count`` most recently heard peers, excluding those in ``but``."""
        return [peer for peer in reversed(self._known) if peer not in but][:count]

    def missed(self, now: float, but: Container[PeerId], count: int, chance: random.Random) -> list[PeerId]:
        """Choose up to ``count`` missing peers to ping next, excluding those in ``but``.

        Half are the peers with the fewest failed pings, most recently heard first. After a partition, these are the
        other half of the swarm. The rest are drawn at random, so that a steady supply of short-lived peers that were
        never pinged cannot crowd out the live ones.
        """
        missed = [peer for peer, known in self._known.items() if now - known.heard > MISSED_AFTER and peer not in but]
        if len(missed) <= count:
            return missed
        missed.reverse()
        likely = sorted(missed, key=lambda peer: self._known[peer].tries)[: (count + 1) // 2]
        others = [peer for peer in missed if peer not in likely]
        return likely + chance.sample(others, count - len(likely))
