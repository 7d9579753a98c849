"""The state of a coordinator's matchmaking, and the roster that results (docs/spec/protocol.md, Matchmaking)."""

import asyncio
import math
import statistics
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.commits import check_body, has_valid_scales, new_votes, within_allowances
from atoll.protocol.rules.cost import Link, Load, Relay, Routes, cut, divide
from atoll.protocol.rules.deadline import ASSUMED, deadline_seconds
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.pace import Pacing, Slack, choose_pace, most_slow
from atoll.protocol.rules.statements import has_valid_statement
from atoll.protocol.wire.control_messages import Ballot, Join
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import (
    Head,
    Helper,
    Limit,
    Member,
    Pace,
    Partition,
    Portion,
    Roster,
    Vote,
    hash_of,
    helped,
    size_of,
)
from atoll.protocol.wire.transport import PeerId

RATE_TOLERANCE = 0.25
"""Measured rates within this share of the median count as equal, so that noise does not unbalance the partitions."""
ROSTER_BYTES = 300
"""The approximate size in bytes of a signed roster without its members."""

_SelectReducers = Callable[[Sequence[int]], list[int]]
"""Takes the roster indices of some members, and returns those that can reduce."""


@dataclass
class JoinBallots:
    """Collects the ballots of in-doubt rounds that joining members show to the coordinator.

    Votes for the same body are combined, because each member may know different ones. Every ballot is validated on
    arrival, so a bad one cannot displace a good one.
    """

    manifest: Manifest
    layout: ChunkLayout
    signer: Signer
    _known: dict[bytes, tuple[Ballot, dict[int, bytes]]] = field(default_factory=dict)
    """Per commit id, the first ballot with that body, and the signature of each member that has voted for it."""

    def add(self, ballots: Iterable[Ballot]) -> None:
        """Validate and add ballots. Raises :class:`PeerMisbehaved` at the first invalid body or vote."""
        for ballot in ballots:
            commit_id = hash_of(ballot.body)
            if commit_id not in self._known:
                check_body(ballot.body, self.manifest, self.layout)
                if hash_of(ballot.body.roster) != ballot.roster:
                    raise PeerMisbehaved("a ballot with another roster's body")
                self._known[commit_id] = ballot, {}
            _, votes = self._known[commit_id]
            votes |= new_votes(ballot.body, commit_id, ballot.votes, votes, self.signer)

    def ballots(self) -> list[Ballot]:
        """Return one ballot per body, with all votes collected for it."""
        return [
            Ballot(ballot.roster, ballot.body, [Vote(member, votes[member]) for member in sorted(votes)])
            for ballot, votes in self._known.values()
        ]


@dataclass
class Calling:
    """One matchmaking in progress. ``expected`` holds the invited peers at our head, whose answers are awaited."""

    nonce: bytes
    round: int
    base: Head
    expected: set[PeerId]
    leases: bool = False
    """Whether the round only grants leases, in which case every member has weight 0."""
    entered: dict[PeerId, Member] = field(default_factory=dict)
    answered: set[PeerId] = field(default_factory=set)
    """The peers that are no longer awaited: they joined, refused or were given up. Busy peers are invited again."""
    busy: dict[PeerId, PeerId] = field(default_factory=dict)
    """Maps each peer that joined another coordinator's round to that coordinator."""
    invited: list[PeerId] = field(default_factory=list, kw_only=True)
    """The peers that were invited to be members, including those that seem to be at another head."""
    refused: set[PeerId] = field(default_factory=set, kw_only=True)
    """The invited peers that have refused although they are at the base."""
    unanswered: set[PeerId] = field(default_factory=set, kw_only=True)
    """The expected peers that were heard during the matchmaking, and have not answered."""
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    fragment: int | None = None
    """The fragment to average. None means the one that is due at the base."""
    seen: JoinBallots = field(kw_only=True)
    """The ballots shown by the peers that joined."""
    helpers: dict[PeerId, float | None] = field(default_factory=dict, kw_only=True)
    """The rate that each invited helper has offered, or None until it answers."""

    def enter(self, peer: PeerId, message: Join) -> None:
        """Add a peer that joins. A repeated message, or one that describes a different peer, adds nobody.

        Raises:
            PeerMisbehaved: The peer showed an invalid ballot. It counts as having answered, but has not joined.
        """
        self.busy.pop(peer, None)
        self.refused.discard(peer)
        self.answer(peer)
        if message.member.peer == peer and peer not in self.entered:
            self.seen.add(message.seen)
            self.entered[peer] = message.member

    def answer(self, peer: PeerId) -> None:
        self.answered.add(peer)
        self.changed.set()

    def members(self, own: Member, manifest: Manifest, *, leases: bool = False) -> list[Member]:
        """Return the members sorted by id: the coordinator's entry ``own``, and those with the most tokens that fit."""
        weight_cap = 0 if leases else manifest.round.weight_cap
        # Leave out the entries that would make the roster invalid.
        others = [
            member
            for member in self.entered.values()
            if member.weight <= weight_cap
            and manifest.admits_member(member)
            and has_valid_scales(member, manifest)
            and has_valid_statement(member, manifest)
        ]
        others.sort(key=lambda member: (-member.weight, member.peer))
        allowed = within_allowances([own, *others], manifest)
        chosen = allowed[: manifest.round.max_group]
        return sorted(chosen, key=lambda member: member.peer)

    def complete(self) -> bool:
        """Return whether every expected peer has answered."""
        return self.expected <= self.answered


def make_roster(
    calling: Calling,
    own: Member,
    *,
    coordinator: PeerId,
    manifest: Manifest,
    layout: ChunkLayout,
    unfit: Collection[PeerId] = (),
    leases: bool = False,
    rank: int = 0,
    is_relayed: Callable[[PeerId], bool] = lambda peer: False,
    slack: Slack | None = None,
    relay: Relay | None = None,
    helpers: Sequence[Helper] = (),
    swarm_size: int = 0,
) -> Roster:
    """Build the roster from the coordinator's entry ``own`` and the peers that joined.

    The cost model chooses the partitions. Should more peers join than were invited, those with the most tokens stay.

    Args:
        calling: The finished matchmaking.
        own: The coordinator's entry.
        coordinator: Its peer id.
        manifest: The run's manifest.
        layout: The model's chunks.
        unfit: The peers that have failed as reducers, and get no partition.
        leases: Whether the round only grants leases.
        rank: The rank of the low-rank factors, in runs that re-estimate it.
        is_relayed: Returns whether a member behind NAT accepts connections through a relay.
        slack: How long the round may wait for slow members.
        relay: The relay that the members behind NAT use.
        helpers: The helpers that may get a partition.
        swarm_size: The number of known peers that could be members.
    """
    fragment = layout.due(calling.base.outer_step) if calling.fragment is None else calling.fragment
    wire = layout.wire(fragment, rank)
    rules = manifest.round
    members = calling.members(own, manifest, leases=leases)
    helpers = _usable_helpers(helpers, members, unfit)

    deadline = deadline_seconds(members, wire, manifest.codec.format, rules.silence, rules.in_flight)
    limit: float | Limit = Limit(deadline, rank) if rank else deadline
    parts: list[Partition] = []
    if any(member.weight for member in members):  # Otherwise there is nothing to average.
        routes = Routes.of(members, relay or Relay(), helpers)
        select_reducers = _reducer_selector(members, manifest, unfit, is_relayed)

        # The round waits for all members but the slow ones.
        awaited = list(range(len(members)))
        if rules.pace == "majority" and (select_reducers(awaited) or helpers):
            turn = calling.base.outer_step // layout.fragments
            pacing = _find_slow_members(
                members, manifest, wire, slack or Slack(), select_reducers, routes, turn, swarm_size
            )
            awaited = [number for number in awaited if number not in pacing.slow]
            if pacing.slow:
                limit = Limit(_make_pace(pacing, members, manifest, wire, deadline), rank)

        reducers = select_reducers(awaited)
        if not reducers and not helpers:
            # No member is eligible, so the coordinator reduces everything. The others are already connected to it.
            reducers = [members.index(own)]
        shares = divide(rates_of(members, reducers, manifest), awaited, routes)
        parts = cut(shares, 0, wire.count)

    parts, used_helpers = _drop_unused_helpers(parts, helpers, len(members))
    roster = Roster(
        run=manifest.run_id,
        round=calling.round,
        fragment=fragment,
        base=calling.base,
        coordinator=coordinator,
        nonce=calling.nonce,
        members=members,
        parts=parts,
        leases=leases,
        limit=limit,
    )
    return helped(roster, used_helpers)


# --- reducers


def _reducer_selector(
    members: Sequence[Member], manifest: Manifest, unfit: Collection[PeerId], is_relayed: Callable[[PeerId], bool]
) -> _SelectReducers:
    """Return a function that selects those among some members of a roster that can reduce."""
    # Every member opens a stream to each reducer, so a reducer must accept connections.
    can_be_called = [member.reachable or is_relayed(PeerId(member.peer)) for member in members]

    def select_reducers(among: Sequence[int]) -> list[int]:
        candidates = [number for number in among if can_be_called[number] and members[number].peer not in unfit]
        if manifest.round.pace != "majority":
            return candidates
        # A newcomer's link may be slow, and only its first round measures it. Only the measured candidates reduce if
        # they are the majority, or half of the candidates and at least as fast as an unknown link is assumed to be.
        measured = [number for number in candidates if members[number].upload]
        fast = [number for number in measured if members[number].upload >= ASSUMED]
        if 2 * len(measured) > len(candidates) or 2 * len(fast) == len(candidates):
            return measured
        # Otherwise leave out the unmeasured members without tokens, if at least half of the candidates remain. They
        # contribute nothing, so their uplinks are never measured, and a slow one would delay every round as a reducer.
        measurable = [number for number in candidates if members[number].upload or members[number].weight]
        return measurable if 2 * len(measurable) >= len(candidates) else candidates

    return select_reducers


def rates_of(members: Sequence[Member], reducers: Sequence[int], manifest: Manifest) -> dict[int, float]:
    """Return the bytes per second by which each reducer's partition is sized, or 0 where that is unknown.

    A reducer sends as much as it receives, so its slower direction counts.
    """
    if manifest.round.pace != "majority" or not reducers:
        return {number: min(members[number].upload, members[number].download) for number in reducers}
    rates = {number: min(members[number].upload, members[number].download or math.inf) for number in reducers}
    # For example, 9, 10, 11 and 20 MB/s count as 11, 11, 11 and 20.
    median = statistics.median_high(rates.values())
    for number in reducers:
        if math.isclose(rates[number], median, rel_tol=RATE_TOLERANCE):
            rates[number] = median
    return rates


# --- helpers


def _usable_helpers(helpers: Sequence[Helper], members: Sequence[Member], unfit: Collection[PeerId]) -> list[Helper]:
    """Return the helpers that may get a partition: those that are no members, and have not failed as reducers."""
    if len(members) <= 2:
        return []  # Between two members, every byte crosses each link once, whoever reduces.
    excluded = {member.peer for member in members}.union(unfit)
    return [helper for helper in helpers if helper.peer not in excluded]


def _drop_unused_helpers(
    parts: Sequence[Partition], helpers: Sequence[Helper], member_count: int
) -> tuple[list[Partition], tuple[Helper, ...]]:
    """Return the renumbered partitions and the helpers that have one, because a valid roster lists no others.

    The helpers' indices follow those of the members. If a roster of three uses only its second helper, that helper's
    index changes from 4 to 3.
    """
    used: list[Helper] = []
    renumbered: list[Partition] = []
    for partition in parts:
        reducer = partition.reducer
        if partition.reducer >= member_count:
            reducer = member_count + len(used)
            used.append(helpers[partition.reducer - member_count])
        renumbered.append(Partition(reducer, partition.first, partition.count))
    return renumbered, tuple(used)


# --- slow members (docs/spec/protocol.md, Slow members)


def _find_slow_members(
    members: Sequence[Member],
    manifest: Manifest,
    wire: ChunkLayout,
    slack: Slack,
    select_reducers: _SelectReducers,
    routes: Routes,
    turn: int,
    swarm_size: int,
) -> Pacing:
    """Return the slow members and their portions. ``turn`` counts the fragment's earlier outer steps."""
    rules = manifest.round
    # Two peers on their own wait for each other, so that all of their work counts. What a fault has left of a larger
    # swarm keeps its rounds short, because the others miss a long round when they return, or overtake it.
    is_remnant = len(members) == 2 < swarm_size and most_slow(2, manifest) > 0
    without_work: list[int] = []
    if rules.contributors > 1 or is_remnant:
        # The round needs a quorum of whole contributions, so tell `choose_pace` which members have none to send.
        without_work = [number for number, member in enumerate(members) if not member.weight]
    return choose_pace(
        [Link(member.upload, _credible_download(member, members)) for member in members],
        Load.of(wire, manifest.codec.format, members),
        slack,
        rules.silence,
        select_reducers,
        turn,
        contributors=rules.contributors,
        idle=without_work,
        routes=routes,
        roster=size_of(members) + ROSTER_BYTES,
        is_remnant=is_remnant,
    )


def _credible_download(member: Member, members: Sequence[Member]) -> float:
    """Return a member's stated download rate, or 0 (unknown) if it may only reflect another member's slow uplink.

    Averages arrive no faster than the slowest member sends. If A states 10 MB/s up and 1 MB/s down, and B states 1 MB/s
    up, A's download rate may only measure how long it waited for B.
    """
    own_upload = member.upload or math.inf
    for other in members:
        is_slower = 0 < other.upload < own_upload
        if is_slower and math.isclose(member.download, other.upload, rel_tol=RATE_TOLERANCE):
            return 0.0
    return member.download


def _make_pace(
    pacing: Pacing, members: Sequence[Member], manifest: Manifest, wire: ChunkLayout, full_deadline: float
) -> Pace:
    """Return the roster's record of the slow members. ``full_deadline`` is that of a round that waits for them."""
    rules = manifest.round
    spare = min(pacing.spare, full_deadline)  # Members refuse a roster with more spare time.
    deadline = deadline_seconds(members, wire, manifest.codec.format, rules.silence, rules.in_flight, pacing.slow)
    portions = [Portion(member, chunks) for member, chunks in pacing.slow.items()]
    return Pace(deadline + spare, spare, portions)
