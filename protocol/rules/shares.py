"""Whose work counts for how much, and how the nodes divide a run's batch by it (docs/spec/protocol.md, The batch).

The functions read only commits. Each node applies them for itself, and nothing depends on the nodes agreeing.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Container, Mapping, Sequence
from statistics import median_high
from typing import NamedTuple

from atoll.protocol.diloco.robust import counted_within
from atoll.protocol.wire.messages import Body, Member

from .commits import contributed
from .manifest import Manifest
from .offenders import ROUNDS, clipped_of, idle_of, judged_of

OPEN_SPEED = 8
"""With a divided batch, the multiple of the median member's tokens that counts without any grant."""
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


def token_speed(member: Member, manifest: Manifest) -> int:
    """Return the multiple of the median member's tokens that counts for a member, in a run with allowances."""
    assert manifest.merging.speed_of is not None
    return max(manifest.merging.speed_of(member), OPEN_SPEED if manifest.batch else 1)


def doubted_in(body: Body, manifest: Manifest) -> dict[str, float]:
    """Return the share of each contribution to a commit that was clipped away, which is 1 for a free rider."""
    return judged_of(body, manifest.round.inner_steps) | dict.fromkeys(idle_of(body), 1.0)


def suspects_of(doubted: Collection[Mapping[str, float]]) -> set[str]:
    """Return the members whose tokens are not believed, given :func:`doubted_in` for the last commits."""
    return {peer for peer in set().union(*doubted) if sum(one.get(peer, 0) for one in doubted) >= DOUBT * ROUNDS}


def believed_tokens(members: Sequence[Member], suspects: Container[str], manifest: Manifest) -> list[int]:
    """Return each member's tokens within its limit. A suspect has none, so that it cannot use up the budget."""
    tokens = [0 if member.peer in suspects else member.weight for member in members]
    if not manifest.round.is_guarded:
        return tokens
    return counted_within(tokens, [max(token_speed(member, manifest), OPEN_SPEED) for member in members])


def delivered_in(body: Body, manifest: Manifest) -> dict[str, float]:
    """Return the share of its update that each slow member has delivered to a commit, by peer id."""
    arrived = contributed(body.seal, body.chunks, manifest.layout)
    members = body.seal.members
    return {members[number].peer: arrived[number] for number in body.seal.slow if members[number].weight}


def share_of(peer: str, work: Mapping[str, int], delivered: Mapping[str, float] | None = None) -> float:
    """Return a peer's share of the batch, at most 1.

    Args:
        peer: The peer.
        work: The last round's tokens of each peer, and 0 for those who start now.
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
    arrived = dict(zip(body.seal.peers, contributed(body.seal, body.chunks, manifest.layout), strict=False))
    tokens, steps = median_high(one.weight for one in bringing), max(median_high(one.steps for one in bringing), 1)
    clipped, found = clipped_of(body), {}
    for member in bringing:
        shares = {"link": arrived[member.peer], "speed": 1.0, "clipping": 1 - clipped.get(member.peer, 0.0)}
        allowed = math.inf
        if (speed_of := manifest.merging.speed_of) is not None:
            allowed = token_speed(member, manifest) * tokens / member.weight
            shares["speed"] = min(allowed, speed_of(member) * steps / max(member.steps, 1), 1.0)
        share, limit = shares["link"] * shares["speed"] * shares["clipping"], min(shares, key=shares.__getitem__)
        if share >= NEARLY_ALL:  # A node at its limit of a divided batch idles instead of training in vain.
            limit = "speed" if manifest.batch and NEARLY_ALL * allowed < 1 else ""
        found[member.peer] = Counted(round(share, 3), limit)
    return found
