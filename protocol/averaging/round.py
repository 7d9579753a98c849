"""One round after its roster is signed: all-reduce, then voting, until it commits or is aborted.

Start at :meth:`Round.run` and ``Round._lead``. :class:`Round` only creates and drives the parts below. Each keeps its
own state, and knows none of those that follow it:

- :mod:`.round_state` holds what they share: the roster, who is still there, the averages and the outcome.
- :mod:`.checking` checks the reducers' averages.
- :mod:`.reducing.partition_work` runs the all-reduce.
- :mod:`.reducing.reassignment` replaces failed reducers.
- :mod:`.agreement.gathering` fetches the averages that did not arrive.
- :mod:`.agreement.voting` agrees on the commit.

See docs/spec/protocol.md, A round.
"""

import asyncio

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base import waits
from atoll.protocol.base.errors import PeerMisbehaved, RoundAborted
from atoll.protocol.membership.bandwidth import Account
from atoll.protocol.rules.averaged_chunk import includes, is_empty
from atoll.protocol.wire.control_messages import Aborted, Ballot, Control, Doubt, Ping, Reassign, Receipt
from atoll.protocol.wire.messages import Commit, Partition, Roster
from atoll.protocol.wire.transport import PeerId, Stream

from .agreement.empty_averages import blame_empty_reducers, why_too_empty
from .agreement.gathering import Gatherer
from .agreement.giving_up import why_no_majority
from .agreement.voting import Voter
from .all_reduce import Hello
from .checking import Checker
from .device_encoder import Encoded
from .reducing.partition_work import PartitionWork
from .reducing.reassignment import Reassigner
from .round_state import RoundServices, RoundState


class Round:
    """Takes a signed roster to a commit. :meth:`run` returns the commit or raises :class:`RoundAborted`.

    Args:
        services: The peer's services.
        roster: The signed roster.
        signature: The coordinator's signature of the roster.
        roster_id: The hash of the roster.
        theta: This peer's frozen local weights (float32, the whole model; only the fragment is read), or the island's
            encoding of them. None if this peer's weight is 0.
    """

    def __init__(
        self,
        services: RoundServices,
        roster: Roster,
        signature: bytes,
        roster_id: bytes,
        theta: NDArray[np.float32] | Encoded | None,
    ) -> None:
        state = RoundState(services, roster, signature, roster_id, theta)
        self.state = state
        self.checker = Checker(state) if services.manifest.round.robust and roster.parts else None
        self.work = PartitionWork(state, self.checker)
        self.reassigner = Reassigner(state, self.work)
        self.gatherer = Gatherer(state, self.work)
        self.voter = Voter(state, self.gatherer, self.checker)

        # What the engine identifies a round by, and waits for.
        self.services = services
        self.roster = roster
        self.roster_id = roster_id
        self.peers = state.peers
        self.me = state.me
        self.slot = state.slot
        self.outcome = state.outcome

        self.has_empty_averages = False
        """Whether the round was aborted because most of its averages were empty."""
        self._notary = self.checker.notary if self.checker is not None else None
        self._has_first_leader_acted = False
        """Whether the first member in the leader order, usually the coordinator, has proposed or voted."""
        self._was_proposal_overdue = False
        """Whether this member's wait for a proposal has timed out."""
        self._turn_at: float | None = None
        """The time at which all commits before this round's had been applied."""

    @property
    def reducing(self) -> bool:
        """Whether any averaged chunk is still missing."""
        return self.state.reducing

    @property
    def has_commit(self) -> bool:
        """Whether a commit of this roster is known, even if its chunks have not all arrived."""
        return self.state.has_commit

    @property
    def carried(self) -> tuple[int, int]:
        """The bytes sent and received for this round so far."""
        return self.work.traffic.own()

    def leader(self) -> int:
        return self.state.leader()

    def extend_deadline(self, until: float) -> None:
        """Extend the deadline to ``until`` (``Transport.now()``) to wait for an earlier round. Call it before
        :meth:`run`."""
        self.state.ends = max(self.state.ends, until)

    # --- from the roster to the outcome

    async def run(self) -> Commit:
        """Run the all-reduce and the vote, and return the commit. The round's tasks have ended when it returns.

        Raises:
            RoundAborted: The round was aborted.
        """
        state = self.state
        self.outcome.add_done_callback(lambda _: state.presence.give_up_on_silent())
        try:
            self._start_all_reduce()
            commit = await self._vote()
            await self._fetch_missing_averages(commit)
            return commit
        except TimeoutError:
            reason = f"no commit within {state.times.deadline:.1f} s"
            if self.outcome.done() and not self.outcome.cancelled():
                reason = "the commit's chunks did not arrive in time"
            self._say_aborted(reason)
            raise RoundAborted(reason) from None
        except RoundAborted as aborted:
            self._say_aborted(str(aborted))
            raise
        except PeerMisbehaved as error:
            self._say_aborted(str(error))
            raise RoundAborted(str(error)) from None
        finally:
            await self._end()

    def _start_all_reduce(self) -> None:
        """Start sending our contribution to each reducer, averaging our own partition, and the heartbeats."""
        for partition in self.roster.parts:
            self.work.take(partition)
        self.state.spawn(self._ping())

    async def _vote(self) -> Commit:
        """Wait for the averages and for a majority's signatures of them. Raises TimeoutError at the deadline."""
        state = self.state
        state.spawn(self._lead())
        if self.checker is not None and not state.is_helper:
            state.spawn(self.checker.screen_when_whole())
        async with asyncio.timeout(max(state.ends - state.now(), 0)):
            return await self.outcome

    async def _lead(self) -> None:
        """Drive the round until it has an outcome.

        As leader, replace failed reducers and then propose a body. As any member, stand in for a leader that does not
        propose, and abort a round that cannot reach a majority.
        """
        state = self.state
        voter = self.voter
        proposed_at = float("-inf")
        repeated_at = state.now()
        expected_since = repeated_at
        while not self.outcome.done():
            now = state.now()
            if now >= state.ends:
                # Timers can stop while a machine is suspended, so compare with the clock as well.
                state.abort(f"no commit within {state.times.deadline:.1f} s")
                return
            self._abort_without_majority()
            self._abort_if_too_empty()
            self._abort_if_obsolete()
            if self._turn_at is None and voter.in_turn():
                self._turn_at = now

            if state.leader() == self.me:
                # Nothing is acknowledged, so the leader repeats its reassignments and its proposal.
                if now - repeated_at > waits.REPEAT(state.silence):
                    repeated_at = now
                    self.reassigner.repeat()
                if state.reducing:
                    self.reassigner.replace_silent()
                elif now - proposed_at > waits.REPEAT(state.silence) and voter.can_propose():
                    proposed_at = now
                    await voter.propose()
            elif not voter.expects_proposal():
                expected_since = now
            elif now - expected_since > voter.proposal_timeout(members_ahead=1):
                # The members stand in one after another, in the leader order.
                self._was_proposal_overdue = True
                if now - expected_since > voter.proposal_timeout(state.presence.leader_order.index(self.me)):
                    await voter.propose()
            await state.changed.wait(waits.POLL(state.silence))

    def _abort_without_majority(self) -> None:
        abstains = self.checker is not None and self.checker.abstains()
        if reason := why_no_majority(self.state, self.voter, abstains=abstains):
            self.state.abort(reason)

    def _abort_if_too_empty(self) -> None:
        if not self.outcome.done() and (reason := why_too_empty(self.state, self._notary)):
            self.has_empty_averages = True
            self.state.abort(reason)

    def _abort_if_obsolete(self) -> None:
        """Abort a round that this member would no longer sign, instead of waiting for its deadline."""
        if self.voter.signed is None and not self.outcome.done() and self.services.obsolete():
            self.state.abort("other nodes are already further ahead")

    async def _ping(self) -> None:
        state = self.state
        admits = self.services.transport.admission.admits
        admitted = {number for number, peer in enumerate(self.peers) if number != self.me and admits(peer)}
        while True:
            await asyncio.sleep(waits.KEEP_ALIVE(state.silence))
            # A peer whose ticket has ended is cut off, so it cannot say that it leaves.
            state.presence.gone |= {member for member in admitted if not admits(self.peers[member])}
            if state.is_paced and state.has_commit:
                return  # The others would answer each ping with the commit, which a slow link has no room for.
            self.services.messenger.post_all(self.peers, Ping(self.roster_id))

    async def _fetch_missing_averages(self, commit: Commit) -> None:
        await self.gatherer.complete(commit, self.voter.votes_for(commit.body))

    def _say_aborted(self, reason: str) -> None:
        self.services.messenger.post_all(self.peers, Aborted(self.roster_id, reason[:200]))

    async def _end(self) -> None:
        state = self.state
        state.is_over = True
        if self.checker is not None:
            self.checker.close()
        if state.has_commit or self.has_empty_averages:
            blame_empty_reducers(state, self._notary)
        # After a commit, streams that lack only their end frame are left running. The round does not need that frame,
        # but a peer that never sends it is reported.
        ending = self.work.lacking_end_frames() if state.has_commit else []
        if ending:
            self.services.spawn_cleanup(self._await_end_frames(ending))
        await _cancel([task for task in state.tasks if task not in ending])
        self.work.close()
        self.outcome.cancel()

    async def _await_end_frames(self, tasks: list[asyncio.Task[None]]) -> None:
        try:
            # Allow one failure timeout for the end frame and one for the close.
            await asyncio.wait(tasks, timeout=waits.EXCHANGE(self.state.silence))
        finally:
            await _cancel(tasks)

    def release(self) -> None:
        """Free the chunks and the contribution of a round that has been applied, or can no longer be committed.

        Tasks and tracebacks refer back to the round, so without this its buffers would stay in memory until the next
        full garbage collection.
        """
        self.state.release()
        self.work.release()

    # --- what reaches the round from outside

    def note_new_head(self) -> None:
        """Tell the round that the head has changed, so its turn to vote may have come."""
        self.state.changed.pulse()

    async def serve(self, stream: Stream, hello: Hello) -> None:
        """Serve a reduce stream that a member opened to this peer. Raises TransportError."""
        await self.work.serve(stream, hello)

    def receive(self, peer: PeerId, message: Control) -> None:
        """Handle a control message about this roster. Messages from peers outside it are ignored."""
        state = self.state
        # A helper neither leads nor votes. It may only confirm a contribution, or leave.
        allowed = self.peers if isinstance(message, Receipt | Aborted) else state.members
        if peer not in allowed:
            return
        sender = self.peers.index(peer)
        state.presence.heard.add(sender)
        if isinstance(message, Reassign):
            self.reassigner.receive(sender, message)
        elif isinstance(message, Ballot):
            self.voter.learn(message, peer)
            if sender == state.presence.leader_order[0]:
                self._has_first_leader_acted = True
        elif isinstance(message, Doubt) and self.checker is not None:
            self.checker.hear_doubt(sender, message.average)
        elif isinstance(message, Receipt):
            sent, _ = self.carried
            state.meter.acknowledged(sender, message.size, state.now() - state.started, sent=sent)
        elif isinstance(message, Aborted):
            state.presence.gone.add(sender)
        state.changed.pulse()

    def learn(self, ballot: Ballot, sender: PeerId | None = None) -> None:
        """Record a proposed body and its votes. Raises :class:`PeerMisbehaved` if the body or a vote is invalid."""
        self.voter.learn(ballot, sender)

    def committed(self, commit: Commit) -> None:
        """End the round with a verified commit that a peer has sent."""
        self.voter.committed(commit)

    # --- what a finished round has shown

    def averaged(self, commit: Commit) -> list[bytes]:
        """Return the averaged chunks of a commit of this roster. All of them must be held."""
        return [self.state.averages.held[entry.hash] for entry in commit.body.chunks]

    def ballots(self) -> list[Ballot]:
        """Return the ballots with votes seen for this roster. A peer shows them when it joins the next round."""
        voted = (proposal for proposal in self.voter.proposals.values() if proposal.votes)
        return [Ballot(self.roster_id, proposal.body, proposal.sorted_votes()) for proposal in voted]

    def account(self) -> Account:
        """Return the traffic on this peer's link until the last average arrived, or until now if one is missing."""
        return self.work.traffic.account()

    @property
    def has_lost_reducer(self) -> bool:
        """Whether a partition was reassigned, or the round has no commit and one of its reducers is gone."""
        is_any_gone = not all(self.state.presence.is_alive(partition.reducer) for partition in self.roster.parts)
        return bool(self.state.reassigned) or (is_any_gone and not self.has_commit)

    def lacks_member(self, partition: Partition) -> bool:
        """Return whether the averages of a partition omit a member that its reducer had to wait for."""
        averages = self.state.averages
        digests = averages.chunks[partition.first : partition.first + partition.count]
        arrived = [averages.held[digest] for digest in digests if digest is not None]
        awaited = self.state.awaited_contributors()
        return any(not includes(data, member) for data in arrived if not is_empty(data) for member in awaited)

    def was_coordinator_idle(self) -> bool:
        """Return whether the coordinator was alive but neither proposed nor voted in time."""
        state = self.state
        coordinator = state.presence.leader_order[0]
        if self.peers[coordinator] != self.roster.coordinator:
            return False  # The coordinator may be slow, and does not lead.
        if coordinator == self.me or coordinator in self.voter.voters():
            return False
        if state.presence.silent_for(coordinator) > state.silence or self.services.messenger.epoch > state.started:
            return False  # The coordinator is gone, or this process was stalled.
        if state.has_commit and state.started + state.meter.committed_at > self.voter.signed_at + state.silence:
            return False  # Even with a proposal, the round had to wait for slow downlinks. Its own may be one of them.
        if coordinator in self.voter.overdue_voters():
            return True
        if state.now() - state.started < state.times.ideal + state.silence:
            return False  # It has cost the round no time, and may still have been receiving the averages.
        if self._has_first_leader_acted:
            return False
        has_reached_deadline = state.now() >= state.ends - waits.POLL(state.silence)
        # With several rounds in flight, a round can end before its turn to vote has come.
        had_time_to_vote = self._turn_at is not None and state.ends - self._turn_at > waits.VOTE(state.silence)
        return self._was_proposal_overdue or (has_reached_deadline and had_time_to_vote)

    def was_delayed_by_coordinator(self) -> bool:
        """Return whether the coordinator spoiled or delayed the round, as a reducer or with its link."""
        state = self.state
        coordinator = self.peers.index(PeerId(self.roster.coordinator))
        if coordinator == self.me:
            return False
        ended = state.now() if state.reducing else state.averages.whole_since
        # The time says nothing about the coordinator's link once it has died, or if this member's own link is slow.
        silent_for = state.presence.silent_for(coordinator)
        if silent_for > state.silence:
            ended = min(ended, state.now() - silent_for)
        has_delayed = ended - state.after_stall(state.started) > state.times.hindered and self.me not in state.slow
        return has_delayed or self.roster.coordinator in state.faults.spoilers or coordinator in state.presence.doubted


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
