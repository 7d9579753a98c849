"""Who coordinates: the order of candidates, as a pure function of what a peer knows."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from blake3 import blake3

from atoll.protocol.wire.transport import PeerId


def rank(run: bytes, base: bytes, peer: PeerId) -> bytes:
    """The place of a peer among equals for one base: a hash, so that the office moves with every commit."""
    return blake3(b"atoll candidate 1\0" + run + base + peer.encode()).digest()


def put_back(ranked: list[PeerId], voids: Mapping[PeerId, int], unreachable: Iterable[PeerId]) -> list[PeerId]:
    """Candidates in the order in which they lead a round on one base; the same list if nothing is held against anybody.

    ranked: who can be dialled before the others, each by :func:`rank` of that base. Who led the fewest void rosters on
    it goes first, the unreachable after all others. Nobody is ever excluded: with everyone else gone the last leads.
    """
    away = set(unreachable)
    if not (away or voids):
        return ranked
    return sorted(ranked, key=lambda peer: (peer in away, voids.get(peer, 0)))
