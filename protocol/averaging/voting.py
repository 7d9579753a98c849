"""Voting: the members propose, check and sign a commit body until a majority has signed the same one."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base import waits
from atoll.protocol.base.errors import Fault, PeerMisbehaved, RoundVoid, TransportError
from atoll.protocol.rules.attestation import expected_members
from atoll.protocol.rules.averaged_chunk import check_all, clipping_of, idleness_of, unpack
from atoll.protocol.rules.commits import check_body, check_child, make_body, new_votes, votes_needed
from atoll.protocol.rules.deadline import ASSUMED, SLOWEST, encoded_size
from atoll.protocol.wire.control_messages import Ballot, Committed
from atoll.protocol.wire.messages import Body, ChunkEntry, Commit, Part, Seal, Vote, hash_of, vote_bytes
from atoll.protocol.wire.transport import PeerId

from .checking import Checking
from .device_encoder import Encoded
from .round_state import Surroundings

MAX_PROPOSALS = 2
"""The most bodies accepted from one member for one roster: one as leader, and one more after a reassignment."""
HERALDS = 3
"""How many members, taken in leader order, broadcast the commit to all peers."""


@dataclass
class Proposal:
    """A proposed commit body and the votes seen for it."""

    body: Body
    by: PeerId
    """The peer that sent it first."""
    refused: bool = False
    """Whether this peer currently refuses to sign it."""
    votes: dict[int, bytes] = field(default_factory=dict)


class Voting(Checking):
    """The part of :class:`.round.Round` that turns the averaged chunks into a commit."""

    def __init__(
        self, around: Surroundings, seal: Seal, signature: bytes, roster_id: bytes,
        theta: NDArray[np.float32] | Encoded | None,
    ) -> None:  # fmt: skip
        super().__init__(around, seal, signature, roster_id, theta)
        self._single = around.manifest.round.in_flight == 1
        self._needed = votes_needed(seal, around.manifest)
        self.proposals: dict[bytes, Proposal] = {}
        self.signed: bytes | None = None
        self._signed_at = float("inf")
        self._led = self._unled = False
        """Whether the coordinator has proposed or voted, and whether the wait for that timed out."""
        self._turn_at: float | None = None
        """The time at which all commits before this round's had been applied."""
        self.spoilers: list[PeerId] = []
        """The reducers that left chunks empty although enough contributors were there."""
        self.is_fruitless = False
        """Whether the round was aborted because most of its averages were empty."""

    def learn(self, ballot: Ballot, sender: PeerId | None = None) -> None:
        """Record a proposed body and its votes. Raises :class:`PeerMisbehaved` if the body or a vote is invalid."""
        commit_id = hash_of(ballot.body)
        proposal = self.proposals.get(commit_id)
        if proposal is None:
            check_body(ballot.body, self.around.manifest, self.around.layout)
            if hash_of(ballot.body.seal) != self.roster_id:
                raise PeerMisbehaved("a ballot with another roster's body")
            by = sender or self.around.transport.peer_id
            # The head can change under a proposal with several rounds in flight, and a check can refute one.
            most = MAX_PROPOSALS if self._single and self._notary is None else 2 * MAX_PROPOSALS
            if sum(proposal.by == by for proposal in self.proposals.values()) >= most:
                raise PeerMisbehaved(f"more than {most} bodies for one roster from one member", by)
            proposal = self.proposals[commit_id] = Proposal(ballot.body, by)
            if not self._over:
                self._spawn(self._consider(commit_id, proposal))
        proposal.votes |= new_votes(ballot.body, commit_id, ballot.votes, proposal.votes, self.around.signer)
        unheard = self.signed == commit_id and all(vote.member != self.me for vote in ballot.votes)
        if unheard and sender is not None and sender == self.peers[self.leader()]:
            # The leader has not received our vote, because a stream broke or a daemon died. Send it again.
            vote = Vote(self.me, proposal.votes[self.me])
            self.around.messenger.post(sender, Ballot(self.roster_id, ballot.body, [vote]))
        self._count(proposal)

    def _count(self, proposal: Proposal) -> None:
        if len(proposal.votes) < self._needed or self.outcome.done():
            return
        votes = [Vote(member, proposal.votes[member]) for member in sorted(proposal.votes)]
        self.committed(Commit(proposal.body, votes))

    def committed(self, commit: Commit) -> None:
        """End the round with a verified commit, whether it was completed here or received from a peer."""
        if not self.outcome.done():
            self.outcome.set_result(commit)
            self.meter.committed_at = self.around.transport.now() - self.started
            # Every member counts votes, so a few broadcasters are enough. A member that misses the commit gets it in
            # reply to its pings.
            if self.me in self._order[:HERALDS] and self.me not in self._slow:
                self.around.messenger.post_all(dict.fromkeys([*self.around.everyone(), *self.peers]), Committed(commit))

    def ballots(self) -> list[Ballot]:
        """Return the ballots with votes seen for this roster. A peer shows them when it joins the next round."""
        return [
            Ballot(self.roster_id, proposal.body, [Vote(m, s) for m, s in sorted(proposal.votes.items())])
            for proposal in self.proposals.values()
            if proposal.votes
        ]

    def averaged(self, commit: Commit) -> list[bytes]:
        """Return the averaged chunks of a commit of this roster. All of them must be held."""
        return [self.held[entry.hash] for entry in commit.body.chunks]

    # --- proposing

    async def _propose(self) -> None:
        """Broadcast a proposal: a body that already has votes if there is one, or else one built from our chunks."""
        around = self.around
        position = around.replica.position
        seen = [
            proposal for proposal in self.proposals.values()
            if proposal.votes and self._is_open(proposal) and self._stands(proposal.body)
        ]  # fmt: skip
        if self.signed is not None and self._is_open(own := self.proposals[self.signed]) and self._stands(own.body):
            proposal = own
        elif seen:
            proposal = max(seen, key=lambda p: (len(p.votes), hash_of(p.body)))
        else:
            entries: list[ChunkEntry] = []
            averages, robust = [], self._merging.robust
            for index, digest in enumerate(self.chunks):
                assert digest is not None
                averages.append(unpack(self.held[digest], self._merging.pieces(index), robust))
                entries.append(ChunkEntry(digest, averages[-1].contributors))
            part = around.layout.fragment(self.seal.fragment)
            clipped = clipping_of(averages, len(self.members), part) if robust else b""
            clipped += idleness_of(averages, len(self.members), self.seal.helpers)
            state = await around.replica.digest(around.transport)
            if around.replica.position != position:
                return  # Another commit was applied meanwhile. The next proposal builds on it.
            body = make_body(
                self.seal, self.roster_id, position, state, entries, around.manifest, around.layout, clipped
            )  # fmt: skip
            self.learn(Ballot(self.roster_id, body, []))
            proposal = self.proposals[hash_of(body)]
        votes = [Vote(member, signature) for member, signature in sorted(proposal.votes.items())]
        around.messenger.post_all(self.members, Ballot(self.roster_id, proposal.body, votes))

    def _is_open(self, proposal: Proposal) -> bool:
        """Return whether this member has not refused a proposal, and doubts none of its reducers."""
        reducers = (self._attested_by.get(entry.hash) for entry in proposal.body.chunks if self._doubted)
        return not proposal.refused and self._doubted.isdisjoint(reducers)

    def _expects_proposal(self) -> bool:
        """Return whether this member holds all averages and is waiting for an acceptable proposal."""
        is_ready = None not in self.chunks and self._is_screened() and self._in_turn()
        return is_ready and not any(map(self._is_open, self.proposals.values()))

    def _patience(self, before: int) -> float:
        """Return the seconds to wait for the leader's proposal before proposing.

        The wait is one failure timeout for each of the ``before`` members ahead of us, plus twice the time that the
        all-reduce took.
        """
        return self.silence * before + 2 * self._reduced_in

    @property
    def _reduced_in(self) -> float:
        """The seconds that the all-reduce takes. A large reducer has all averages long before it has sent them."""
        own = self._whole_since - self.started
        is_large = any(
            p.reducer == self.me and p.count * len(self.members) > 2 * len(self.chunks) for p in self.seal.parts
        )
        return max(own, self.times.ideal) if is_large else own

    def _voters(self) -> set[int]:
        return {member for proposal in self.proposals.values() for member in proposal.votes}

    def _idle(self) -> set[int]:
        """Return the members whose votes are overdue.

        Votes are due two failure timeouts after our own, plus four times the duration of the all-reduce. If half of
        the members have slow downlinks, the round needs their votes although we had all averages long before them.
        """
        awaited = self.times.ideal if self.around.manifest.round.pace == "majority" else 0.0
        patience = waits.VOTE(self.silence) + max(4 * self._reduced_in, awaited)
        if self.around.transport.now() - max(self._signed_at, self.around.messenger.epoch) <= patience:
            return set()
        return set(range(len(self.members))) - self._voters() - {self.me}

    def neglected(self) -> bool:
        """Return whether the coordinator of this finished round was alive but neither proposed nor voted in time."""
        coordinator = self._order[0]
        if self.peers[coordinator] != self.seal.coordinator:
            return False  # The coordinator may be slow, and does not lead.
        if coordinator == self.me or coordinator in self._voters():
            return False
        if self._silent(coordinator) > self.silence or self.around.messenger.epoch > self.started:
            return False  # The coordinator is gone, or this process was stalled.
        if coordinator in self._idle():
            return True
        if self.around.transport.now() - self.started < self.times.ideal + self.silence:
            return False  # It has cost the round no time, and may still have been receiving the averages.
        # With several rounds in flight, a round can end before its turn to vote has come.
        ended = self.around.transport.now() >= self.ends - waits.POLL(self.silence)
        had_time = self._turn_at is not None and self.ends - self._turn_at > waits.VOTE(self.silence)
        return not self._led and (self._unled or (ended and had_time))

    def _give_up_if_hopeless(self) -> None:
        """Abort early if silent members, split votes or members that gave up make a majority impossible."""
        if self.outcome.done():
            return
        count, needed = len(self.members), self._needed
        floor, messenger = self.started, self.around.messenger
        lost = {member for member in self._gone if member < count}  # A helper that has left had no vote.
        if self.around.transport.now() - floor > (patience := waits.CERTAINLY_GONE(self.silence)):
            lost |= {
                member for member in range(count)
                if member != self.me and messenger.silent_for(self.peers[member], floor) > patience
            }  # fmt: skip
        # Two members behind NAT may never hear each other. A reachable one hears all, and says when it gives up.
        hidden = {number for number, member in enumerate(self.seal.members) if not member.reachable}
        if self.me in hidden and len(hidden | lost) < count:
            lost -= hidden - self._gone
        lost |= self._idle()
        voted = self._voters()
        free = count - len(voted | lost)
        best = max((len(proposal.votes) for proposal in self.proposals.values()), default=0)
        if best + free < needed:
            self.outcome.set_exception(
                RoundVoid(f"{len(lost)} of {count} members are gone or do not sign, {needed} are needed")
            )

    def _give_up_if_obsolete(self) -> None:
        """Abort a round that this member would no longer sign, instead of waiting for its deadline."""
        if self.signed is None and not self.outcome.done() and self.around.obsolete():
            self.outcome.set_exception(RoundVoid("a better head than its base is known"))

    def hindered(self) -> bool:
        """Return whether the coordinator of this finished round spoiled or delayed it as a reducer or with its link."""
        coordinator = PeerId(self.seal.coordinator)
        if coordinator == self.peers[self.me]:
            return False
        ended = self._whole_since if None not in self.chunks else self.around.transport.now()
        took = ended - max(self.started, self.around.messenger.epoch)
        is_late = took > self.times.hindered and self.me not in self._slow
        return is_late or coordinator in self.spoilers or self.peers.index(coordinator) in self._doubted

    # --- empty averages

    def _is_mostly_empty(self, are_empty: Sequence[bool]) -> bool:
        """Return whether a commit with these chunks would use up an outer step for too little."""
        members = self.seal.members
        is_full_due = any(member.weight and number not in self._slow for number, member in enumerate(members))
        return is_full_due and 2 * sum(are_empty) > len(are_empty)

    def _give_up_if_fruitless(self) -> None:
        """Abort a round whose averages are mostly empty. The members keep their work, and the run its outer step."""
        if not self._empty or None in self.chunks or self.outcome.done():
            return
        if self._is_mostly_empty([digest in self._empty for digest in self.chunks]):
            self.is_fruitless, blamed = True, " and ".join(self.peers[each] for each in self._empty_reducers()[:2])
            cause = f"{blamed} averaged nobody" if blamed else "too few contributions reached the reducers in time"
            self.outcome.set_exception(RoundVoid(f"most averages were empty, because {cause}"))

    def _empty_reducers(self) -> list[int]:
        """Return the reducers of empty averages, unless the contributors may be the cause."""
        digests = [entry.hash for entry in self.outcome.result().body.chunks] if self.has_commit else self.chunks
        found = {
            self._attested_by.get(digest, part.reducer)
            for part in self.seal.parts
            for digest in digests[part.first : part.first + part.count]
            if digest is not None and digest in self._empty
        }
        alive = [member for member in expected_members(self.seal) if self._alive(member)] if found else []
        is_enough = bool(alive) and (self._notary is None or self._notary.is_enough(alive))
        has_full = any(self._empty.isdisjoint(digests[p.first : p.first + p.count]) for p in self.seal.parts)
        return sorted(found - {self.me}) if is_enough and (has_full or 2 * len(found) <= len(self.members)) else []

    def _blame_empty_reducers(self) -> None:
        for reducer in self._empty_reducers() if self.has_commit or self.is_fruitless else ():
            self.spoilers.append(self.peers[reducer])
            self.failed_reducers[self.peers[reducer]] = None
            self._refused(reducer, "it left chunks empty, although enough contributors were there", Fault.SLOW)

    # --- signing

    def _in_turn(self) -> bool:
        """Return whether all commits before this round's have been applied. Only voting waits for this."""
        return self._single or self.around.replica.position.head.outer_step == self.place

    def _stands(self, body: Body) -> bool:
        """Return whether ``body`` builds on this peer's head."""
        return self._single or body.parent == self.around.replica.position.head.id

    async def _until_it_stands(self, body: Body) -> bool:
        """Wait until ``body`` builds on this peer's head. Return False if it never will."""
        while not self._stands(body):
            if self.around.replica.position.head.outer_step > self.place or self.outcome.done():
                return False
            await self._changed.wait(waits.RETRY(self.silence))
        return True

    async def _consider(self, commit_id: bytes, proposal: Proposal) -> None:
        """Sign a proposed body once this peer has verified its parent, its state digest and all its chunks."""
        around = self.around
        body = proposal.body
        try:
            is_fruitless = self._is_mostly_empty([not any(entry.contributors) for entry in body.chunks])
            if is_fruitless or not await self._until_it_stands(body):
                proposal.refused = True
                return
            check_child(body, around.replica.position, around.manifest, around.layout)
            if body.state != await around.replica.digest(around.transport):
                raise PeerMisbehaved("a body that attests another state than this peer's", self.seal.coordinator)
            if self._notary is None:
                await self._compare(body, proposal)
                await self._gather(body, proposal)
                await self._compare(body, proposal)
            elif not await self._vouch(body, proposal):
                return
        except PeerMisbehaved as error:
            # Blame the sender. Whoever built the body, the sender forwarded it or voted for it without checking.
            proposal.refused = True
            self._refused(self.peers.index(proposal.by), str(error))
            return
        late = around.transport.now() >= self.ends
        if self.signed is not None or self.outcome.done() or around.obsolete() or late or not self._stands(body):
            return
        # A peer signs once per roster. A restarted process cannot sign again, because its nonce is not in the roster.
        self.signed, self._signed_at = commit_id, around.transport.now()
        signature = around.signer.sign(vote_bytes(commit_id))
        around.messenger.post_all(self.members, Ballot(self.roster_id, body, [Vote(self.me, signature)]))
        proposal.votes[self.me] = signature
        self._count(proposal)

    async def _vouch(self, body: Body, proposal: Proposal) -> bool:
        """Return whether the averages of a body pass the checks. It may name any version that a reducer has signed."""
        await self._gather(body, proposal)
        if self.outcome.done():
            return False
        await self._verify(body)
        while not self._is_acceptable(body):  # A reassignment may be on its way.
            proposal.refused = True
            await self._changed.wait(self.silence)
        proposal.refused = False
        proposal.refused = not await self._passes(body)
        return not proposal.refused

    async def _compare(self, body: Body, proposal: Proposal) -> None:
        """Wait while ``body`` names a different average than the one that we received from the reducer.

        A chunk that was not reassigned has exactly one average, so either the proposer lies or the reducer
        equivocated. The reducer is blamed if other members, who sign only what they received, have voted for the body
        and our vote would decide. Otherwise the body stays unsigned unless that chunk is reassigned.
        """
        began = self.around.transport.now()
        while (index := self._foreign(body)) is not None:
            reducer = next(part.reducer for part in self.seal.parts if part.first <= index < part.first + part.count)
            proposer = self.peers.index(proposal.by)
            others = set(proposal.votes) - {self.me, reducer}
            if others - {proposer} and len(others) >= len(self.members) // 2:
                self._two_stories(reducer, f"another average of chunk {index} than it sent to the other members")
                break
            if not proposal.refused and self.around.transport.now() - began > waits.REPEAT(self.silence):
                proposal.refused = True
                reason = f"chunk {index} is not proposed as its reducer sent it, and one of the two lies:"
                self._refused(proposer, f"{reason} this peer, or {self.peers[reducer]}")
                if proposer == self.leader() or others - {proposer}:
                    self._two_stories(reducer, f"{reason} this reducer, or {proposal.by}")
            await self._changed.wait(waits.RETRY(self.silence))
        proposal.refused = False

    def _two_stories(self, reducer: int, reason: str) -> None:
        if self.peers[reducer] not in self.failed_reducers:
            self.failed_reducers[self.peers[reducer]] = None
            self._refused(reducer, reason)

    def _foreign(self, body: Body) -> int | None:
        """Return the first chunk whose hash in ``body`` differs from the only average that its reducer sent us."""
        pairs = enumerate(zip(self.chunks, body.chunks, strict=True))
        differing = (index for index, (held, entry) in pairs if held is not None and held != entry.hash)
        moved = [range(part.first, part.first + part.count) for part in self._moved]
        return next((index for index in differing if not any(index in chunks for chunks in moved)), None)

    async def _gather(self, body: Body, proposal: Proposal | None, *, is_committed: bool = False) -> None:
        """Obtain and validate every chunk of ``body``. Missing chunks are fetched from members, signers first.

        Raises:
            PeerMisbehaved: A chunk is not valid.
        """
        around, began = self.around, self.around.transport.now()
        while missing := [i for i, entry in enumerate(body.chunks) if entry.hash not in self.held]:
            if self._is_paced and self.has_commit and not is_committed:
                return  # Our vote is not needed any more, and a slow link must not fetch the chunks twice.
            if self._are_coming(missing, began):
                await self._changed.wait(waits.RETRY(self.silence))
                continue
            voters = list(proposal.votes) if proposal is not None else []
            ordered = [*voters, *(m for m in range(len(self.members)) if m not in voters)]
            donors = [self.peers[m] for m in ordered if m != self.me and self._alive(m)]
            # The download ends only with its last chunk, which must not wait in a slow uplink.
            delays = {self.peers[member]: waits.REPEAT(self.silence) for member in self._slow}
            if is_committed and self.me in self._slow:
                for stream in self._work.values():
                    stream.cancel()  # It would bring the same chunks a second time.
            try:
                fetched = await around.fetch(body, donors, self.held.get, delays)
                for entry, data in zip(body.chunks, fetched, strict=True):
                    self.held[entry.hash] = data
            except TransportError:
                await self._changed.wait(waits.RETRY(self.silence))
        chunks = [self.held[entry.hash] for entry in body.chunks]
        await around.transport.offload(
            check_all, body, chunks, around.layout, around.replica.codec, around.manifest.merging
        )  # fmt: skip

    def _are_coming(self, missing: list[int], since: float) -> bool:
        """Return whether reducers are about to send the chunks that have been missing ``since`` then."""
        if any(self.chunks[index] is not None for index in missing):
            return False
        parts, patience = list(self._parts()), waits.REPEAT(self.silence)
        # A large reducer can propose long before its averages have left, and fetching them would double its traffic.
        is_on_time = self.around.transport.now() < self.started + 1.5 * self.times.ideal
        if is_on_time or (self._is_paced and (self.has_commit or self.me in self._slow)):
            # This member lets its streams finish for as long as they deliver.
            parts = [part for part in parts if not self._work[part.first, part.count].done()]
            if self.has_commit and self._deferred:
                # A reducer that has left the round does not answer a deferred stream, so only one that delivers counts.
                parts = [part for part in parts if self._delivers(part)]
            since = max(since, self._held_at)
            patience += 2 * len(parts) * self._download_seconds / len(self.chunks)
        are_alive = all(self._alive(part.reducer) and part.reducer not in self._distrusted for part in parts)
        return bool(parts) and are_alive and self.around.transport.now() - since < patience

    def _delivers(self, part: Part) -> bool:
        """Return whether a partition lacks averages, and its stream either was never deferred or has brought one."""
        chunks = self.chunks[part.first : part.first + part.count]
        return None in chunks and (part.first not in self._deferred or any(chunks))

    @cached_property
    def _download_seconds(self) -> float:
        """The ideal time in which this member receives all averages."""
        size = encoded_size(self._chunks, self.around.manifest.codec.format, self.seal.members)
        return size / max(self.seal.members[self.me].download or ASSUMED, SLOWEST)

    async def _complete(self, commit: Commit) -> None:
        """Obtain all chunks of a commit, within the round's deadline plus one failure timeout."""
        limit = max(self.ends - self.around.transport.now(), 0) + self.silence
        if self.me in self._slow:  # The deadline does not allow for its link.
            limit += 2 * self._download_seconds
        async with asyncio.timeout(limit):
            await self._gather(commit.body, self.proposals.get(hash_of(commit.body)), is_committed=True)
