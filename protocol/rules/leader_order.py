"""The order in which candidates coordinate a round, as a pure function of what a peer knows.

This is local policy, not consensus. Peers that know the same candidates get the same order, but a round is valid
whoever has called it.
"""

from collections.abc import Collection, Iterable, Mapping

from blake3 import blake3

from atoll.protocol.wire.messages import Roster
from atoll.protocol.wire.transport import PeerId


def rank(run: bytes, base: bytes, peer: PeerId) -> bytes:
    """Return a peer's sort key. ``base`` seeds the order, and changes so that the coordinator changes.

    For the coordinator of a hosted run, the seed is the outer step. Runs that neither skip outer steps nor have
    several rounds in flight use the head's id.
    """
    return blake3(b"atoll candidate 1\0" + run + base + peer.encode()).digest()


def keeps_peers_out(rosters: Collection[Roster], max_group: int) -> bool:
    """Return whether a reachable coordinator of these rosters has missed peers, and none behind NAT has missed more.

    A roster misses the members of the others, unless it is full.
    """
    everyone = {member.peer for roster in rosters for member in roster.members}
    most_missed = {True: 0, False: 0}
    for roster in rosters:
        is_reachable = any(member.reachable for member in roster.members if member.peer == roster.coordinator)
        if len(roster.members) < max_group:
            most_missed[is_reachable] = max(most_missed[is_reachable], len(everyone) - len(roster.members))
    return most_missed[True] >= max(most_missed[False], 1)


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
