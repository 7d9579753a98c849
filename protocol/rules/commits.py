"""Which rosters, commit bodies and commits are valid (docs/spec/protocol.md, Rules of a commit). This is consensus.

The checks build on each other. :func:`check_roster` accepts a *sound* roster, :func:`check_body` a sound body with its
roster, and :func:`verify_commit` a sound body with enough votes. :func:`check_child` ties a body to its parent.
"""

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
    Roster,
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
from .counting.contributions import averaged_tokens, members_in
from .counting.lease_accounts import LeaseAccounts
from .counting.work import credited, work_of
from .deadline import deadline_seconds
from .group_share import groups_after, groups_before, groups_of
from .manifest import Manifest
from .pace import check_pace
from .position import Position
from .round_slots import reach, slot_of
from .statements import has_valid_statement


def position_of(body: Body, commit_id: bytes) -> Position:
    """Return the chain's position after the given commit."""
    return Position(head_of(body, commit_id), cursor_after(body), body.tokens, body.roster.rank, groups_after(body))


def rank_before(roster: Roster, manifest: Manifest) -> int:
    """Return the previous round's rank as implied by this roster, or 0 if the rank was re-estimated in between."""
    return 0 if manifest.estimates(roster.base.outer_step) else roster.rank


def majority(members: int) -> int:
    """Return the smallest number that is more than half of a roster."""
    return members // 2 + 1


def votes_needed(roster: Roster, manifest: Manifest) -> int:
    """Return the number of signatures that a commit of this roster needs.

    This is a majority of the roster. If the run has allowances and either ``quorum >= 3`` or ``nodes >= 4``, it is also
    at least the quorum, because a coordinator can list peers that never hear of the roster.
    """
    return max(majority(len(roster.members)), manifest.round.contributors)


def lacks_contributors(members: Sequence[Member], manifest: Manifest, slow: Container[int] = ()) -> bool:
    """Return whether a roster that averages has too few members that bring tokens and are not slow."""
    # A coordinator could otherwise fill its quorum with peers that are absent, idle or listed as slow.
    needed = manifest.round.contributors
    if needed == 1 or not any(member.weight for member in members):
        return False
    awaited = [member for number, member in enumerate(members) if number not in slow]
    return sum(member.weight > 0 for member in awaited) < needed


def within_allowances(members: Sequence[Member], manifest: Manifest) -> list[Member]:
    """Return the members, keeping from each box only as many nodes as its allowance. The earlier ones are kept.

    One badge or entry of the access list admits a whole box, whose nodes could otherwise be a roster's majority.
    """
    allowance_of = manifest.merging.allowance_of
    if allowance_of is None or manifest.access.admit == "open":
        return list(members)
    nodes_of_box = Counter[str]()
    kept = []
    for member in members:
        box = box_of_member(member)
        if nodes_of_box[box] < allowance_of(member):
            nodes_of_box[box] += 1
            kept.append(member)
    return kept


def number_of(peer: str, roster: Roster) -> int | None:
    """Return a peer's index in a roster, or None if it is not a member. Any incarnation of the peer matches."""
    return next((number for number, member in enumerate(roster.members) if member.peer == peer), None)


def grant_leases(roster: Roster, cursor: int, max_lease: int) -> tuple[list[Lease], int]:
    """Return the data leases that this roster's commit grants, in member order, and the data cursor after them."""
    leases = []
    for index, member in enumerate(roster.members):
        count = min(member.want, max_lease)
        if count:
            leases.append(Lease(index, Span(cursor, count)))
            cursor += count
    return leases, cursor


def _leases_after(body: Body, parent: Position, manifest: Manifest) -> tuple[list[Lease], int | Cursors]:
    """Return the ``leases`` and the ``cursor`` of a commit, which follow from its roster and its counted work."""
    cursor = parent.cursor
    if manifest.round.reclaim:
        accounts = LeaseAccounts(cursor.accounts if isinstance(cursor, Cursor) else (), body, manifest)
        return allot(body.roster, cursor, manifest, accounts)
    if isinstance(cursor, Cursor) or epoch_units(manifest):
        return allot(body.roster, cursor, manifest)
    return grant_leases(body.roster, cursor, manifest.round.max_lease)


def make_body(
    roster: Roster,
    roster_id: bytes,
    parent: Position,
    state: bytes,
    chunks: list[ChunkEntry],
    manifest: Manifest,
    layout: ChunkLayout,
    clipped: bytes = b"",
) -> Body:
    """Build the commit body for a roster, its parent and its averaged chunks. Every proposer gets the same body.

    With robust merging, ``clipped`` must be the result of :func:`.averaged_chunk.clipping_of`.
    """
    height = parent.head.height + 1
    body = Body(
        run=roster.run,
        round=roster.round if manifest.round.in_flight == 1 else height,
        fragment=roster.fragment,
        height=height,
        outer_step=parent.head.outer_step,
        parent=parent.head.id,
        state=state,
        roster=roster,
        chunks=chunks,
        leases=[],
        cursor=0,
        tokens=parent.tokens,
        weight=parent.head.weight,
    )
    body = extended(body, clipped, groups_of(roster, parent.groups, manifest))
    # What counts depends on the merge record. The leases, the weight and the outer step depend on what counts.
    leases, cursor = _leases_after(body, parent, manifest)
    body = replace(body, leases=leases, cursor=cursor, tokens=parent.tokens + sum(credited(body, manifest)))
    body = replace(body, weight=parent.head.weight + _added_weight(body, manifest, layout))
    return replace(body, outer_step=outer_step_after(parent.head.outer_step, body, manifest))


def _added_weight(body: Body, manifest: Manifest, layout: ChunkLayout) -> int:
    """Return what a commit adds to the weight of its chain, by which forks are compared."""
    if len(body.roster.members) == 1:
        return 0  # One peer must never outweigh a swarm.
    if not manifest.ruleset.weighs_counted_work:
        return averaged_tokens(body.roster, body.chunks, layout)
    return sum(work.counted for work in work_of(body, manifest))


def check_roster(roster: Roster, manifest: Manifest, layout: ChunkLayout) -> None:
    """Raise :class:`PeerMisbehaved` if a finalised roster breaks the run's rules."""
    if roster.run != manifest.run_id:
        raise PeerMisbehaved("a roster of another run", roster.coordinator)
    _check_turn(roster, manifest, layout)
    _check_members(roster, manifest)
    # A roster states a rank exactly if the run re-estimates it.
    if bool(roster.rank) != bool(manifest.codec.window) or roster.rank > manifest.codec.rank:
        raise PeerMisbehaved(f"a rank of {roster.rank} that the manifest does not allow", roster.coordinator)
    _check_deadline(roster, manifest, layout)
    _check_helpers(roster, manifest)
    _check_partitions(roster, layout)


def _check_turn(roster: Roster, manifest: Manifest, layout: ChunkLayout) -> None:
    """Check that the roster's fragment and round number can follow its base."""
    base = roster.base
    due = layout.due(base.outer_step)
    # With several rounds in flight, the fragments after the due one may start too, unless the round only leases.
    slots = 1 if roster.leases else reach(base.outer_step, manifest)
    slots_ahead = (roster.fragment - due) % layout.fragments
    if roster.fragment >= layout.fragments or slots_ahead >= slots:
        others = f", or one of {slots - 1} after it" if slots > 1 else ""
        raise PeerMisbehaved(f"fragment {roster.fragment} where {due} is due{others}", roster.coordinator)
    if not base.round < roster.round <= base.round + MAX_ROUND_GAP:
        raise PeerMisbehaved(f"round {roster.round} on a base of round {base.round}", roster.coordinator)


def has_valid_scales(member: Member, manifest: Manifest) -> bool:
    """Return whether a member states no scales, or one for each kind of selective tensor."""
    return len(member.scales) in (0, len(manifest.state.selective))


def _check_members(roster: Roster, manifest: Manifest) -> None:
    """Check who is in the roster, and the tokens that each member states (``weight``)."""
    count = len(roster.members)
    if len({member.peer for member in roster.members}) != count:
        raise PeerMisbehaved("a member is listed twice in a roster", roster.coordinator)
    if count < manifest.round.quorum:
        raise PeerMisbehaved(
            f"a roster of {count}, the manifest's quorum is {manifest.round.quorum}", roster.coordinator
        )
    if count > manifest.round.max_group:
        raise PeerMisbehaved(f"a roster of {count}, the manifest allows {manifest.round.max_group}", roster.coordinator)
    for member in roster.members:
        if not manifest.admits_member(member):
            raise PeerMisbehaved(f"a roster with {member.peer}, whom the manifest does not admit", roster.coordinator)
        if member.weight > manifest.round.weight_cap:
            raise PeerMisbehaved(f"weight {member.weight} above the cap {manifest.round.weight_cap}", member.peer)
        if not has_valid_scales(member, manifest):
            raise PeerMisbehaved("scales that do not match the manifest's state.selective", roster.coordinator)
        if not has_valid_statement(member, manifest):
            raise PeerMisbehaved("a statement of samples that the manifest does not allow", roster.coordinator)
    if len(within_allowances(roster.members, manifest)) < count:
        raise PeerMisbehaved("a roster with more nodes of one box than its allowance", roster.coordinator)
    if lacks_contributors(roster.members, manifest, roster.slow):
        raise PeerMisbehaved("a roster in which fewer than a quorum contribute in full", roster.coordinator)
    if not any(member.peer == roster.coordinator for member in roster.members):
        raise PeerMisbehaved("a coordinator outside its roster", roster.coordinator)
    if roster.leases and any(member.weight for member in roster.members):
        raise PeerMisbehaved("a nonzero weight in a roster for leases only", roster.coordinator)


def _check_deadline(roster: Roster, manifest: Manifest, layout: ChunkLayout) -> None:
    """Check the roster's slow members, and that its deadline is within 1 % of what follows from the stated rates."""
    rules = manifest.round
    codec = manifest.codec.format
    wire = layout.wire(roster.fragment, roster.rank)
    deadline = deadline_seconds(roster.members, wire, codec, rules.silence, rules.in_flight)
    if roster.pace is not None:
        if rules.pace != "majority":
            raise PeerMisbehaved("slow members, which the manifest does not allow", roster.coordinator)
        check_pace(roster, longest=deadline, manifest=manifest)
        deadline = (
            deadline_seconds(roster.members, wire, codec, rules.silence, rules.in_flight, roster.slow) + roster.spare
        )
    elif isinstance(roster.limit, Limit) and not roster.rank:
        # Without a rank or slow members, the limit must be a plain number, so that the roster has only one encoding.
        raise PeerMisbehaved("a limit with neither a rank nor slow members", roster.coordinator)
    if not 0.99 * deadline <= roster.deadline <= 1.01 * deadline:
        raise PeerMisbehaved(f"a deadline of {roster.deadline:.1f} s instead of {deadline:.1f} s", roster.coordinator)


def _check_helpers(roster: Roster, manifest: Manifest) -> None:
    if not roster.helpers:
        return
    if not (manifest.round.helpers and all(manifest.admits(helper.peer) for helper in roster.helpers)):
        raise PeerMisbehaved("a roster with a helper that the manifest does not allow", roster.coordinator)
    peers = roster.peers
    helper_indices = range(len(roster.members), len(peers))
    reducers = {part.reducer for part in roster.parts}
    if len(set(peers)) < len(peers) or not reducers.issuperset(helper_indices):
        raise PeerMisbehaved("a helper that is listed twice, or has no partition", roster.coordinator)


def _check_partitions(roster: Roster, layout: ChunkLayout) -> None:
    """Check that the partitions cover the fragment in order. A roster without contributions has none."""
    peer_count = len(roster.members) + len(roster.helpers)
    covered = 0
    for part in roster.parts:
        if part.first != covered or part.count == 0 or part.reducer >= peer_count:
            raise PeerMisbehaved("partitions that do not cover the fragment once", roster.coordinator)
        covered += part.count
    chunks = layout.fragment(roster.fragment).count
    has_contributions = any(member.weight for member in roster.members)
    if covered != (chunks if has_contributions else 0):
        raise PeerMisbehaved(f"partitions cover {covered} of {chunks} chunks", roster.coordinator)


def check_body(body: Body, manifest: Manifest, layout: ChunkLayout) -> None:
    """Raise :class:`PeerMisbehaved` if a commit body is inconsistent in itself. Its parent is not checked."""
    check_roster(body.roster, manifest, layout)
    if not _fits_roster(body, manifest):
        raise PeerMisbehaved("a body that does not fit its roster", body.roster.coordinator)
    _check_chunks(body, layout)
    _check_merge_record(body, manifest)
    if not _follows_from_base(body, manifest, layout):
        raise PeerMisbehaved(
            "a body whose height, outer step or weight does not follow from its base", body.roster.coordinator
        )


def _fits_roster(body: Body, manifest: Manifest) -> bool:
    roster = body.roster
    if body.run != roster.run or body.fragment != roster.fragment:
        return False
    if manifest.round.in_flight == 1:
        return body.round == roster.round and body.parent == roster.base.id
    # With several rounds in flight, other commits may come between the base and the parent (see parent_of).
    return body.round == body.height


def _check_chunks(body: Body, layout: ChunkLayout) -> None:
    """Check that a body lists every chunk of its fragment, or none if nobody has tokens, with valid contributors."""
    roster = body.roster
    weights = [member.weight for member in roster.members]
    count = layout.fragment(body.fragment).count
    if len(body.chunks) != (count if any(weights) else 0):
        raise PeerMisbehaved(f"a body of {len(body.chunks)} chunks, the fragment has {count}", roster.coordinator)
    for entry in body.chunks:
        if any(weights[number] == 0 for number in members_in(entry.contributors, len(weights))):
            raise PeerMisbehaved("a contributor of weight 0", roster.coordinator)


def _check_merge_record(body: Body, manifest: Manifest) -> None:
    """Check that a body records clipping, groups and free riders only as the manifest asks."""
    roster = body.roster
    clipped_bytes = len(roster.members) if manifest.round.robust else 0
    earlier_groups = groups_before(body) if manifest.outer.group_scaling else ()
    fits_roster = len(body.clipped) == clipped_bytes and body.groups == groups_of(roster, earlier_groups, manifest)
    # Free riders are found from the marks in attestations, which only a run with checks has.
    has_unfounded_free_riders = bool(body.idle) and not manifest.ruleset.is_checked
    # A body with an empty record must use the short form, so that it has only one encoding.
    has_right_form = isinstance(body, ExtendedBody) == bool(body.clipped or body.groups)
    if not fits_roster or has_unfounded_free_riders or not has_right_form:
        raise PeerMisbehaved("a body whose merge record does not fit its roster or the manifest", roster.coordinator)


def _follows_from_base(body: Body, manifest: Manifest, layout: ChunkLayout) -> bool:
    """Return whether a body's height, outer step and chain weight follow from the parent that it implies."""
    added_weight = _added_weight(body, manifest, layout)
    parent = parent_of(body, manifest, layout)
    outer_step = outer_step_after(parent.outer_step, body, manifest)
    if (body.height, body.outer_step, body.weight) != (parent.height + 1, outer_step, parent.weight + added_weight):
        return False
    return manifest.round.in_flight == 1 or _descends(parent, body.roster, layout)


def _descends(parent: Head, roster: Roster, layout: ChunkLayout) -> bool:
    """Return whether ``parent`` can follow from the roster's base through the commits of earlier slots."""
    base = roster.base
    steps = slot_of(roster, layout) - base.outer_step
    if parent.outer_step != base.outer_step + steps:
        return False
    if parent.height == base.height:
        return parent == base
    # Each slot in between takes a commit. Those that only grant leases add height, but no outer step.
    lowest_height = base.height + max(steps, 1)
    return parent.height >= lowest_height and parent.weight >= base.weight and parent.id != base.id


def parent_of(body: Body, manifest: Manifest, layout: ChunkLayout) -> Head:
    """Return the head that a commit body builds on.

    With one round in flight at a time, this is the roster's base. Otherwise it is derived from the body.

    Raises:
        PeerMisbehaved: No valid head could be the parent.
    """
    if manifest.round.in_flight == 1:
        return body.roster.base
    weight = body.weight - _added_weight(body, manifest, layout)
    height = body.height - 1
    outer_step = body.outer_step - 1 if body.chunks else body.outer_step
    if min(height, weight, outer_step) < 0:
        raise PeerMisbehaved(
            "a body whose height, outer step or weight does not follow from its base", body.roster.coordinator
        )
    # Use the height as the round number, because round numbers need not increase along the chain in this mode.
    return Head(body.parent, height, weight, height, outer_step)


def check_child(body: Body, parent: Position, manifest: Manifest, layout: ChunkLayout) -> None:
    """Raise :class:`PeerMisbehaved` if the body does not follow from ``parent``. The state digest is not checked."""
    if parent_of(body, manifest, layout) != parent.head:
        raise PeerMisbehaved("a body whose base is not the parent", body.roster.coordinator)
    # An estimate needs the state, so the bodies show only that the rank is unchanged in between.
    is_rank_kept = not manifest.estimates(parent.head.outer_step)
    if is_rank_kept and parent.rank and body.roster.rank != parent.rank:
        raise PeerMisbehaved(
            f"rank {body.roster.rank} after {parent.rank}, and no estimate between", body.roster.coordinator
        )
    if groups_before(body) != parent.groups:
        raise PeerMisbehaved("a body that lists other recent groups than its parent", body.roster.coordinator)
    leases, cursor = _leases_after(body, parent, manifest)
    tokens = parent.tokens + sum(credited(body, manifest))
    if (body.leases, body.cursor, body.tokens) != (leases, cursor, tokens):
        raise PeerMisbehaved(
            "a body whose leases, cursor or tokens do not follow from its parent", body.roster.coordinator
        )


def check_vote(body: Body, commit_id: bytes, member: int, signature: bytes, signer: Signer) -> bool:
    """Return whether ``signature`` is that roster member's vote for the commit."""
    members = body.roster.members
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
    if len(members) < len(votes) or any(member >= len(body.roster.members) for member in members):
        raise PeerMisbehaved(
            f"{len(votes)} votes that are not from distinct members of a roster of {len(body.roster.members)}"
        )
    signatures = {}
    for vote in votes:
        if vote.member not in known:
            if not check_vote(body, commit_id, vote.member, vote.signature, signer):
                raise PeerMisbehaved(f"a vote of member {vote.member} that does not verify")
            signatures[vote.member] = vote.signature
    return signatures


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
    if len(voters) != len(commit.votes) or len(voters) < majority(len(body.roster.members)):
        raise PeerMisbehaved(f"{len(voters)} distinct votes of {len(body.roster.members)} members are no majority")
    if len(voters) < votes_needed(body.roster, manifest):
        raise PeerMisbehaved(f"{len(voters)} votes, the manifest's quorum is {manifest.round.quorum}")
    for vote in commit.votes:
        if not check_vote(body, commit_id, vote.member, vote.signature, signer):
            raise PeerMisbehaved(f"vote of member {vote.member} does not verify")
    return commit_id
