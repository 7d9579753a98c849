"""Accounts for the work that is lost by switching chains, or that is kept when fast-forwarding along our own."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.commits import number_of
from atoll.protocol.rules.counting.contributions import averaged_of, members_in
from atoll.protocol.rules.position import Position
from atoll.protocol.wire.messages import Body, Commit, Head
from atoll.protocol.wire.transport import PeerId

from .plan import Plan


class Lost(NamedTuple):
    """The number of commits that the new chain lacks, and the tokens of one peer that they had averaged."""

    commits: int
    tokens: int
    more: bool
    """Whether more may be lost, because the known commits do not reach back to the fork point."""


def lost_between(
    left: Head,
    taken: Iterable[Head],
    commit: Callable[[bytes], Commit | None],
    peer: PeerId,
    layout: ChunkLayout,
) -> Lost:
    """Count what is lost by switching from ``left`` to another chain.

    Commits below the oldest known part of the new chain cannot be compared, and are not counted.

    Args:
        left: The head that is abandoned.
        taken: The known heads of the new chain, including its tip.
        commit: Returns a logged commit of the abandoned chain by id, or None if it is no longer stored.
        peer: The peer whose tokens are counted.
        layout: The model's chunk layout.
    """
    new = {head.height: head.id for head in taken}
    lowest = min(new, default=left.height + 1)
    commits = tokens = 0
    commit_id, height = left.id, left.height
    while height > 0 and new.get(height) != commit_id:
        known = commit(commit_id) if height >= lowest else None
        if known is None:
            # The fork point is unknown, but the chains have forked if any commit was found to differ.
            return Lost(commits, tokens, commits > 0 or height in new)
        commits += 1
        roster = known.body.roster
        for member, count in zip(roster.members, averaged_of(roster, known.body.chunks, layout), strict=True):
            tokens += count if member.peer == peer else 0
        commit_id, height = known.body.parent, height - 1
    return Lost(commits, tokens, False)


def last_with_effect(
    own: Position, peer: PeerId, entries: Sequence[Position], commit: Callable[[bytes], Commit | None]
) -> Position:
    """Return the newest position of our chain on which a peer's uncommitted progress depends.

    The commits after it have neither averaged anything nor leased samples to the peer, so it loses nothing with them.

    Args:
        own: The peer's position.
        peer: The peer.
        entries: The last positions of its chain, oldest first.
        commit: Returns a logged commit by id, or None.
    """
    earlier = {position.head.id: position for position in entries}
    while (last := commit(own.head.id)) is not None and last.body.parent in earlier:
        number = number_of(peer, last.body.roster)
        has_leased_to_peer = any(lease.member == number for lease in last.body.leases)
        if last.body.chunks or has_leased_to_peer:
            break
        own = earlier[last.body.parent]
    return own


def way_down(
    plan: Plan, own: Head, known: Mapping[bytes, Body], commit: Callable[[bytes], Commit | None]
) -> dict[bytes, Body]:
    """Return the known bodies from a plan's head down to just above our own height, by commit id.

    Each body is named by hash in the one above it, so none of them can be forged.

    Args:
        plan: The sync plan.
        own: Our own head.
        known: Additional bodies from an earlier plan.
        commit: Returns a logged commit by id, or None.
    """
    known = {**known, **{step.position.head.id: step.commit.body for step in (*plan.leapt, *plan.steps)}}
    found: dict[bytes, Body] = {}
    commit_id, height = plan.head.id, plan.head.height
    while height > own.height:
        body = known.get(commit_id)
        if body is None:
            logged = commit(commit_id)
            if logged is None:
                break
            body = logged.body
        found[commit_id] = body
        commit_id, height = body.parent, height - 1
    return found


def place_in(body: Body, peer: PeerId, nonce: bytes) -> int | None:
    """Return the roster index of one incarnation of a peer, identified by ``nonce``, or None if it is absent."""
    return next(
        (i for i, member in enumerate(body.roster.members) if (member.peer, member.nonce) == (peer, nonce)), None
    )


def averages(body: Body, number: int | None) -> bool:
    """Return whether any averaged chunk of a commit includes the contribution of roster member ``number``."""
    count = len(body.roster.members)
    return number is not None and any(number in members_in(entry.contributors, count) for entry in body.chunks)
