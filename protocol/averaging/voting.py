"""Voting: the members propose, check and sign a commit body until a majority has signed the same one."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.errors import PeerMisbehaved, RoundVoid, TransportError
from atoll.protocol.rules.averaged_chunk import check_all, unpack
from atoll.protocol.rules.commits import check_body, check_child, majority, make_body, new_votes
from atoll.protocol.wire.control_messages import Ballot, Committed
from atoll.protocol.wire.messages import Body, ChunkEntry, Commit, Seal, Vote, hash_of, vote_bytes
from atoll.protocol.wire.transport import PeerId

from .device_encoder import Encoded
from .round_state import CHUNK_RETRY, RoundState, Surroundings

MAX_PROPOSALS = 2
"""Bodies looked at for one roster from one member: each may lead, and once more after reducers were replaced."""
HERALDS = 3
"""Members that send the commit to everyone: those who lead first."""


@dataclass
class Proposal:
    """A body for this roster, with the votes seen for it."""

    body: Body
    by: PeerId
    """Who sent it first."""
    refused: bool = False
    """Whether this peer does not sign it, as things stand."""
    votes: dict[int, bytes] = field(default_factory=dict)


class Voting(RoundState):
    """The part of :class:`.round.Round` that turns the averaged chunks into a commit."""

    def __init__(
        self, around: Surroundings, seal: Seal, signature: bytes, roster_id: bytes,
        theta: NDArray[np.float32] | Encoded | None,
    ) -> None:  # fmt: skip
        super().__init__(around, seal, signature, roster_id, theta)
        self._single = around.manifest.round.in_flight == 1
        self.proposals: dict[bytes, Proposal] = {}
        self.signed: bytes | None = None
        self._signed_at = float("inf")
        self._led = self._unled = False
        """Whether the coordinator has proposed or voted, and whether that was waited for in vain."""
        self._turn_at: float | None = None
        """Since when the commits before this round's are there."""

    def learn(self, ballot: Ballot, sender: PeerId | None = None) -> None:
        """A body for this roster, and votes for it. Raises :class:`PeerMisbehaved` when it is unsound, or a vote is."""
        commit_id = hash_of(ballot.body)
        proposal = self.proposals.get(commit_id)
        if proposal is None:
            check_body(ballot.body, self.around.manifest, self.around.layout)
            if hash_of(ballot.body.seal) != self.roster_id:
                raise PeerMisbehaved("a ballot with another roster's body")
            by = sender or self.around.transport.peer_id
            # Where rounds are in flight beside one another the head may change under a proposal.
            most = MAX_PROPOSALS if self._single else 2 * MAX_PROPOSALS
            if sum(proposal.by == by for proposal in self.proposals.values()) >= most:
                raise PeerMisbehaved(f"more than {most} bodies for one roster from one member", by)
            proposal = self.proposals[commit_id] = Proposal(ballot.body, by)
            if not self._over:
                self._spawn(self._consider(commit_id, proposal))
        proposal.votes |= new_votes(ballot.body, commit_id, ballot.votes, proposal.votes, self.around.signer)
        unheard = self.signed == commit_id and all(vote.member != self.me for vote in ballot.votes)
        if unheard and sender is not None and sender == self.peers[self.leader()]:
            # The own vote has not reached who leads: a stream broke, or a daemon died with it.
            vote = Vote(self.me, proposal.votes[self.me])
            self.around.messenger.post(sender, Ballot(self.roster_id, ballot.body, [vote]))
        self._count(proposal)

    def _count(self, proposal: Proposal) -> None:
        if len(proposal.votes) < majority(len(self.peers)) or self.outcome.done():
            return
        votes = [Vote(member, proposal.votes[member]) for member in sorted(proposal.votes)]
        self.committed(Commit(proposal.body, votes))

    def committed(self, commit: Commit) -> None:
        """A verified commit of this roster: completed here, or sent by a peer. The first members in order tell all."""
        if not self.outcome.done():
            self.outcome.set_result(commit)
            # All members count votes, so three who tell everyone are enough; who misses it asks by its pings.
            if self.me in self._order[:HERALDS]:
                self.around.messenger.post_all(self.around.everyone(), Committed(commit))

    def ballots(self) -> list[Ballot]:
        """What this peer has seen signed for the roster; shown when it enters the next call."""
        return [
            Ballot(self.roster_id, proposal.body, [Vote(m, s) for m, s in sorted(proposal.votes.items())])
            for proposal in self.proposals.values()
            if proposal.votes
        ]

    def averaged(self, commit: Commit) -> list[bytes]:
        """The averaged chunks of a commit of this roster, all of which are held."""
        return [self.held[entry.hash] for entry in commit.body.chunks]

    # --- proposing

    async def _propose(self) -> None:
        """Propose the body: one seen already if there is any, else the one that follows from the chunks held."""
        around = self.around
        position = around.replica.position
        seen = [
            proposal for proposal in self.proposals.values()
            if proposal.votes and not proposal.refused and self._stands(proposal.body)
        ]  # fmt: skip
        if self.signed is not None and self._stands(self.proposals[self.signed].body):
            proposal = self.proposals[self.signed]
        elif seen:
            proposal = max(seen, key=lambda p: (len(p.votes), hash_of(p.body)))
        else:
            entries: list[ChunkEntry] = []
            for digest in self.chunks:
                assert digest is not None
                pieces = self._merging.pieces(len(entries))
                entries.append(ChunkEntry(digest, unpack(self.held[digest], pieces).contributors))
            state = await around.replica.digest(around.transport)
            if around.replica.position != position:
                return  # another commit came first; the next proposal stands on that
            body = make_body(
                self.seal, self.roster_id, position, state, entries, around.manifest, around.layout
            )  # fmt: skip
            self.learn(Ballot(self.roster_id, body, []))
            proposal = self.proposals[hash_of(body)]
        votes = [Vote(member, signature) for member, signature in sorted(proposal.votes.items())]
        around.messenger.post_all(self.peers, Ballot(self.roster_id, proposal.body, votes))

    def _expects_proposal(self) -> bool:
        """Whether this member holds all averages, and nobody has proposed a body yet."""
        return None not in self.chunks and self._in_turn() and all(p.refused for p in self.proposals.values())

    def _patience(self, before: int) -> float:
        """Seconds for which a member expects that of who leads, with so many before it in order: T for each, and twice
        what it has taken to get the averages. Then it proposes, too."""
        return self.silence * before + 2 * (self._whole_since - self.started)

    def _voters(self) -> set[int]:
        return {member for proposal in self.proposals.values() for member in proposal.votes}

    def _idle(self) -> set[int]:
        """Members that have not voted, though this one did so 2T ago, and four times as long as it took to get the
        averages."""
        patience = 2 * self.silence + 4 * (self._whole_since - self.started)
        if self.around.transport.now() - max(self._signed_at, self.around.messenger.epoch) <= patience:
            return set()
        return set(range(len(self.peers))) - self._voters() - {self.me}

    def neglected(self) -> bool:
        """Whether the coordinator of this round, which is over, lived and did nothing for it: neither proposed nor
        voted until others stood in, or their patience was at its end."""
        coordinator = self._order[0]
        if coordinator == self.me or coordinator in self._voters():
            return False
        if self._silent(coordinator) > self.silence or self.around.messenger.epoch > self.started:
            return False  # it is gone, or this peer was held up itself
        if coordinator in self._idle():
            return True
        # A round beside others may have ended without ever having had its turn.
        ended = self.around.transport.now() >= self.ends - self.silence / 5
        had_time = self._turn_at is not None and self.ends - self._turn_at > 2 * self.silence
        return not self._led and (self._unled or (ended and had_time))

    def _give_up_if_hopeless(self) -> None:
        """End early when no body can win any more (silence, split signatures, members that gave up)."""
        if self.outcome.done():
            return
        count, needed = len(self.peers), majority(len(self.peers))
        floor, messenger = self.started, self.around.messenger
        lost = set(self._gone)
        if self.around.transport.now() - floor > 2 * self.silence:
            lost |= {
                member for member in range(count)
                if member != self.me and messenger.silent_for(self.peers[member], floor) > 2 * self.silence
            }  # fmt: skip
        lost |= self._idle()
        voted = self._voters()
        free = count - len(voted | lost)
        best = max((len(proposal.votes) for proposal in self.proposals.values()), default=0)
        if best + free < needed:
            self.outcome.set_exception(
                RoundVoid(f"{len(lost)} of {count} members are gone or do not sign, {needed} are needed")
            )

    # --- signing

    def _in_turn(self) -> bool:
        """Whether the commits before this round's are all there. Signing waits for that, and nothing else does."""
        return self._single or self.around.replica.position.head.outer_step == self.place

    def _stands(self, body: Body) -> bool:
        """Whether a body stands on this peer's head."""
        return self._single or body.parent == self.around.replica.position.head.id

    async def _until_it_stands(self, body: Body) -> bool:
        """Wait until this peer's head is what a body stands on; False when it will not be any more."""
        while not self._stands(body):
            if self.around.replica.position.head.outer_step > self.place or self.outcome.done():
                return False
            await self._changed.wait(self.silence * CHUNK_RETRY)
        return True

    async def _consider(self, commit_id: bytes, proposal: Proposal) -> None:
        """Sign a body once everything that its signature claims is true here."""
        around = self.around
        body = proposal.body
        try:
            if not await self._until_it_stands(body):
                proposal.refused = True
                return
            check_child(body, around.replica.position, around.manifest, around.layout)
            if body.state != await around.replica.digest(around.transport):
                raise PeerMisbehaved("a body that attests another state than this peer's", self.seal.coordinator)
            await self._compare(body, proposal)
            await self._gather(body, proposal)
            await self._compare(body, proposal)
        except PeerMisbehaved as error:
            # Whoever made it, this is who passed it on, or voted for it, without having checked.
            proposal.refused = True
            self._refused(self.peers.index(proposal.by), str(error))
            return
        late = around.transport.now() >= self.ends
        if self.signed is not None or self.outcome.done() or around.obsolete() or late or not self._stands(body):
            return
        # One signature per roster, ever: after a restart the nonce in the roster is no longer this process's.
        self.signed, self._signed_at = commit_id, around.transport.now()
        signature = around.signer.sign(vote_bytes(commit_id))
        around.messenger.post_all(self.peers, Ballot(self.roster_id, body, [Vote(self.me, signature)]))
        proposal.votes[self.me] = signature
        self._count(proposal)

    async def _compare(self, body: Body, proposal: Proposal) -> None:
        """While no reducer has been replaced there is one average of each chunk: wait while a body has another.

        Then either the proposer lies, or the reducer told two stories. It is the reducer when others, of whom each
        signs only what its reducer sent it, have voted for the body and this vote decides; otherwise the body is not
        signed, unless news of a replaced reducer comes.
        """
        began = self.around.transport.now()
        while (index := self._foreign(body)) is not None:
            reducer = next(part.reducer for part in self.seal.parts if part.first <= index < part.first + part.count)
            proposer = self.peers.index(proposal.by)
            others = set(proposal.votes) - {self.me, reducer}
            if others - {proposer} and len(others) >= majority(len(self.peers)) - 1:
                self._two_stories(reducer, f"another average of chunk {index} than the others have from it")
                break
            if not proposal.refused and self.around.transport.now() - began > self.silence / 2:
                proposal.refused = True
                reason = f"chunk {index} is not proposed as its reducer sent it, and one of the two lies:"
                self._refused(proposer, f"{reason} this peer, or {self.peers[reducer]}")
                if proposer == self.leader() or others - {proposer}:
                    self._two_stories(reducer, f"{reason} this reducer, or {proposal.by}")
            await self._changed.wait(self.silence * CHUNK_RETRY)
        proposal.refused = False

    def _two_stories(self, reducer: int, reason: str) -> None:
        if self.peers[reducer] not in self.failed_reducers:
            self.failed_reducers[self.peers[reducer]] = None
            self._refused(reducer, reason)

    def _foreign(self, body: Body) -> int | None:
        """The first chunk of a body that is another than the one and only average that its reducer sent here."""
        if self._generation > 0:
            return None
        pairs = enumerate(zip(self.chunks, body.chunks, strict=True))
        return next((index for index, (held, entry) in pairs if held is not None and held != entry.hash), None)

    async def _gather(self, body: Body, proposal: Proposal | None) -> None:
        """Hold every chunk of a body, fetching what is lacking from members, those who signed it first.

        Raises :class:`PeerMisbehaved` when what was signed for is not sound.
        """
        around, began = self.around, self.around.transport.now()
        while missing := [i for i, entry in enumerate(body.chunks) if entry.hash not in self.held]:
            # What its reducer is about to send anyway is not fetched beside it.
            coming = all(self.chunks[i] is None for i in missing) and all(
                self._alive(part.reducer) and part.reducer not in self._distrusted for part in self._parts()
            )
            if coming and around.transport.now() - began < self.silence / 2:
                await self._changed.wait(self.silence * CHUNK_RETRY)
                continue
            voters = list(proposal.votes) if proposal is not None else []
            ordered = [*voters, *(m for m in range(len(self.peers)) if m not in voters)]
            donors = [self.peers[m] for m in ordered if m != self.me and self._alive(m)]
            try:
                for entry, data in zip(body.chunks, await around.fetch(body, donors, self.held.get), strict=True):
                    self.held[entry.hash] = data
            except TransportError:
                await self._changed.wait(self.silence * CHUNK_RETRY)
        chunks = [self.held[entry.hash] for entry in body.chunks]
        await around.transport.offload(
            check_all, body, chunks, around.layout, around.replica.codec, around.manifest.merging
        )  # fmt: skip

    async def _complete(self, commit: Commit) -> None:
        """After the majority: hold all of the commit's chunks. Bounded by the deadline and T beyond it."""
        limit = max(self.ends - self.around.transport.now(), 0) + self.silence
        async with asyncio.timeout(limit):
            await self._gather(commit.body, self.proposals.get(hash_of(commit.body)))
