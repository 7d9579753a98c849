"""The record of what each member's work has counted for in a commit (docs/spec/protocol.md, Counted work).

The budget, the trigger of the next round, the shares of the batch, the seats and the credits all read this record.
"""

from __future__ import annotations

from typing import NamedTuple

from atoll.protocol.diloco.robust import FULL, counted_within
from atoll.protocol.wire.messages import Body, Member

from .contributions import averaged_of, elements_of
from .manifest import Manifest
from .offenders import idle_of

OPEN_SPEED = 8
"""With a divided batch, the multiple of the median member's tokens that counts without any grant."""
DOUBT = 0.3
"""Work counts for nothing if this share of it is clipped away. An honest fast member loses about a tenth."""
_DOUBTED = round(DOUBT * FULL)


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
    """Return the work of each member of a sound commit. Whole numbers decide, so every peer gets the same tokens."""
    members, layout = body.seal.members, manifest.layout
    allowed = [member.weight for member in members]
    if manifest.round.is_guarded:
        allowed = counted_within(allowed, [token_speed(member, manifest) for member in members])
    # Nobody can check a claim of tokens, so a member that sends noise or nothing must not use up the budget.
    doubted = {number for number, share in enumerate(body.clipped) if share >= _DOUBTED}
    idle = idle_of(body)
    doubted |= {number for number, member in enumerate(members) if member.peer in idle}
    fragment = layout.fragment(body.fragment).parameters
    return [
        Work(tokens, elements / fragment, 0 if number in doubted else tokens * elements // layout.parameters)
        for number, (tokens, elements) in enumerate(
            zip(allowed, elements_of(body.seal, body.chunks, layout), strict=True)
        )
    ]


def credited(body: Body, manifest: Manifest) -> list[int]:
    """Return the tokens that a commit adds to the chain for each member. Older runs add all that were averaged."""
    if manifest.budget.by == "tokens":
        return [work.counted for work in work_of(body, manifest)]
    return averaged_of(body.seal, body.chunks, manifest.layout)
