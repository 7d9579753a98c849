"""Peers that were met or told of, with their addresses, and which of them are to be looked for. No I/O.

Two halves of a swarm that lost each other for long have forgotten each other in the DHT: nobody in either half would
ever ask anybody in the other again, and what they publish stays in their half. What still leads across is the memory of
addresses, so those who have not been heard of lately are greeted now and then, a few at a time.
"""

from __future__ import annotations

import random
from collections import OrderedDict
from collections.abc import Container
from dataclasses import dataclass

from atoll.protocol.wire.transport import PeerId

MOST = 4096
"""Peers remembered; who was heard of longest ago goes first."""
MISSED_AFTER = 120.0
"""Seconds without news of a peer after which it counts as missed: two lives of a DHT record."""


@dataclass
class _Known:
    addresses: list[str]
    heard: float
    tries: int = 0
    """Greetings in vain since it was last heard of."""


class Acquaintances:
    """Addresses by peer, and who is missed. Times are of any one clock, in seconds."""

    def __init__(self, most: int = MOST) -> None:
        self._most = most
        self._known: OrderedDict[PeerId, _Known] = OrderedDict()

    def __len__(self) -> int:
        return len(self._known)

    def heard(self, peer: PeerId, addresses: list[str], now: float) -> None:
        """There is news of a peer, and where it is."""
        self._known[peer] = _Known(addresses, now)
        self._known.move_to_end(peer)
        if len(self._known) > self._most:
            self._known.popitem(last=False)

    def of_old(self, peer: PeerId, addresses: list[str]) -> None:
        """It was known at an earlier time, as a file has it: what has been heard since counts more."""
        if peer not in self._known and len(self._known) < self._most:
            self._known[peer] = _Known(addresses, float("-inf"))
            self._known.move_to_end(peer, last=False)

    def addresses(self, peer: PeerId) -> list[str]:
        """Where it is, as far as is known."""
        known = self._known.get(peer)
        return [] if known is None else list(known.addresses)

    def in_vain(self, peer: PeerId) -> None:
        """It was greeted, and did not answer."""
        known = self._known.get(peer)
        if known is not None:
            known.tries += 1

    def answered(self, peer: PeerId, now: float) -> None:
        """It was greeted, and answered."""
        known = self._known.get(peer)
        if known is not None:
            known.heard, known.tries = now, 0

    def newest(self, count: int, but: Container[PeerId]) -> list[PeerId]:
        """Those heard of last."""
        return [peer for peer in reversed(self._known) if peer not in but][:count]

    def missed(self, now: float, but: Container[PeerId], count: int, chance: random.Random) -> list[PeerId]:
        """At most ``count`` peers without news for :data:`MISSED_AFTER`, but those in ``but``, to be greeted next.

        Half of them are those greeted in vain the fewest times, and of these who was heard of last: after a partition,
        the other half of the swarm. The rest are drawn by chance from all, so that nobody is out of the question:
        short-lived peers without number, never greeted yet, may stand before those that live.
        """
        missed = [
            peer for peer, known in self._known.items() if now - known.heard > MISSED_AFTER and peer not in but
        ]  # fmt: skip
        if len(missed) <= count:
            return missed
        missed.reverse()
        likely = sorted(missed, key=lambda peer: self._known[peer].tries)[: (count + 1) // 2]
        others = [peer for peer in missed if peer not in likely]
        return likely + chance.sample(others, count - len(likely))
