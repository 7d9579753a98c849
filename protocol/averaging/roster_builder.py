"""The state of a coordinator's matchmaking, and the roster that results (docs/spec/protocol.md, Call and seal)."""

from __future__ import annotations

import asyncio
import math
import statistics
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.commits import check_body, new_votes, within_allowances
from atoll.protocol.rules.cost import Link, Load, Relay, Routes, cut, divide
from atoll.protocol.rules.deadline import deadline_seconds
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.pace import Slack, choose_pace
from atoll.protocol.rules.versions import MERGING_PROTOCOL
from atoll.protocol.wire.control_messages import Ballot, Enter
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import (
    Head,
    Helper,
    Limit,
    Member,
    Pace,
    Part,
    Portion,
    Seal,
    Vote,
    hash_of,
    helped,
    size_of,
)
from atoll.protocol.wire.transport import PeerId

NOISE = 0.25
"""Measured rates within this share of the median count as equal, so that noise does not unbalance the partitions."""
SEAL_BYTES = 300
"""About what a signed seal has besides its members."""


@dataclass
class Shown:
    """Collects the ballots of in-doubt rounds that joining members show to the coordinator.

    Votes for the same body are combined, because each member may know different ones. Every ballot is validated on
    arrival, so a bad one cannot displace a good one.
    """

    manifest: Manifest
    layout: ChunkLayout
    signer: Signer
    _known: dict[bytes, tuple[Ballot, dict[int, bytes]]] = field(default_factory=dict)

    def add(self, ballots: Iterable[Ballot]) -> None:
        """Validate and add ballots. Raises :class:`PeerMisbehaved` at the first invalid body or vote."""
        for ballot in ballots:
            commit_id = hash_of(ballot.body)
            if commit_id not in self._known:
                check_body(ballot.body, self.manifest, self.layout)
                if hash_of(ballot.body.seal) != ballot.roster:
                    raise PeerMisbehaved("a ballot with another roster's body")
                self._known[commit_id] = ballot, {}
            votes = self._known[commit_id][1]
            votes |= new_votes(ballot.body, commit_id, ballot.votes, votes, self.signer)

    def ballots(self) -> list[Ballot]:
        """Return one ballot per body, with all votes collected for it."""
        return [
            Ballot(ballot.roster, ballot.body, [Vote(member, votes[member]) for member in sorted(votes)])
            for ballot, votes in self._known.values()
        ]


@dataclass
class Calling:
    """One matchmaking in progress. ``expected`` holds the recently heard peers whose answers the coordinator awaits."""

    nonce: bytes
    round: int
    base: Head
    expected: set[PeerId]
    leases: bool = False
    """Whether the round only grants leases, in which case every member has weight 0."""
    entered: dict[PeerId, Member] = field(default_factory=dict)
    answered: set[PeerId] = field(default_factory=set)
    """The peers that joined or refused. Busy peers are not included, because they are invited again."""
    busy: dict[PeerId, PeerId] = field(default_factory=dict)
    """Maps each peer that joined another coordinator's round to that coordinator."""
    refused: set[PeerId] = field(default_factory=set, kw_only=True)
    """The expected peers that have refused although they are at the base."""
    unanswered: set[PeerId] = field(default_factory=set, kw_only=True)
    """The expected peers that were heard during the matchmaking, and have not answered."""
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    fragment: int | None = None
    """The fragment to average. None means the one that is due at the base."""
    seen: Shown = field(kw_only=True)
    """The ballots shown by the peers that joined."""
    helpers: dict[PeerId, float | None] = field(default_factory=dict, kw_only=True)
    """The rate that each invited helper has offered, or None until it answers."""

    def enter(self, peer: PeerId, message: Enter) -> None:
        """Add a peer that joins. A repeated message, or one that describes a different peer, adds nobody.

        Raises:
            PeerMisbehaved: The peer showed an invalid ballot. It counts as having answered, but has not joined.
        """
        self.busy.pop(peer, None)
        self.answer(peer)
        if message.member.peer == peer and peer not in self.entered:
            self.seen.add(message.seen)
            self.entered[peer] = message.member

    def answer(self, peer: PeerId) -> None:
        self.answered.add(peer)
        self.changed.set()

    def members(self, own: Member, manifest: Manifest, *, leases: bool = False) -> list[Member]:
        """Return the roster's members in order: the coordinator's entry ``own``, and the heaviest others that fit."""
        cap = 0 if leases else manifest.round.weight_cap
        able = [m for m in self.entered.values() if m.weight <= cap and manifest.admits_member(m)]
        able.sort(key=lambda member: (-member.weight, member.peer))
        members = within_allowances([own, *able], manifest)[: manifest.round.max_group]
        return sorted(members, key=lambda member: member.peer)

    def complete(self) -> bool:
        """Return whether every expected peer has answered."""
        return self.expected <= self.answered


def make_seal(
    calling: Calling, own: Member, *, coordinator: PeerId, manifest: Manifest, layout: ChunkLayout,
    unfit: Collection[PeerId] = (), leases: bool = False, rank: int = 0,
    is_relayed: Callable[[PeerId], bool] = lambda peer: False, slack: Slack | None = None,
    relay: Relay | None = None, helpers: Sequence[Helper] = (),
) -> Seal:  # fmt: skip
    """Build the roster from the coordinator's entry ``own`` and the peers that joined.

    If too many joined, those with the most uncommitted tokens are kept. The cost model chooses the partitions.

    Args:
        calling: The finished matchmaking.
        own: The coordinator's entry.
        coordinator: Its peer id.
        manifest: The run's manifest.
        layout: The model's chunks.
        unfit: The peers that have failed as reducers, and get no partition.
        leases: Whether the round only grants leases.
        rank: The rank of the low-rank factors, in runs that re-estimate it.
        is_relayed: Returns whether a member behind NAT can be called through a relay.
        slack: How long the round may wait for slow members.
        relay: That relay.
        helpers: The helpers that may get a partition.
    """
    fragment = layout.due(calling.base.outer_step) if calling.fragment is None else calling.fragment
    wire, rules, codec = layout.wire(fragment, rank), manifest.round, manifest.codec.format
    members = calling.members(own, manifest, leases=leases)
    deadline = deadline_seconds(members, wire, codec, rules.silence, rules.in_flight)
    limit: float | Limit = Limit(deadline, rank) if rank else deadline
    parts, taken = list[Part](), {member.peer for member in members}.union(unfit)
    # Between two members, every byte crosses each link once, whoever reduces.
    helpers = [helper for helper in helpers if helper.peer not in taken and len(members) > 2]
    if any(member.weight for member in members):
        routes = Routes.of(members, relay or Relay(), helpers)
        reducers, awaited = _reducers(members, manifest, unfit, is_relayed), list(range(len(members)))
        if rules.pace == "majority" and (reducers(awaited) or helpers):
            pacing = choose_pace(
                _links(members),
                Load.of(wire, codec, members),
                slack or Slack(),
                rules.silence,
                reducers,
                calling.base.outer_step // layout.fragments,
                contributors=rules.contributors,
                idle=[number for number, member in enumerate(members) if not member.weight and rules.contributors > 1],
                routes=routes,
                roster=size_of(members) + SEAL_BYTES,
            )
            awaited = [number for number in awaited if number not in pacing.slow]
            if pacing.slow:
                spare = min(pacing.spare, deadline)
                paced = deadline_seconds(members, wire, codec, rules.silence, rules.in_flight, pacing.slow)
                limit = Limit(Pace(paced + spare, spare, [Portion(*item) for item in pacing.slow.items()]), rank)
        # If nobody can be called, the others use the connections that they have with the coordinator.
        able = reducers(awaited) or ([] if helpers else [members.index(own)])
        parts = cut(divide(rates_of(members, able, manifest), awaited, routes), 0, wire.count)
    used = [part.reducer for part in parts if part.reducer >= len(members)]
    numbers = {before: number for number, before in enumerate(used, len(members))}
    seal = Seal(
        run=manifest.run_id,
        round=calling.round,
        fragment=fragment,
        base=calling.base,
        coordinator=coordinator,
        nonce=calling.nonce,
        members=members,
        parts=[Part(numbers.get(part.reducer, part.reducer), part.first, part.count) for part in parts],
        leases=leases,
        limit=limit,
    )
    return helped(seal, tuple(helpers[number - len(members)] for number in used))


def _links(members: Sequence[Member]) -> list[Link]:
    """Return the stated links, without the downloads that show only how long a round has waited for a slow uplink."""

    def download(member: Member) -> float:
        slower = (other.upload for other in members if 0 < other.upload < (member.upload or math.inf))
        is_paced = any(math.isclose(member.download, upload, rel_tol=NOISE) for upload in slower)
        return 0.0 if is_paced else member.download

    return [Link(member.upload, download(member)) for member in members]


def _reducers(
    members: Sequence[Member], manifest: Manifest, unfit: Collection[PeerId], is_relayed: Callable[[PeerId], bool]
) -> Callable[[Sequence[int]], list[int]]:
    """Return a function that selects those among some members of a roster that can reduce."""
    can_be_called = [member.reachable or is_relayed(PeerId(member.peer)) for member in members]
    if manifest.protocol < MERGING_PROTOCOL and not all(can_be_called):  # The first release cannot use a relay.
        can_be_called = [member.reachable for member in members]

    def reducers(among: Sequence[int]) -> list[int]:
        able = [number for number in among if can_be_called[number] and members[number].peer not in unfit]
        # A newcomer's link may be slow, and its first round measures it.
        measured = [number for number in able if members[number].upload]
        return measured if manifest.round.pace == "majority" and 2 * len(measured) > len(able) else able

    return reducers


def rates_of(members: Sequence[Member], reducers: Sequence[int], manifest: Manifest) -> dict[int, float]:
    """Return the stated rates by which partitions are sized. A reducer sends as much as it receives."""
    if manifest.round.pace != "majority" or not reducers:
        return {number: min(members[number].upload, members[number].download) for number in reducers}
    rates = {number: min(members[number].upload, members[number].download or math.inf) for number in reducers}
    usual = statistics.median_high(rates.values())
    return {number: usual if math.isclose(rate, usual, rel_tol=NOISE) else rate for number, rate in rates.items()}
