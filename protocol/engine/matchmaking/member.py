"""The member's side of matchmaking: answer invitations, join one and wait for its signed roster.

:meth:`RoundMember.on_invite` runs when an invitation arrives, and only declines or queues it. The main loop then passes
a queued invitation to :meth:`RoundMember.join`. See docs/spec/protocol.md, Matchmaking.
"""

import asyncio

from atoll.protocol.averaging.in_flight import CALLS, Answer
from atoll.protocol.base import waits
from atoll.protocol.base.errors import PeerMisbehaved, ResourceError
from atoll.protocol.engine.rounds.round_runner import RoundRunner
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.shared.penalties import Role
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.engine.trigger.call_state import Invitation
from atoll.protocol.engine.trigger.coordination import Coordination
from atoll.protocol.engine.trigger.roster_review import EARLY, WASTEFUL, is_early, is_narrow
from atoll.protocol.rules.round_slots import reach, slot_after
from atoll.protocol.wire.control_messages import Aborted, Busy, Invite, Join, Refuse, Relayed, SignedRoster
from atoll.protocol.wire.messages import MAX_ROUND_GAP, Member, Roster, hash_of
from atoll.protocol.wire.transport import PeerId

GIVEN_UP = 2
"""How many invitations a coordinator may abandon quickly on one base. Each further one moves it back in the order."""


class RoundMember:
    """Handles invitations from other coordinators."""

    def __init__(
        self, context: Context, coordination: Coordination, island_control: IslandControl, runner: RoundRunner
    ) -> None:
        self._context = context
        self._head_tracker = coordination.head_tracker
        self._election = coordination.election
        self._trigger = coordination.trigger
        self._island_control = island_control
        self._call_state = coordination.call_state
        self._runner = runner
        self._transport = context.transport
        self._me = context.me
        self._manifest = context.manifest
        self._layout = context.layout
        self._island = context.island
        self._messenger = context.messenger
        self._flights = context.flights
        self._silence = context.silence
        self._wake = context.agenda.wake
        self._deferred: dict[PeerId, Invite] = {}
        """Invitations that build on a commit that this peer is about to apply."""
        self._entered: dict[tuple[PeerId, bytes], bytes] = {}
        """Maps the coordinator and nonce of recently accepted invitations to their bases. No invitation is accepted
        twice, because we could then sign one roster twice. Nonces can be copied, so the key names the sender."""

    # --- answering an invitation

    def on_invite(self, peer: PeerId, call: Invite) -> None:
        """Handle an invitation: decline it, defer it, or queue it for the main loop to accept."""
        if self._island is None or self._context.stopping:
            return
        answer = Answer.REFUSE if self._context.lacks else self._answer_to(peer, call)
        if answer is Answer.ENTER:
            self._consider(peer, call)
        elif answer is Answer.WAIT:
            self._defer(peer, call)
        else:
            self._decline(peer, call, answer)

    def _answer_to(self, peer: PeerId, invite: Invite) -> Answer:
        """Return the answer that follows from an invitation's base, round number and fragment.

        Raises:
            PeerMisbehaved: The fragment cannot have its turn on that base.
        """
        base = invite.base
        head = self._context.head
        if not base.round < invite.round <= base.round + MAX_ROUND_GAP:
            return Answer.REFUSE
        if not self._flights.knows(base, head):
            return self._flights.answer(base, 0, head)  # On an unknown base, the fragment does not matter.
        fragments = self._layout.fragments
        due = self._layout.due(base.outer_step)
        turns_ahead = (invite.fragment - due) % fragments
        if invite.fragment >= fragments or turns_ahead >= reach(base.outer_step, self._manifest):
            raise PeerMisbehaved(f"a call for fragment {invite.fragment} where {due} is due", peer)
        if not self._flights.is_concurrent:
            return Answer.ENTER
        return self._flights.answer(base, invite.fragment, head)

    def _consider(self, peer: PeerId, invite: Invite) -> None:
        """Queue an invitation that fits our head, if we accept its sender as coordinator and are free."""
        assert self._island is not None
        self._head_tracker.invited_at = self._context.head
        if self._head_tracker.needs_lost_state():
            return  # We must first regain a lost state. Stay silent, or the coordinator would count us as present.
        if (peer, invite.call) in self._entered:
            return  # A peer signs once per roster, so it enters each call only once.
        self._context.penalties.settle(peer, Role.CANDIDATE)
        is_training = self._island.progress().leased > 0
        # Refuse a call out of turn even if it only grants leases, because its commit would cancel the rightful call.
        if self._trigger.awaits_first_head() or not self._election.may_call(peer, training=is_training):
            self._send_refusal(peer, invite)
            return
        self._election.callers[peer] = None
        current_coordinator = self._call_state.coordinator
        own_call = self._call_state.calling
        if current_coordinator is None:
            self._queue(Invitation(peer, invite))
            self._wake.set()
        elif current_coordinator == self._me and own_call is not None and self._election.earlier(peer, self._me):
            # Abandon our matchmaking and join theirs.
            self._queue(Invitation(peer, invite))
            own_call.busy[peer] = peer
            own_call.changed.set()
        else:
            self._messenger.post(peer, Busy(invite.call, current_coordinator))

    def _queue(self, invitation: Invitation) -> None:
        """Queue an invitation. Of two coordinators the earlier in order wins, and the other is told that we are busy.

        A newer invitation from the same coordinator replaces the older one.
        """
        queued = self._call_state.invitation
        if queued is None or queued.coordinator == invitation.coordinator:
            self._call_state.invite(invitation)
        elif self._election.earlier(invitation.coordinator, queued.coordinator):
            self._call_state.invite(invitation)
            self._messenger.post(queued.coordinator, Busy(queued.call.call, invitation.coordinator))
        else:
            self._messenger.post(invitation.coordinator, Busy(invitation.call.call, queued.coordinator))

    def _decline(self, peer: PeerId, invite: Invite, answer: Answer) -> None:
        """Name the coordinator whose round in flight has the invitation's slot, or else refuse and name our head."""
        if answer is Answer.BUSY:
            flight = self._flights.at(slot_after(invite.base, invite.fragment, self._layout))
            if flight is not None:
                self._messenger.post(peer, Busy(invite.call, PeerId(flight.round.roster.coordinator)))
                return
        self._head_tracker.learn(peer, invite.base)
        self._send_refusal(peer, invite)

    def _send_refusal(self, coordinator: PeerId, invite: Invite) -> None:
        self._messenger.post(coordinator, Refuse(invite.call, self._context.head))

    def _defer(self, peer: PeerId, invite: Invite) -> None:
        """Defer an invitation until this peer has applied the commit that it builds on."""
        self._head_tracker.learn(peer, invite.base)
        self._deferred[peer] = invite
        asyncio.get_running_loop().call_later(waits.REPEAT(self._silence), self._expire_deferred, peer, invite)

    def _expire_deferred(self, peer: PeerId, invite: Invite) -> None:
        """Refuse a deferred invitation whose base commit has not arrived in time."""
        if self._deferred.get(peer) is invite:
            del self._deferred[peer]
            self._send_refusal(peer, invite)

    def retry_deferred(self) -> None:
        """Handle the deferred invitations again, now that the head has changed."""
        for peer in list(self._deferred):
            try:
                self.on_invite(peer, self._deferred.pop(peer))
            except PeerMisbehaved as error:
                self._context.refuse(peer, str(error))

    # --- joining the round

    async def join(self, invitation: Invitation) -> SignedRoster | None:
        """Accept an invitation, and return the coordinator's signed roster.

        If none comes or this peer rejects it, this returns None and training has resumed.
        """
        coordinator = invitation.coordinator
        invite = invitation.call
        if self._answer_to(coordinator, invite) is not Answer.ENTER:
            return None  # The invitation is out of date.
        self._election.penalise_idle_candidates(self._trigger.idle_before(coordinator))
        self._call_state.enter(coordinator, invite)
        self._remember_entered(coordinator, invite)
        must_withdraw = False
        try:
            own_entry = await self._island_control.enter(invite)
            must_withdraw = True
            self._send_relayed_share(coordinator)
            signed_roster = await self._await_roster(coordinator, Join(invite.call, own_entry, self._flights.seen()))
            if signed_roster is not None and self._review(coordinator, invite, own_entry, signed_roster.roster):
                must_withdraw = False  # From here on, the round resumes the island.
                return signed_roster
        except ResourceError as error:
            await self._trigger.yield_coordination(error)
            self._send_refusal(coordinator, invite)
        finally:
            if must_withdraw:
                self._call_state.stop_waiting()
                await self._island_control.withdraw(invite)
        return None

    def _remember_entered(self, coordinator: PeerId, invite: Invite) -> None:
        self._entered[(coordinator, invite.call)] = invite.base.id
        # With one round at a time, each new head clears the table instead.
        if len(self._entered) > CALLS and self._flights.is_concurrent:
            oldest = next(iter(self._entered))
            del self._entered[oldest]

    def _send_relayed_share(self, coordinator: PeerId) -> None:
        """Tell the coordinator how many of our connections need the relay, which its cost model takes into account."""
        if not self._manifest.round.helpers:
            return
        share = self._transport.relayed_share()
        if share is not None:
            self._messenger.post(coordinator, Relayed(share))

    async def _await_roster(self, coordinator: PeerId, entry: Join) -> SignedRoster | None:
        """Send our entry and wait for the roster. Return None if the coordinator gives up or takes too long."""
        future_roster = self._call_state.signed
        invite = self._call_state.awaited
        assert future_roster is not None
        assert invite is not None
        entered_at = self._transport.now()
        sent_at = entered_at
        self._messenger.post(coordinator, entry)
        while not future_roster.done():
            if self._transport.now() - sent_at > self._silence:
                # Repeat the entry. A restarted coordinator has forgotten its call, and answers by releasing us.
                sent_at = self._transport.now()
                self._messenger.post(coordinator, entry)
            waited = self._transport.now() - entered_at
            is_silent = self._messenger.silent_for(coordinator, entered_at) > self._silence
            if is_silent or waited > waits.ROSTER(self._silence):
                if is_silent:
                    self._messenger.give_up(coordinator)
                else:
                    self._election.note_wasted_wait(coordinator, self._seconds_since(entered_at))
                    self._send_refusal(coordinator, invite)
                self._election.demote(coordinator)
                self._log_failed_call("its coordinator sent no list of members")
                return None
            await self._wait_for_news(future_roster)
        signed_roster = future_roster.result()
        if signed_roster is None and self._call_state.failed:
            self._blame_for_failed_call(coordinator, invite, self._seconds_since(entered_at))
        return signed_roster

    async def _wait_for_news(self, future_roster: asyncio.Future[SignedRoster | None]) -> None:
        """Wait a little for the roster. Other rounds in flight are finished here, because the main loop is waiting."""
        if not self._flights.is_concurrent:
            await asyncio.wait([future_roster], timeout=waits.POLL(self._silence))
            return
        self._wake.clear()
        await self._runner.finish_other_rounds()
        if not future_roster.done():
            await self._wake.wait(waits.POLL(self._silence))

    def _blame_for_failed_call(self, coordinator: PeerId, invite: Invite, waited: float) -> None:
        """Count the ``waited`` seconds against a coordinator. It moves back if it has released us late or often."""
        self._election.note_wasted_wait(coordinator, waited)
        if not self._call_state.was_released:
            return
        if waited > waits.GIVES_UP(self._silence):
            self._election.demote(coordinator)
            self._log_failed_call("its coordinator abandoned it late")
            return
        # Without this count, a peer that keeps inviting and giving up would stay ahead of all honest coordinators.
        callers_on_base = [caller for (caller, _), base_id in self._entered.items() if base_id == invite.base.id]
        if callers_on_base.count(coordinator) > GIVEN_UP:
            self._election.demote(coordinator)

    def _log_failed_call(self, reason: str) -> None:
        self._context.events("void", round=self._context.last_round + 1, roster="", reason=reason)

    def _seconds_since(self, began: float) -> float:
        """Return the seconds since ``began``, or since this process last stalled if that is later."""
        return self._transport.now() - max(began, self._messenger.epoch)

    # --- judging the roster

    def _review(self, coordinator: PeerId, invite: Invite, own_entry: Member, roster: Roster) -> bool:
        """Return whether this peer stays in a valid roster. A coordinator that signed it unfairly is penalised."""
        listed_entry = next((member for member in roster.members if member.peer == self._me), None)
        if listed_entry != own_entry or roster.base != invite.base:
            self._context.refuse(coordinator, "it signed a roster that misstates this peer's entry")
            return False
        objection = self._objection(roster)
        if objection:
            self._leave(roster, objection)
            return False
        # If the roster is only somewhat early, we penalise its coordinator but stay. Honest rounds can look early too.
        self._election.judge_timing(coordinator, due=not self._is_premature(roster, EARLY))
        return True

    def _objection(self, roster: Roster) -> str:
        """Return why this peer leaves a valid roster, or an empty string."""
        if self._manifest.round.contributors > 1 and self._is_premature(roster, WASTEFUL):
            return "it was called far too early"
        has_work = any(member.weight for member in roster.members if member.peer == self._me)
        # The objection to a narrow roster expires, because the omitted nodes may have left without our noticing yet.
        still_objects = self._election.ready_for() < waits.OBJECTION(self._silence)
        if has_work and still_objects and is_narrow(self._context, roster.members, roster.coordinator):
            return "it leaves out most of the nodes that train"
        return ""

    def _is_premature(self, roster: Roster, share: float) -> bool:
        """Return whether a roster has less than ``share`` of a round's work, while this peer is still doing its part.

        Only a peer that is still training can tell. If we are ready or paused, the roster may be small just because
        the other members are paused, which is not the coordinator's fault.
        """
        assert self._island is not None
        is_working = self._election.ready_since is None and not self._island.is_paused
        return is_working and is_early(self._context, roster.members, share)

    def _leave(self, roster: Roster, reason: str) -> None:
        """Tell a roster's peers that we leave it, and penalise its coordinator."""
        coordinator = PeerId(roster.coordinator)
        roster_id = hash_of(roster)
        self._messenger.post_all(map(PeerId, roster.peers), Aborted(roster_id, reason))
        self._election.demote(coordinator)
        self._context.penalties.impose(coordinator, Role.COORDINATOR, reason)
        self._context.events("void", round=roster.round, roster=roster_id.hex(), reason=reason)

    # --- forgetting

    def new_head(self) -> None:
        """Forget the invitations of the previous base, except in a run with several rounds in flight."""
        if self._flights.is_concurrent:
            return
        self._entered.clear()
        invitation = self._call_state.take_invitation()
        if invitation is not None and invitation.call.base == self._context.head:
            self._call_state.invite(invitation)  # It arrived while this peer was applying the commit.
            self._election.callers[invitation.coordinator] = None

    def forget(self, peer: PeerId) -> None:
        self._deferred.pop(peer, None)
