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
from atoll.protocol.rules.deadline import deadline_seconds
from atoll.protocol.rules.load_balancing import split_parts
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.pace import Link, Load, Slack, choose_pace
from atoll.protocol.wire.control_messages import Ballot, Enter
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Head, Limit, Member, Pace, Part, Portion, Seal, Vote, hash_of
from atoll.protocol.wire.transport import PeerId

NOISE = 0.25
"""Measured rates within this share of the median count as equal, so that noise does not unbalance the partitions."""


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
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    fragment: int | None = None
    """The fragment to average. None means the one that is due at the base."""
    seen: Shown = field(kw_only=True)
    """The ballots shown by the peers that joined."""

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
) -> Seal:  # fmt: skip
    """Build the roster from the coordinator's entry ``own`` and the peers that joined.

    If too many joined, those with the most uncommitted tokens are kept. Members in ``unfit`` have failed as reducers
    and get no partition. ``rank`` is the rank of the low-rank factors, in runs that re-estimate it. If nobody is
    reachable but ``is_relayed`` holds for every member, they can all connect to each other and share the partitions.
    ``slack`` says how long the round may wait for slow members.
    """
    fragment = layout.due(calling.base.outer_step) if calling.fragment is None else calling.fragment
    wire = layout.wire(fragment, rank)
    members = calling.members(own, manifest, leases=leases)
    weighed = any(member.weight for member in members)
    fit = [(m.reachable and m.peer not in unfit, m.upload, m.download) for m in members]
    if not any(m.reachable for m in members) and all(is_relayed(PeerId(m.peer)) for m in members):
        fit = [(m.peer not in unfit, m.upload, m.download) for m in members]
    if not any(reachable for reachable, _, _ in fit):
        fit = [(m.peer == coordinator, m.upload, m.download) for m in members]
    rules = manifest.round
    deadline = deadline_seconds(members, wire, manifest.codec.format, rules.silence, rules.in_flight)
    parts = split_parts(fit, wire.count) if weighed else []
    limit: float | Limit = Limit(deadline, rank) if rank else deadline
    if weighed and rules.pace == "majority":
        reducers = _reducers(members, unfit, is_relayed)
        links = [Link(member.upload, member.download) for member in members]
        if reducers(range(len(members))):
            load = Load.of(wire, manifest.codec.format, members)
            pacing = choose_pace(
                links,
                load,
                slack or Slack(),
                rules.silence,
                reducers,
                calling.base.outer_step // layout.fragments,
                contributors=rules.contributors,
                idle=[number for number, member in enumerate(members) if not member.weight and rules.contributors > 1],
            )
            fast = [number for number in range(len(members)) if number not in pacing.slow]
            parts = _parts(links, fast, reducers(fast), wire.count)
            if pacing.slow:
                spare = min(pacing.spare, deadline)
                paced = deadline_seconds(
                    members, wire, manifest.codec.format, rules.silence, rules.in_flight, pacing.slow
                )
                limit = Limit(Pace(paced + spare, spare, [Portion(*item) for item in pacing.slow.items()]), rank)
    return Seal(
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


def _reducers(
    members: Sequence[Member], unfit: Collection[PeerId], is_relayed: Callable[[PeerId], bool]
) -> Callable[[Sequence[int]], list[int]]:
    """Return a function that selects the reducers among some members of a roster that follows its faster majority."""
    has_relay = all(member.reachable or is_relayed(PeerId(member.peer)) for member in members)

    def reducers(among: Sequence[int]) -> list[int]:
        is_direct = any(members[number].reachable for number in among) or not has_relay
        able = [n for n in among if members[n].peer not in unfit and (members[n].reachable or not is_direct)]
        # A newcomer's link may be slow, and its first round measures it.
        measured = [number for number in able if members[number].upload]
        return measured if 2 * len(measured) > len(able) else able

    return reducers


def _parts(links: Sequence[Link], awaited: Sequence[int], reducers: Collection[int], chunks: int) -> list[Part]:
    """Divide the chunks among the reducers as if the roster had only the members ``awaited``."""
    rates = {number: min(links[number].upload, links[number].download or math.inf) for number in awaited}
    usual = statistics.median_high(rates[number] for number in reducers)
    rates |= {number: usual for number, rate in rates.items() if math.isclose(rate, usual, rel_tol=NOISE)}
    fit = [(number in reducers, rate, rate) for number, rate in rates.items()]
    return [Part(awaited[part.reducer], part.first, part.count) for part in split_parts(fit, chunks)]
