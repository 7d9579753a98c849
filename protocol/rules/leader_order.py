"""The order in which candidates coordinate a round, as a pure function of what a peer knows.

This is local policy, not consensus. Peers that know the same candidates get the same order, but a round is valid
whoever has called it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from blake3 import blake3

from atoll.protocol.wire.transport import PeerId


def rank(run: bytes, base: bytes, peer: PeerId) -> bytes:
    """Return a peer's sort key. ``base`` seeds the order, and changes so that the coordinator changes.

    For the coordinator of a hosted run, the seed is the outer step. Runs that neither skip outer steps nor have
    several rounds in flight use the head's id.
    """
    return blake3(b"atoll candidate 1\0" + run + base + peer.encode()).digest()


def put_back(ranked: list[PeerId], voids: Mapping[PeerId, int], unreachable: Iterable[PeerId]) -> list[PeerId]:
    """Reorder the candidates for one base commit so that those who have failed lead later.

    Candidates with the fewest failures come first. No candidate is removed, so the last one leads if all others are
    gone.

    Args:
        ranked: The candidates in their order before failures are considered.
        voids: For each peer, its calls and rounds on this base that have failed.
        unreachable: The peers that go last: those that did not answer, penalised coordinators and proven liars.

    Returns:
        The new order, or ``ranked`` itself if no peer has failed.
    """
    away = set(unreachable)
    if not (away or voids):
        return ranked
    return sorted(ranked, key=lambda peer: (peer in away, voids.get(peer, 0)))
