"""The records that a node keeps under one key of the DHT: one a peer, so many at most.

When a record expires, and which of two is the newer, the record itself says, which its peer has signed: nobody can make
another's record last longer, or end sooner. Identities cost nothing, so strangers can fill any shelf; when it is full,
a newcomer takes the place of one drawn by chance from the half that came last. Those who have been there for long stay,
and among the others nobody can hold places against those who come after.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from .transport import PeerId

CLOCK_SLACK = 10.0
"""Seconds by which the wall clocks of two peers may differ before one's records are refused by the other."""


class Term(NamedTuple):
    """From when to when a record counts: wall time, seconds since 1970."""

    issued: float
    expires: float

    def newer(self, other: Term, now: float) -> bool:
        """Whether a record takes the place of another of its peer: of two the one issued later counts, but for one of
        the future, which nobody believes: its peer's clock has been put right since."""
        # With room for the time from one record to the next: else a clock that is just beyond the slack would keep its
        # last one in place.
        latest = now + 2 * CLOCK_SLACK
        ahead, other_ahead = self.issued > latest, other.issued > latest
        return self.issued > other.issued if ahead == other_ahead else other_ahead


class Shelf:
    """places: how many records there are at most. own: a peer whose record always has a place. draw: chooses the one
    that must go."""

    def __init__(self, places: int, own: PeerId, draw: Callable[[Sequence[PeerId]], PeerId]) -> None:
        self._places = places
        self._own = own
        self._draw = draw
        self._kept: dict[PeerId, tuple[bytes, Term]] = {}
        """Whoever has been here longest comes first."""

    def __len__(self) -> int:
        return len(self._kept)

    def put(self, peer: PeerId, value: bytes, term: Term, now: float) -> bool:
        """Keep a record, unless it has expired or a newer one is here; whether it is here now."""
        if not term.expires > now:
            return False
        held = self._kept.get(peer)
        if held is not None and held[1].expires <= now:
            del self._kept[peer]  # whoever was away begins anew
        elif held is not None and not term.newer(held[1], now):
            return held[0] == value
        if peer not in self._kept and len(self._kept) >= self._places:
            self._make_room(now)
        self._kept[peer] = value, term
        return True

    def has(self, peer: PeerId, value: bytes) -> bool:
        """Whether this very record is here, so that it need not be checked again."""
        held = self._kept.get(peer)
        return held is not None and held[0] == value

    def live(self, now: float) -> Iterator[tuple[PeerId, bytes, Term]]:
        """Peers, their records, and from when to when these count."""
        return ((peer, value, term) for peer, (value, term) in self._kept.items() if term.expires > now)

    def _make_room(self, now: float) -> None:
        self._kept = {peer: held for peer, held in self._kept.items() if held[1].expires > now}
        if len(self._kept) >= self._places:
            last = [peer for peer in list(self._kept)[self._places // 2 :] if peer != self._own]
            del self._kept[self._draw(last)]
