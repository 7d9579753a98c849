"""Validity rules for rosters, commit bodies and commits. The functions are pure, so all peers agree on the result."""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Sequence

from msgspec.structs import replace

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.wire.box import box_of_member
from atoll.protocol.wire.cursor import Cursor, Cursors
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import (
    MAX_ROUND_GAP,
    Body,
    ChunkEntry,
    Commit,
    ExtendedBody,
    Head,
    Lease,
    Limit,
    Member,
    Seal,
    Span,
    Vote,
    extended,
    hash_of,
    head_of,
    vote_bytes,
)
from atoll.protocol.wire.transport import PeerId

from .allotments import allot, cursor_after, epoch_units
from .counting.budget import outer_step_after
from .counting.contributions import averaged_of as averaged_of
from .counting.contributions import averaged_tokens as averaged_tokens
from .counting.contributions import bitmap as bitmap
from .counting.contributions import contributed as contributed
from .counting.contributions import members_in as members_in
from .counting.work import credited
from .deadline import deadline_seconds
from .group_share import groups_after, groups_before, groups_of
from .manifest import Manifest
from .pace import check_pace
from .position import START as START
from .position import Position as Position
from .round_slots import place_of, reach


def position_of(body: Body, commit_id: bytes) -> Position:
    """Return the chain's position after the given commit."""
    return Position(head_of(body, commit_id), cursor_after(body), body.tokens, body.seal.rank, groups_after(body))


def rank_before(seal: Seal, manifest: Manifest) -> int:
    """Return the previous round's rank as implied by this roster, or 0 if the rank was re-estimated in between."""
    return 0 if manifest.estimates(seal.base.outer_step) else seal.rank


def majority(members: int) -> int:
    """Return the smallest number that is more than half of a roster."""
    return members // 2 + 1


def votes_needed(seal: Seal, manifest: Manifest) -> int:
    """Return the number of signatures that a commit of this roster needs.

    A coordinator can list peers that never hear of the roster. With allowances, a quorum must therefore sign.
    """
    return max(majority(len(seal.members)), manifest.round.contributors)


def lacks_contributors(members: Sequence[Member], manifest: Manifest, slow: Container[int] = ()) -> bool:
    """Return whether a roster would average the full contributions of fewer members than the run demands."""
    needed = manifest.round.contributors
    if needed == 1 or not any(member.weight for member in members):
        return False
    return sum(member.weight > 0 and number not in slow for number, member in enumerate(members)) < needed


def within_allowances(members: Sequence[Member], manifest: Manifest) -> list[Member]:
    """Return admitted members without those that exceed their box's allowance. The earlier ones are kept.

    One seat or entry of the access list admits a whole box, whose nodes could otherwise be a roster's majority.
    """
    if (speed_of := manifest.merging.speed_of) is None or manifest.access.admit == "open":
        return list(members)
    counts, kept = Counter[str](), []
    for member in members:
        if counts[box := box_of_member(member)] < speed_of(member):
            counts[box] += 1
            kept.append(member)
    return kept


def number_of(peer: str, seal: Seal) -> int | None:
    """Return a peer's index in a roster, or None if it is not a member. Any incarnation of the peer matches."""
    return next((number for number, member in enumerate(seal.members) if member.peer == peer), None)


def grant_leases(seal: Seal, cursor: int, max_lease: int) -> tuple[list[Lease], int]:
    """Return the data leases that this roster's commit grants, in member order, and the data cursor after them."""
    leases = []
    for index, member in enumerate(seal.members):
        count = min(member.want, max_lease)
        if count:
            leases.append(Lease(index, Span(cursor, count)))
            cursor += count
    return leases, cursor


def _leases_after(seal: Seal, parent: Position, manifest: Manifest) -> tuple[list[Lease], int | Cursors]:
    """Return the ``leases`` and the ``cursor`` of a roster's commit."""
    if isinstance(parent.cursor, Cursor) or epoch_units(manifest):
        return allot(seal, parent.cursor, manifest)
    return grant_leases(seal, parent.cursor, manifest.round.max_lease)


def make_body(
    seal: Seal, roster_id: bytes, parent: Position, state: bytes, chunks: list[ChunkEntry], manifest: Manifest,
    layout: ChunkLayout, clipped: bytes = b"",
) -> Body:  # fmt: skip
    """Build the commit body for a roster, its parent and its averaged chunks. Every proposer gets the same body.

    With robust merging, ``clipped`` must be the result of :func:`.averaged_chunk.clipping_of`.
    """
    leases, cursor = _leases_after(seal, parent, manifest)
    tokens = averaged_tokens(seal, chunks, layout)
    height = parent.head.height + 1
    body = Body(
        run=seal.run,
        round=seal.round if manifest.round.in_flight == 1 else height,
        fragment=seal.fragment,
        height=height,
        outer_step=parent.head.outer_step,
        parent=parent.head.id,
        state=state,
        seal=seal,
        chunks=chunks,
        leases=leases,
        cursor=cursor,
        tokens=parent.tokens,
        # Single-peer commits add no chain weight, so that one peer can never outweigh a swarm.
        weight=parent.head.weight + (tokens if len(seal.members) > 1 else 0),
    )
    body = extended(body, clipped, groups_of(seal, parent.groups, manifest))
    # What counts depends on the merge record, and the outer step depends on what counts.
    body = replace(body, tokens=parent.tokens + sum(credited(body, manifest)))
    return replace(body, outer_step=outer_step_after(parent.head.outer_step, body, manifest))


def check_seal(seal: Seal, manifest: Manifest, layout: ChunkLayout) -> None:
    """Raise :class:`PeerMisbehaved` if a finalised roster breaks the run's rules."""
    count = len(seal.members)
    if seal.run != manifest.run_id:
        raise PeerMisbehaved("a roster of another run", seal.coordinator)
    due, most = layout.due(seal.base.outer_step), reach(seal.base.outer_step, manifest) if not seal.leases else 1
    if seal.fragment >= layout.fragments or (seal.fragment - due) % layout.fragments >= most:
        others = f", or one of {most - 1} after it" if most > 1 else ""
        raise PeerMisbehaved(f"fragment {seal.fragment} where {due} is due{others}", seal.coordinator)
    part = layout.fragment(seal.fragment)
    if not seal.base.round < seal.round <= seal.base.round + MAX_ROUND_GAP:
        raise PeerMisbehaved(f"round {seal.round} on a base of round {seal.base.round}", seal.coordinator)
    if len({member.peer for member in seal.members}) != count:
        raise PeerMisbehaved("a member is listed twice in a roster", seal.coordinator)
    if count < manifest.round.quorum:
        raise PeerMisbehaved(f"a roster of {count}, the manifest's quorum is {manifest.round.quorum}", seal.coordinator)
    if count > manifest.round.max_group:
        raise PeerMisbehaved(f"a roster of {count}, the manifest allows {manifest.round.max_group}", seal.coordinator)
    for member in seal.members:
        if not manifest.admits_member(member):
            raise PeerMisbehaved(f"a roster with {member.peer}, whom the manifest does not admit", seal.coordinator)
        if member.weight > manifest.round.weight_cap:
            raise PeerMisbehaved(f"weight {member.weight} above the cap {manifest.round.weight_cap}", member.peer)
    if len(within_allowances(seal.members, manifest)) < count:
        raise PeerMisbehaved("a roster with more nodes of one box than its allowance", seal.coordinator)
    if lacks_contributors(seal.members, manifest, seal.slow):
        raise PeerMisbehaved("a roster in which fewer than a quorum contribute in full", seal.coordinator)
    if not any(member.peer == seal.coordinator for member in seal.members):
        raise PeerMisbehaved("a coordinator outside its roster", seal.coordinator)
    if seal.leases and any(member.weight for member in seal.members):
        raise PeerMisbehaved("a nonzero weight in a roster for leases only", seal.coordinator)
    if bool(seal.rank) != bool(manifest.codec.window) or seal.rank > manifest.codec.rank:
        raise PeerMisbehaved(f"a rank of {seal.rank} that the manifest does not allow", seal.coordinator)
    rules, wire = manifest.round, layout.wire(seal.fragment, seal.rank)
    deadline = deadline_seconds(seal.members, wire, manifest.codec.format, rules.silence, rules.in_flight)
    if seal.pace is not None:
        if rules.pace != "majority":
            raise PeerMisbehaved("slow members, which the manifest does not allow", seal.coordinator)
        check_pace(seal, deadline)
        deadline = deadline_seconds(
            seal.members, wire, manifest.codec.format, rules.silence, rules.in_flight, seal.slow
        )
        deadline += seal.spare
    elif isinstance(seal.limit, Limit) and not seal.rank:
        raise PeerMisbehaved("a limit with neither a rank nor slow members", seal.coordinator)
    if not 0.99 * deadline <= seal.deadline <= 1.01 * deadline:
        raise PeerMisbehaved(f"a deadline of {seal.deadline:.1f} s instead of {deadline:.1f} s", seal.coordinator)
    _check_helpers(seal, manifest)
    at = 0
    for piece in seal.parts:
        if piece.first != at or piece.count == 0 or piece.reducer >= count + len(seal.helpers):
            raise PeerMisbehaved("partitions that do not cover the fragment once", seal.coordinator)
        at += piece.count
    if at != (part.count if any(member.weight for member in seal.members) else 0):
        raise PeerMisbehaved(f"partitions cover {at} of {part.count} chunks", seal.coordinator)


def _check_helpers(seal: Seal, manifest: Manifest) -> None:
    if not seal.helpers:
        return
    peers, reducers = seal.peers, {part.reducer for part in seal.parts}
    if not (manifest.round.helpers and all(manifest.admits(helper.peer) for helper in seal.helpers)):
        raise PeerMisbehaved("a roster with a helper that the manifest does not allow", seal.coordinator)
    if len(set(peers)) < len(peers) or not reducers.issuperset(range(len(seal.members), len(peers))):
        raise PeerMisbehaved("a helper that is listed twice, or has no partition", seal.coordinator)


def check_body(body: Body, manifest: Manifest, layout: ChunkLayout) -> None:
    """Raise :class:`PeerMisbehaved` if a commit body is inconsistent in itself. Its parent is not checked."""
    seal = body.seal
    check_seal(seal, manifest, layout)
    base, single = seal.base, manifest.round.in_flight == 1
    number = seal.round if single else body.height
    if (body.run, body.round, body.fragment) != (seal.run, number, seal.fragment) or (
        single and body.parent != base.id
    ):
        raise PeerMisbehaved("a body that does not fit its roster", seal.coordinator)
    weights = [member.weight for member in seal.members]
    count = layout.fragment(body.fragment).count
    if len(body.chunks) != (count if any(weights) else 0):
        raise PeerMisbehaved(f"a body of {len(body.chunks)} chunks, the fragment has {count}", seal.coordinator)
    for entry in body.chunks:
        if any(weights[i] == 0 for i in members_in(entry.contributors, len(weights))):
            raise PeerMisbehaved("a contributor of weight 0", seal.coordinator)
    _check_merge_record(body, manifest)
    tokens = averaged_tokens(seal, body.chunks, layout)
    parent = parent_of(body, manifest, layout)
    outer_step = outer_step_after(parent.outer_step, body, manifest)
    expected = (parent.height + 1, outer_step, parent.weight + tokens * (len(weights) > 1))
    if (body.height, body.outer_step, body.weight) != expected or not (single or _descends(parent, seal, layout)):
        raise PeerMisbehaved(
            "a body whose height, outer step or weight does not follow from its base", seal.coordinator
        )


def _check_merge_record(body: Body, manifest: Manifest) -> None:
    seal = body.seal
    before = groups_before(body) if manifest.outer.group_scaling else ()
    if (
        len(body.clipped) != len(seal.members) * manifest.round.robust
        or body.groups != groups_of(seal, before, manifest)
        or (body.idle and not manifest.round.is_checked)
        or isinstance(body, ExtendedBody) != bool(body.clipped or body.groups)
    ):
        raise PeerMisbehaved("a body whose merge record does not fit its roster or the manifest", seal.coordinator)


def _descends(parent: Head, seal: Seal, layout: ChunkLayout) -> bool:
    """Return whether ``parent`` can follow from the roster's base through the commits of earlier slots."""
    base = seal.base
    steps = place_of(seal, layout) - base.outer_step
    if parent.outer_step != base.outer_step + steps:
        return False
    if parent.height == base.height:
        return parent == base
    return parent.height >= base.height + max(steps, 1) and parent.weight >= base.weight and parent.id != base.id


def parent_of(body: Body, manifest: Manifest, layout: ChunkLayout) -> Head:
    """Return the head that a commit body builds on.

    With one round in flight at a time, this is the roster's base. Otherwise it is derived from the body.

    Raises:
        PeerMisbehaved: No valid head could be the parent.
    """
    if manifest.round.in_flight == 1:
        return body.seal.base
    alone = len(body.seal.members) == 1
    weight = body.weight - (0 if alone else averaged_tokens(body.seal, body.chunks, layout))
    height, outer_step = body.height - 1, body.outer_step - bool(body.chunks)
    if min(height, weight, outer_step) < 0:
        raise PeerMisbehaved(
            "a body whose height, outer step or weight does not follow from its base", body.seal.coordinator
        )
    # Use the height as the round number, because round numbers need not increase along the chain in this mode.
    return Head(body.parent, height, weight, height, outer_step)


def check_child(body: Body, parent: Position, manifest: Manifest, layout: ChunkLayout) -> None:
    """Raise :class:`PeerMisbehaved` if the body does not follow from ``parent``. The state digest is not checked."""
    if parent_of(body, manifest, layout) != parent.head:
        raise PeerMisbehaved("a body whose base is not the parent", body.seal.coordinator)
    kept = not manifest.estimates(parent.head.outer_step)
    if kept and parent.rank and body.seal.rank != parent.rank:
        raise PeerMisbehaved(
            f"rank {body.seal.rank} after {parent.rank}, and no estimate between", body.seal.coordinator
        )
    if groups_before(body) != parent.groups:
        raise PeerMisbehaved("a body that lists other recent groups than its parent", body.seal.coordinator)
    leases, cursor = _leases_after(body.seal, parent, manifest)
    tokens = parent.tokens + sum(credited(body, manifest))
    if (body.leases, body.cursor, body.tokens) != (leases, cursor, tokens):
        raise PeerMisbehaved(
            "a body whose leases, cursor or tokens do not follow from its parent", body.seal.coordinator
        )


def check_vote(body: Body, commit_id: bytes, member: int, signature: bytes, signer: Signer) -> bool:
    """Return whether ``signature`` is that roster member's vote for the commit."""
    members = body.seal.members
    return member < len(members) and signer.verify(PeerId(members[member].peer), vote_bytes(commit_id), signature)


def new_votes(
    body: Body, commit_id: bytes, votes: Sequence[Vote], known: Container[int], signer: Signer
) -> dict[int, bytes]:
    """Verify the votes of the members that are not in ``known``, and return their signatures by member index.

    Verification stops at the first bad signature. Honest peers only forward votes that they have verified, and each
    check takes a tenth of a millisecond.

    Raises:
        PeerMisbehaved: The votes are not from distinct roster members, or a new vote does not verify.
    """
    members = {vote.member for vote in votes}
    if len(members) < len(votes) or any(member >= len(body.seal.members) for member in members):
        raise PeerMisbehaved(
            f"{len(votes)} votes that are not from distinct members of a roster of {len(body.seal.members)}"
        )
    found = {}
    for vote in votes:
        if vote.member not in known:
            if not check_vote(body, commit_id, vote.member, vote.signature, signer):
                raise PeerMisbehaved(f"a vote of member {vote.member} that does not verify")
            found[vote.member] = vote.signature
    return found


def verify_commit(commit: Commit, manifest: Manifest, layout: ChunkLayout, signer: Signer) -> bytes:
    """Check that a commit has a consistent body and has the signatures that :func:`votes_needed` demands.

    Returns:
        The commit's id.

    Raises:
        PeerMisbehaved: The commit is invalid.
    """
    body = commit.body
    check_body(body, manifest, layout)
    commit_id = hash_of(body)
    voters = {vote.member for vote in commit.votes}
    if len(voters) != len(commit.votes) or len(voters) < majority(len(body.seal.members)):
        raise PeerMisbehaved(f"{len(voters)} distinct votes of {len(body.seal.members)} members are no majority")
    if len(voters) < votes_needed(body.seal, manifest):
        raise PeerMisbehaved(f"{len(voters)} votes, the manifest's quorum is {manifest.round.quorum}")
    for vote in commit.votes:
        if not check_vote(body, commit_id, vote.member, vote.signature, signer):
            raise PeerMisbehaved(f"vote of member {vote.member} does not verify")
    return commit_id
