"""The bounded set of records, one per peer, that a DHT node stores under one key.

Issue and expiry times come from the signed record, so no peer can extend or shorten the life of another's record.
Identities are free, so an attacker can fill any bucket. In a full bucket, a new record evicts a random one from the
half that arrived last. Long-standing peers therefore stay, and an attacker cannot lock out newcomers.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from .transport import PeerId

CLOCK_SLACK = 10.0
"""The seconds by which two peers' wall clocks may differ before they reject each other's records."""


class Term(NamedTuple):
    """The validity period of a record, in Unix time."""

    issued: float
    expires: float

    def newer(self, other: Term, now: float) -> bool:
        """Return whether a record with this term replaces the same peer's record with the term ``other``.

        The later issue time wins, except that a record from the future loses to one that is not. Peers reject future
        records, and the other record shows that the owner's clock has since been corrected.
        """
        # The margin covers the interval between two records. Without it, a clock that is just beyond the slack would
        # keep its last record in place.
        latest = now + 2 * CLOCK_SLACK
        ahead, other_ahead = self.issued > latest, other.issued > latest
        return self.issued > other.issued if ahead == other_ahead else other_ahead


class Shelf:
    """The records under one DHT key.

    Args:
        places: The maximum number of records.
        own: A peer whose record is never evicted.
        draw: Picks the peer to evict from a list of candidates.
    """

    def __init__(self, places: int, own: PeerId, draw: Callable[[Sequence[PeerId]], PeerId]) -> None:
        self._places = places
        self._own = own
        self._draw = draw
        self._kept: dict[PeerId, tuple[bytes, Term]] = {}
        """The records, ordered by when their peers first arrived."""

    def __len__(self) -> int:
        return len(self._kept)

    def put(self, peer: PeerId, value: bytes, term: Term, now: float) -> bool:
        """Store a record unless it has expired or a newer one is stored. Return whether it is stored afterwards."""
        if not term.expires > now:
            return False
        held = self._kept.get(peer)
        if held is not None and held[1].expires <= now:
            del self._kept[peer]  # A peer whose record expired loses its seniority.
        elif held is not None and not term.newer(held[1], now):
            return held[0] == value
        if peer not in self._kept and len(self._kept) >= self._places:
            self._make_room(now)
        self._kept[peer] = value, term
        return True

    def has(self, peer: PeerId, value: bytes) -> bool:
        """Return whether exactly this record is stored, in which case it need not be verified again."""
        held = self._kept.get(peer)
        return held is not None and held[0] == value

    def live(self, now: float) -> Iterator[tuple[PeerId, bytes, Term]]:
        """Yield the peer, record and validity period of each unexpired record."""
        return ((peer, value, term) for peer, (value, term) in self._kept.items() if term.expires > now)

    def _make_room(self, now: float) -> None:
        self._kept = {peer: held for peer, held in self._kept.items() if held[1].expires > now}
        if len(self._kept) >= self._places:
            last = [peer for peer in list(self._kept)[self._places // 2 :] if peer != self._own]
            del self._kept[self._draw(last)]
