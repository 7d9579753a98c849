"""A coordinator's call: who answers, who enters, and the roster that follows (design: "One round", 2)."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.rules.commits import check_body, new_votes
from atoll.protocol.rules.deadline import deadline_seconds
from atoll.protocol.rules.load_balancing import split_parts
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.control_messages import Ballot, Enter
from atoll.protocol.wire.identity import Signer
from atoll.protocol.wire.messages import Head, Limit, Member, Seal, Vote, hash_of
from atoll.protocol.wire.transport import PeerId


@dataclass
class Shown:
    """Bodies that void rosters of this base have signed, with the votes that were shown for each: two members may know
    two votes each. All are checked as they come, so none can stand in another's way."""

    manifest: Manifest
    layout: ChunkLayout
    signer: Signer
    _known: dict[bytes, tuple[Ballot, dict[int, bytes]]] = field(default_factory=dict)

    def add(self, ballots: Iterable[Ballot]) -> None:
        """Raises :class:`PeerMisbehaved` at the first body that is not sound, or vote that does not verify."""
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
        """One for each body."""
        return [
            Ballot(ballot.roster, ballot.body, [Vote(member, votes[member]) for member in sorted(votes)])
            for ballot, votes in self._known.values()
        ]


@dataclass
class Calling:
    """One call in progress. ``expected``: those whose answer is waited for, as they were heard a moment ago."""

    nonce: bytes
    round: int
    base: Head
    expected: set[PeerId]
    leases: bool = False
    """For leases alone: nobody brings a weight."""
    entered: dict[PeerId, Member] = field(default_factory=dict)
    answered: set[PeerId] = field(default_factory=set)
    """Who entered or refused; the busy are asked again."""
    busy: dict[PeerId, PeerId] = field(default_factory=dict)
    """Who has entered another's call, and whose."""
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    fragment: int | None = None
    """What the round is of; None: whose turn it is at the base."""
    seen: Shown = field(kw_only=True)
    """By those who have entered."""

    def enter(self, peer: PeerId, message: Enter) -> None:
        """A peer enters, once; what it says of another than itself is ignored.

        Raises :class:`PeerMisbehaved` when what it has seen is not valid; then it has answered, and is not in."""
        self.busy.pop(peer, None)
        self.answer(peer)
        if message.member.peer == peer and peer not in self.entered:
            self.seen.add(message.seen)
            self.entered[peer] = message.member

    def answer(self, peer: PeerId) -> None:
        self.answered.add(peer)
        self.changed.set()

    def complete(self) -> bool:
        """Whether everyone who is waited for has answered."""
        return self.expected <= self.answered


def make_seal(
    calling: Calling, own: Member, *, coordinator: PeerId, manifest: Manifest, layout: ChunkLayout,
    unfit: Collection[PeerId] = (), leases: bool = False, rank: int = 0,
) -> Seal:  # fmt: skip
    """The roster of those who entered, the own included, for the fragment called for: most uncommitted tokens first
    when there are too many.

    unfit: members that get no part to reduce, since they failed at one on this base. rank: of the factors, where the
    manifest's is estimated anew.
    """
    cap = 0 if leases else manifest.round.weight_cap
    fragment = layout.due(calling.base.outer_step) if calling.fragment is None else calling.fragment
    wire = layout.wire(fragment, rank)
    able = [m for m in calling.entered.values() if m.weight <= cap and manifest.admits(m.peer)]
    able.sort(key=lambda member: (-member.weight, member.peer))
    members = sorted([own, *able[: manifest.round.max_group - 1]], key=lambda member: member.peer)
    weighed = any(member.weight for member in members)
    fit = [(m.reachable and m.peer not in unfit, m.upload, m.download) for m in members]
    if not any(reachable for reachable, _, _ in fit):
        fit = [(m.peer == coordinator, m.upload, m.download) for m in members]
    rules = manifest.round
    deadline = deadline_seconds(members, wire, manifest.codec.name, rules.silence, rules.in_flight)
    return Seal(
        run=manifest.run_id,
        round=calling.round,
        fragment=fragment,
        base=calling.base,
        coordinator=coordinator,
        nonce=calling.nonce,
        members=members,
        parts=split_parts(fit, wire.count) if weighed else [],
        leases=leases,
        limit=Limit(deadline, rank) if rank else deadline,
    )
