"""Whose work counts for how much, and how the nodes divide a run's batch by it (docs/spec/protocol.md, The batch).

The functions read only commits. Each node applies them for itself, and nothing depends on the nodes agreeing.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from statistics import median_high
from typing import NamedTuple

from atoll.protocol.wire.messages import Body

from .counting.work import work_of
from .manifest import Manifest
from .offenders import ROUNDS, clipped_of, idle_of, judged_of

DOUBT = 0.3
"""The mean share of its work that a suspect has lost. An honest fast member loses about a tenth."""
LIMITS = {
    "link": "its link is too slow",
    "speed": "it is faster than the run allows",
    "clipping": "its updates are clipped",
}
"""What can keep a member's work from counting, in words."""
NEARLY_ALL = 0.9
"""No limit is named for a share above this."""


class Counted(NamedTuple):
    """The share of a member's work that a commit has put into the model, and a key of :data:`LIMITS` or ``""``."""

    share: float
    limit: str


def doubted_in(body: Body, manifest: Manifest) -> dict[str, float]:
    """Return the share of each contribution to a commit that was clipped away, which is 1 for a free rider."""
    return judged_of(body, manifest.round.inner_steps) | dict.fromkeys(idle_of(body), 1.0)


def suspects_of(doubted: Collection[Mapping[str, float]]) -> set[str]:
    """Return the members whose tokens are not believed, given :func:`doubted_in` for the last commits."""
    return {peer for peer in set().union(*doubted) if sum(one.get(peer, 0) for one in doubted) >= DOUBT * ROUNDS}


def share_of(peer: str, work: Mapping[str, float], delivered: Mapping[str, float] | None = None) -> float:
    """Return a peer's share of the batch, at most 1.

    Args:
        peer: The peer.
        work: Each peer's speed in any unit, and 0 for those who start now.
        delivered: The share that arrives of a slow member's work. Only what arrives adds up to the batch, so with
            four equal peers of which one delivers nothing, each takes a third.
    """
    usual = median_high([tokens for tokens in work.values() if tokens] or [1])
    trained = {name: tokens or usual for name, tokens in {peer: 0, **work}.items()}
    arriving = sum(tokens * (delivered or {}).get(name, 1.0) for name, tokens in trained.items())
    return trained[peer] / max(arriving, trained[peer])


def counted_of(body: Body, manifest: Manifest) -> dict[str, Counted]:
    """Return how much of each contributor's work counts in a sound commit, by peer id."""
    bringing = [member for member in body.seal.members if member.weight]
    if not body.chunks:
        return {}
    work = dict(zip(body.seal.peers, work_of(body, manifest), strict=False))
    steps = max(median_high(one.steps for one in bringing), 1)
    clipped, found = clipped_of(body), {}
    for member in bringing:
        shares = {"link": work[member.peer].arrived, "speed": 1.0, "clipping": 1 - clipped.get(member.peer, 0.0)}
        if (speed_of := manifest.merging.speed_of) is not None:
            allowed = work[member.peer].allowed / member.weight
            shares["speed"] = min(allowed, speed_of(member) * steps / max(member.steps, 1), 1.0)
        share, limit = shares["link"] * shares["speed"] * shares["clipping"], min(shares, key=shares.__getitem__)
        found[member.peer] = Counted(round(share, 3), limit if share < NEARLY_ALL else "")
    return found
