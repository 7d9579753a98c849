"""What is lost in going over from one chain to another, and what stays in a leap along the own one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.commits import averaged_of, members_in
from atoll.protocol.wire.messages import Body, Commit, Head
from atoll.protocol.wire.transport import PeerId

from .fetcher import Plan


class Lost(NamedTuple):
    """Commits that the new chain does not have, and the tokens of one peer's that they had averaged."""

    commits: int
    tokens: int
    more: bool
    """Whether there may be more of them: what is known does not reach down to where the chains part."""


def lost_between(
    left: Head,
    taken: Iterable[Head],
    commit: Callable[[bytes], Commit | None],
    peer: PeerId,
    layout: ChunkLayout,
) -> Lost:
    """What going over from ``left`` to another chain loses.

    taken: what is known of that chain, its head too. commit: a logged commit of the one that is left by its id, None
    when it is not kept. Below the older end of what is known nothing can be told apart any more, and nothing counts.
    """
    new = {head.height: head.id for head in taken}
    lowest = min(new, default=left.height + 1)
    commits = tokens = 0
    commit_id, height = left.id, left.height
    while height > 0 and new.get(height) != commit_id:
        known = commit(commit_id) if height >= lowest else None
        if known is None:
            # Where the chains part is not known; that they do is, when anything was found to be beside the new one.
            return Lost(commits, tokens, commits > 0 or height in new)
        commits += 1
        seal = known.body.seal
        for member, count in zip(seal.members, averaged_of(seal, known.body.chunks, layout), strict=True):
            tokens += count if member.peer == peer else 0
        commit_id, height = known.body.parent, height - 1
    return Lost(commits, tokens, False)


def way_down(
    plan: Plan, own: Head, known: Mapping[bytes, Body], commit: Callable[[bytes], Commit | None]
) -> dict[bytes, Body]:
    """The bodies from a plan's head down to the one above the height of the own head, or as far as they are known; each
    by the id of its commit.

    known: more of them, from an earlier plan. commit: a logged commit by its id. Each is named by the one above it, so
    whoever has told them cannot have lied.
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
    """The number of one process of a peer in the roster of a body; None where it is not in that."""
    return next((i for i, member in enumerate(body.seal.members) if (member.peer, member.nonce) == (peer, nonce)), None)


def averages(body: Body, number: int | None) -> bool:
    """Whether a contribution of the member of that number is in an average."""
    count = len(body.seal.members)
    return number is not None and any(number in members_in(entry.contributors, count) for entry in body.chunks)
