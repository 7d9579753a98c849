"""The record of what each member's work has counted for in a commit (docs/spec/protocol.md, Counted work).

The budget, the trigger of the next round, the shares of the batch, the seats and the credits all read this record.
"""

from __future__ import annotations

from statistics import median_high
from typing import NamedTuple

from atoll.protocol.diloco.robust import FULL
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.offenders import HEAVY, idle_of
from atoll.protocol.wire.messages import Body, Member

from .contributions import averaged_of, elements_of, members_in

OPEN_SPEED = 8
"""With a divided batch, the multiple of the median member's tokens that counts without any grant."""
REJECTED = 0.9
"""A contribution that is mostly whole counts for nothing if this share of it is clipped away."""


class Work(NamedTuple):
    """One member's work in a commit."""

    allowed: int
    """The tokens that it has stated, as far as its allowance reaches."""
    arrived: float
    """The share of the fragment that includes its contribution."""
    counted: int
    """The tokens that count. A token counts once in all, so each fragment's commit counts its share of it."""


def token_speed(member: Member, manifest: Manifest) -> int:
    """Return the multiple of the median member's tokens that counts for a member, in a run with allowances."""
    assert manifest.merging.speed_of is not None
    return max(manifest.merging.speed_of(member), OPEN_SPEED if manifest.batch else 1)


def work_of(body: Body, manifest: Manifest) -> list[Work]:
    """Return the work of each member of a sound commit. Every peer gets the same tokens."""
    members, layout = body.seal.members, manifest.layout
    elements = elements_of(body.seal, body.chunks, layout)
    usual = median_high([member.weight for member in contributors_of(body)] or [0])
    allowed = [member.weight for member in members]
    if manifest.round.is_guarded:
        allowed = [min(member.weight, token_speed(member, manifest) * usual) for member in members]
    fragment, idle = layout.fragment(body.fragment).parameters, idle_of(body)
    found = []
    for number, (member, count) in enumerate(zip(members, elements, strict=True)):
        clipped = body.clipped[number] / FULL if body.clipped else 0.0
        counted = allowed[number] * count
        # Nobody can check a claim, so a member that sends noise or nothing must not use up the budget. Honest members
        # are clipped too, after an uneven round or if their chunks have waited, so they keep the usual tokens.
        if member.peer in idle or (clipped >= REJECTED and 2 * count >= fragment):
            counted = 0
        elif clipped >= HEAVY:
            counted = min(counted, usual * fragment)
        found.append(Work(allowed[number], count / fragment, counted // layout.parameters))
    return found


def contributors_of(body: Body) -> list[Member]:
    """Return the members that are in any chunk. Only they set medians, since a coordinator can invent the others."""
    count = len(body.seal.members)
    bitmaps = {entry.contributors for entry in body.chunks}
    return [body.seal.members[number] for number in {n for bits in bitmaps for n in members_in(bits, count)}]


def credited(body: Body, manifest: Manifest) -> list[int]:
    """Return the tokens that a commit adds to the chain for each member. Older runs add all that were averaged."""
    if manifest.budget.by == "tokens":
        return [work.counted for work in work_of(body, manifest)]
    return averaged_of(body.seal, body.chunks, manifest.layout)
