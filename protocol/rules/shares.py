"""Whose work is believed, and how the nodes divide a run's batch by it (docs/spec/protocol.md, The batch).

This is local policy, not consensus. Each node applies it to the commits that it has seen, and nothing depends on the
nodes agreeing.
"""

from collections.abc import Collection, Mapping
from statistics import median_high, median_low
from typing import NamedTuple

from atoll.protocol.wire.messages import Body, Member

from .counting.work import Work, work_of
from .manifest import Manifest
from .offenders import ROUNDS, clipped_of, free_riders_in, judged_of

SUSPECT_LOSS = 0.3
"""A member is a suspect if clipping took at least this share of its work, on average over :data:`ROUNDS` commits.

An honest fast member loses about a tenth to clipping.
"""
LIMITS = {
    "link": "its link is too slow",
    "speed": "it is faster than the run allows",
    "clipping": "its updates are clipped",
}
"""What can keep a member's work from reaching the model, in words."""
NEARLY_ALL = 0.9
"""A limit is named only if less than this share of a member's work reaches the model."""


class MergedShare(NamedTuple):
    """How much of a member's work a commit has put into the model."""

    share: float
    """From 0 to 1."""
    limit: str
    """The key in :data:`LIMITS` of what cost the member most, or ``""`` if nearly all of its work was merged."""


def doubted_in(body: Body, manifest: Manifest) -> dict[str, float]:
    """Return the share of each contribution that was clipped beyond its expected noise, or 1 for a free rider."""
    clipped = judged_of(body, manifest.round.inner_steps)
    return clipped | dict.fromkeys(free_riders_in(body), 1.0)


def suspects_of(doubted: Collection[Mapping[str, float]]) -> set[str]:
    """Return the members whose tokens are not believed, given :func:`doubted_in` for the last commits.

    A suspect's shares in these commits add up to at least 0.3 × 8 = 2.4, as after three rounds of free riding.
    """
    suspects: set[str] = set()
    for peer in set().union(*doubted):
        lost = sum(commit.get(peer, 0) for commit in doubted)
        if lost >= SUSPECT_LOSS * ROUNDS:
            suspects.add(peer)
    return suspects


def share_of(peer: str, work: Mapping[str, float], delivered: Mapping[str, float] | None = None) -> float:
    """Return a peer's share of the batch, which is proportional to its speed and at most 1.

    Args:
        peer: The peer.
        work: Each peer's speed in any unit. A peer that starts now has 0, and counts like the median one.
        delivered: For each slow member, the share of its work that arrives. Only what arrives adds up to the batch, so
            with four equal peers of which one delivers nothing, each takes a third.
    """
    delivered = delivered or {}
    known_speeds = [speed for speed in work.values() if speed]
    # The lower median, because a batch that is too large gives few steps, and so lowers the limit on everybody's.
    median_speed = median_low(known_speeds or [1])
    speeds = {name: speed or median_speed for name, speed in {peer: 0, **work}.items()}
    arriving = sum(speed * delivered.get(name, 1.0) for name, speed in speeds.items())
    return speeds[peer] / max(arriving, speeds[peer])


def merged_shares_of(body: Body, manifest: Manifest) -> dict[str, MergedShare]:
    """Return how much of each contributor's work reaches the model in a sound commit, by peer id.

    The limits multiply: if half of a member's chunks arrive and clipping takes a fifth, its share is 0.5 × 0.8 = 0.4.
    The result is shown to users. Any clipping lowers it, whereas only heavy clipping lowers :func:`work_of`'s tokens.
    """
    if not body.chunks:
        return {}
    contributors = [member for member in body.roster.members if member.weight]
    work = dict(zip(body.roster.peers, work_of(body, manifest), strict=False))
    median_steps = max(median_high(member.steps for member in contributors), 1)
    clipped = clipped_of(body)
    counted = {}
    for member in contributors:
        kept = {
            "link": work[member.peer].arrived,
            "speed": _share_within_allowance(member, work[member.peer], median_steps, manifest),
            "clipping": 1 - clipped.get(member.peer, 0.0),
        }
        share = kept["link"] * kept["speed"] * kept["clipping"]
        limit = min(kept, key=kept.__getitem__) if share < NEARLY_ALL else ""
        counted[member.peer] = MergedShare(round(share, 3), limit)
    return counted


def _share_within_allowance(member: Member, work: Work, median_steps: int, manifest: Manifest) -> float:
    """Return the share of a member's work within its limits, of which the stricter one applies.

    Its tokens are limited to ``token_multiple`` times the median, and its steps to ``step_multiple`` times it.
    """
    if not manifest.ruleset.has_allowances:
        return 1.0
    share_of_tokens = work.allowed / member.weight
    share_of_steps = manifest.merging.step_multiple(member) * median_steps / max(member.steps, 1)
    return min(share_of_tokens, share_of_steps, 1.0)
