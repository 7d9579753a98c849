"""Voting: the members propose, check and sign a commit body until a majority has signed the same one.

The leader proposes a body (``propose``). Every member verifies it and sends its vote to all (``_consider``), and
whoever holds enough votes has the commit (``_count``). See docs/spec/protocol.md, Sign.
"""

from dataclasses import dataclass, field

from atoll.protocol.averaging.checking import Checker
from atoll.protocol.averaging.round_state import RoundState, chunks_of
from atoll.protocol.base import waits
from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.rules.averaged_chunk import Averaged, clipping_of, idleness_of, unpack
from atoll.protocol.rules.commits import check_body, check_child, make_body, new_votes, votes_needed
from atoll.protocol.wire.control_messages import Ballot, Committed
from atoll.protocol.wire.messages import Body, ChunkEntry, Commit, Vote, hash_of, vote_bytes
from atoll.protocol.wire.transport import PeerId

from .gathering import Gatherer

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
    """The signature of each member that has voted for it."""

    def sorted_votes(self) -> list[Vote]:
        return [Vote(member, signature) for member, signature in sorted(self.votes.items())]


class Voter:
    """One member's part in the vote of a round. It sets ``state.outcome`` once a body has enough votes."""

    def __init__(self, state: RoundState, gatherer: Gatherer, checker: Checker | None) -> None:
        self._state = state
        self._gatherer = gatherer
        self._checker = checker
        self._is_only_round = state.services.manifest.round.in_flight == 1
        """Whether the run has one round in flight at a time, so that no other can change the head meanwhile."""
        self.votes_needed = votes_needed(state.roster, state.services.manifest)
        self.proposals: dict[bytes, Proposal] = {}
        """The proposals by commit id."""
        self.signed: bytes | None = None
        """The commit id that this member has voted for."""
        self.signed_at = float("inf")

    # --- counting votes

    def learn(self, ballot: Ballot, sender: PeerId | None = None) -> None:
        """Record a proposed body and its votes. Raises :class:`PeerMisbehaved` if the body or a vote is invalid."""
        state = self._state
        commit_id = hash_of(ballot.body)
        proposal = self.proposals.get(commit_id)
        if proposal is None:
            proposal = self._add_proposal(commit_id, ballot.body, sender or state.services.transport.peer_id)
        proposal.votes |= new_votes(ballot.body, commit_id, ballot.votes, proposal.votes, state.services.signer)
        lacks_our_vote = self.signed == commit_id and all(vote.member != state.me for vote in ballot.votes)
        if lacks_our_vote and sender is not None and sender == state.peers[state.leader()]:
            # The leader has not received our vote, because a stream broke or a daemon died. Send it again.
            vote = Vote(state.me, proposal.votes[state.me])
            state.services.messenger.post(sender, Ballot(state.roster_id, ballot.body, [vote]))
        self._count(proposal)

    def _add_proposal(self, commit_id: bytes, body: Body, sender: PeerId) -> Proposal:
        """Validate a new body, and start to consider it. Raises :class:`PeerMisbehaved`."""
        state = self._state
        check_body(body, state.services.manifest, state.services.layout)
        if hash_of(body.roster) != state.roster_id:
            raise PeerMisbehaved("a ballot with another roster's body")
        limit = MAX_PROPOSALS
        if not self._is_only_round or self._checker is not None:
            # The head can change under a proposal with several rounds in flight, and a check can refute one.
            limit = 2 * MAX_PROPOSALS
        if sum(earlier.by == sender for earlier in self.proposals.values()) >= limit:
            raise PeerMisbehaved(f"more than {limit} bodies for one roster from one member", sender)
        proposal = self.proposals[commit_id] = Proposal(body, sender)
        state.averages.proposed.append(body)
        if not state.is_over:
            state.spawn(self._consider(commit_id, proposal))
        return proposal

    def _count(self, proposal: Proposal) -> None:
        """Commit a proposal if it has enough votes."""
        if len(proposal.votes) >= self.votes_needed and not self._state.outcome.done():
            self.committed(Commit(proposal.body, proposal.sorted_votes()))

    def committed(self, commit: Commit) -> None:
        """End the round with a verified commit, whether it was completed here or received from a peer."""
        state = self._state
        if state.outcome.done():
            return
        state.outcome.set_result(commit)
        state.averages.proposed.append(commit.body)
        state.meter.committed_at = state.now() - state.started
        # Every member counts votes, so a few broadcasters are enough. A member that misses the commit gets it in
        # reply to its pings.
        if state.me in state.presence.leader_order[:HERALDS] and state.me not in state.slow:
            audience = dict.fromkeys([*state.services.everyone(), *state.peers])
            state.services.messenger.post_all(audience, Committed(commit))

    def voters(self) -> set[int]:
        """Return the members that have voted for any proposal."""
        return {member for proposal in self.proposals.values() for member in proposal.votes}

    def votes_for(self, body: Body) -> dict[int, bytes]:
        """Return the votes seen for a body. Those that arrive later are added to the result."""
        proposal = self.proposals.get(hash_of(body))
        return proposal.votes if proposal is not None else {}

    def overdue_voters(self) -> set[int]:
        """Return the members whose votes are overdue.

        Votes are due two failure timeouts after our own, plus four times the duration of the all-reduce.
        """
        state = self._state
        transfer = 4 * self._all_reduce_seconds
        if state.is_paced:
            # If half of the members have slow downlinks, the round needs their votes although we had all averages long
            # before them.
            transfer = max(transfer, state.times.ideal)
            if not all(member.download for member in state.roster.members):  # The ideal time is then only a guess.
                transfer = max(transfer, state.services.window)
        patience = waits.VOTE(state.silence) + transfer
        if state.now() - state.after_stall(self.signed_at) <= patience:
            return set()
        return set(range(len(state.members))) - self.voters() - {state.me}

    # --- proposing

    async def propose(self) -> None:
        """Broadcast a proposal: a body that already has votes if there is one, or else one built from our chunks."""
        state = self._state
        proposal = self._best_voted_proposal()
        if proposal is None:
            body = await self._build_body()
            if body is None:
                return  # Another commit was applied meanwhile. The next proposal builds on it.
            self.learn(Ballot(state.roster_id, body, []))
            proposal = self.proposals[hash_of(body)]
        state.services.messenger.post_all(
            state.members, Ballot(state.roster_id, proposal.body, proposal.sorted_votes())
        )

    def _best_voted_proposal(self) -> Proposal | None:
        """Return the acceptable proposal that this member has signed, or else the one with the most votes.

        A member signs only once, so a new body would split the votes.
        """

        def is_acceptable(proposal: Proposal) -> bool:
            return self._is_open(proposal) and self._builds_on_head(proposal.body)

        if self.signed is not None and is_acceptable(self.proposals[self.signed]):
            return self.proposals[self.signed]
        voted = [proposal for proposal in self.proposals.values() if proposal.votes and is_acceptable(proposal)]
        if not voted:
            return None
        return max(voted, key=lambda proposal: (len(proposal.votes), hash_of(proposal.body)))

    async def _build_body(self) -> Body | None:
        """Return the body that follows from this member's averages, or None if the head has changed meanwhile."""
        state = self._state
        services = state.services
        position = services.replica.position
        is_robust = state.merging.robust
        entries: list[ChunkEntry] = []
        averages: list[Averaged] = []
        for index, digest in enumerate(state.averages.chunks):
            assert digest is not None
            average = unpack(state.averages.held[digest], state.merging.pieces(index), is_robust)
            averages.append(average)
            entries.append(ChunkEntry(digest, average.contributors))

        # The body records how much of each member was clipped, and then who is a free rider.
        fragment = services.layout.fragment(state.roster.fragment)
        clipped = clipping_of(averages, len(state.members), fragment) if is_robust else b""
        clipped += idleness_of(averages, len(state.members), state.roster.helpers)

        state_digest = await services.replica.digest(services.transport)
        if services.replica.position != position:
            return None
        return make_body(
            state.roster, state.roster_id, position, state_digest, entries, services.manifest, services.layout, clipped
        )

    def _is_open(self, proposal: Proposal) -> bool:
        """Return whether this member has not refused a proposal, can get its chunks, and doubts none of them."""
        return not (proposal.refused or self._is_orphaned(proposal) or self.has_doubted_average(proposal))

    def _is_orphaned(self, proposal: Proposal) -> bool:
        """Return whether chunks of a proposal seem to be lost with its voters.

        The leader would otherwise repeat it until the deadline, instead of proposing the averages that it holds.
        """
        are_voters_gone = bool(proposal.votes) and not any(map(self._state.presence.is_alive, proposal.votes))
        return are_voters_gone and any(entry.hash not in self._state.averages.held for entry in proposal.body.chunks)

    def has_doubted_average(self, proposal: Proposal) -> bool:
        """Return whether a proposal names an average whose reducer has failed a check here."""
        reducers = (self._state.averages.attested_by.get(entry.hash) for entry in proposal.body.chunks)
        return bool(self._state.presence.doubted) and not self._state.presence.doubted.isdisjoint(reducers)

    def can_propose(self) -> bool:
        """Return whether this member holds all averages, believes them, and has applied the commits before them."""
        is_screened = self._checker is None or self._checker.is_screened()
        return not self._state.reducing and is_screened and self.in_turn()

    def expects_proposal(self) -> bool:
        """Return whether this member holds all averages and is waiting for an acceptable proposal."""
        return self.can_propose() and not any(map(self._is_open, self.proposals.values()))

    def proposal_timeout(self, members_ahead: int) -> float:
        """Return the seconds to wait for the leader's proposal before proposing.

        The wait is one failure timeout for each member ahead of us, plus twice the time that the all-reduce took.
        """
        return self._state.silence * members_ahead + 2 * self._all_reduce_seconds

    @property
    def _all_reduce_seconds(self) -> float:
        """The seconds that the all-reduce takes, as far as this member can tell."""
        state = self._state
        seconds = state.averages.whole_since - state.started
        for partition in state.roster.parts:
            is_large = partition.count * len(state.members) > 2 * len(state.averages.chunks)
            if partition.reducer == state.me and is_large:
                # A reducer of more than two equal shares has all averages long before it has sent them.
                return max(seconds, state.times.ideal)
        return seconds

    # --- signing

    def in_turn(self) -> bool:
        """Return whether all commits before this round's have been applied. Only voting waits for this."""
        return self._is_only_round or self._state.services.replica.position.head.outer_step == self._state.slot

    def _builds_on_head(self, body: Body) -> bool:
        return self._is_only_round or body.parent == self._state.services.replica.position.head.id

    async def _wait_for_parent(self, body: Body) -> bool:
        """Wait until ``body`` builds on this peer's head. Return False if it never will."""
        state = self._state
        while not self._builds_on_head(body):
            if state.services.replica.position.head.outer_step > state.slot or state.outcome.done():
                return False
            await state.changed.wait(waits.RETRY(state.silence))
        return True

    async def _consider(self, commit_id: bytes, proposal: Proposal) -> None:
        """Sign a proposed body once this peer has verified its parent, its state digest and all its chunks."""
        state = self._state
        try:
            if not await self._verify_proposal(proposal):
                return
        except PeerMisbehaved as error:
            # Blame the sender. Whoever built the body, the sender forwarded it or voted for it without checking.
            proposal.refused = True
            state.log_refusal(state.peers.index(proposal.by), str(error))
            return
        services = state.services
        is_past_deadline = state.now() >= state.ends
        # A peer signs once per roster. A restarted process cannot sign again, because its nonce is not in the roster.
        if self.signed is not None or state.outcome.done():
            return
        if services.obsolete() or is_past_deadline or not self._builds_on_head(proposal.body):
            return
        self.signed = commit_id
        self.signed_at = state.now()
        signature = services.signer.sign(vote_bytes(commit_id))
        services.messenger.post_all(state.members, Ballot(state.roster_id, proposal.body, [Vote(state.me, signature)]))
        proposal.votes[state.me] = signature
        self._count(proposal)

    async def _verify_proposal(self, proposal: Proposal) -> bool:
        """Return whether this member may sign a proposal. Raises :class:`PeerMisbehaved` if it is invalid."""
        services = self._state.services
        body = proposal.body
        has_empty_averages = self._state.is_mostly_empty([not any(entry.contributors) for entry in body.chunks])
        if has_empty_averages or not await self._wait_for_parent(body):
            proposal.refused = True
            return False
        check_child(body, services.replica.position, services.manifest, services.layout)
        if body.state != await services.replica.digest(services.transport):
            raise PeerMisbehaved("a body that attests another state than this peer's", self._state.roster.coordinator)
        if self._checker is not None:
            return await self._check_averages(proposal, self._checker)
        # Without round.robust, a member only compares the body with what the reducers have sent it. More of that can
        # arrive while it fetches the missing chunks. The averages are then unsigned, so a leader whose allies are one
        # vote short of a majority can falsify a partition.
        await self._wait_while_conflicting(proposal)
        await self._gatherer.gather(body, proposal.votes)
        await self._wait_while_conflicting(proposal)
        return True

    async def _check_averages(self, proposal: Proposal, checker: Checker) -> bool:
        """Return whether the averages of a body pass the checks. It may name any version that a reducer has signed."""
        body = proposal.body
        await self._gatherer.gather(body, proposal.votes)
        if self._state.outcome.done():
            return False
        await checker.verify(body)
        while not checker.is_acceptable(body):  # A reassignment may be on its way.
            proposal.refused = True
            checker.repeat_doubts(body)
            await self._state.changed.wait(self._state.silence)
        proposal.refused = False  # It counts as open while the checks run.
        has_passed = await checker.passes(body)
        proposal.refused = not has_passed
        return has_passed

    async def _wait_while_conflicting(self, proposal: Proposal) -> None:
        """Wait while a proposal names a different average than the one that we received from the reducer.

        A chunk that was not reassigned has exactly one average, so either the proposer lies or the reducer
        equivocated. The reducer is blamed if other members, who sign only what they received, have voted for the body
        and our vote would decide. Otherwise the body stays unsigned unless that chunk is reassigned.
        """
        state = self._state
        began = state.now()
        while (index := self._first_conflict(proposal.body)) is not None:
            reducer = next(partition.reducer for partition in state.roster.parts if index in chunks_of(partition))
            proposer = state.peers.index(proposal.by)
            voters = set(proposal.votes) - {state.me, reducer}
            has_witness = bool(voters - {proposer})
            if has_witness and len(voters) >= len(state.members) // 2:
                self._blame_equivocation(reducer, f"another average of chunk {index} than it sent to the other members")
                break
            if not proposal.refused and state.now() - began > waits.REPEAT(state.silence):
                proposal.refused = True
                reason = f"chunk {index} is not proposed as its reducer sent it, and one of the two lies:"
                state.log_refusal(proposer, f"{reason} this peer, or {state.peers[reducer]}")
                if proposer == state.leader() or has_witness:
                    self._blame_equivocation(reducer, f"{reason} this reducer, or {proposal.by}")
            await state.changed.wait(waits.RETRY(state.silence))
        proposal.refused = False

    def _first_conflict(self, body: Body) -> int | None:
        """Return the first chunk whose hash in ``body`` differs from the only average that its reducer sent us."""
        for index, (received, entry) in enumerate(zip(self._state.averages.chunks, body.chunks, strict=True)):
            if received is None or received == entry.hash:
                continue
            # A reassigned chunk may exist in two versions. Of any other, the proposer or the reducer is lying.
            is_reassigned = any(index in chunks_of(part) for part in self._state.reassigned)
            if not is_reassigned:
                return index
        return None

    def _blame_equivocation(self, reducer: int, reason: str) -> None:
        state = self._state
        if state.peers[reducer] not in state.faults.failed:
            state.faults.failed[state.peers[reducer]] = None
            state.log_refusal(reducer, reason)
