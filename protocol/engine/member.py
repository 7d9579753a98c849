"""The member's side of matchmaking: answer invitations, join one and wait for its sealed roster.

See docs/spec/protocol.md, Call and seal.
"""

from __future__ import annotations

import asyncio

from atoll.protocol.averaging.in_flight import CALLS, Answer
from atoll.protocol.averaging.island import Snapshot
from atoll.protocol.base import waits
from atoll.protocol.base.errors import PeerMisbehaved, ResourceError
from atoll.protocol.rules.round_slots import place, reach
from atoll.protocol.wire.control_messages import Busy, Call, Enter, Refuse, Relayed, Sealed, Voided
from atoll.protocol.wire.messages import MAX_ROUND_GAP, Member, Seal, hash_of
from atoll.protocol.wire.transport import PeerId

from .call_state import CallState, Invitation
from .conduct.penalties import Role
from .conduct.roster_review import EARLY, WASTEFUL, is_early, is_narrow
from .context import Context
from .head_tracker import HeadTracker
from .island_control import IslandControl
from .leader_election import LeaderElection
from .round_runner import RoundRunner
from .round_trigger import RoundTrigger

GIVEN_UP = 2
"""How many invitations a coordinator may abandon on one base, however quickly, before each counts against it."""
GIVES_UP = waits.GIVES_UP.times  # The released name.


class RoundMember:
    """Handles invitations from other coordinators."""

    def __init__(
        self,
        core: Context,
        heads: HeadTracker,
        succession: LeaderElection,
        timing: RoundTrigger,
        training: IslandControl,
        engagement: CallState,
        rounds: RoundRunner,
    ) -> None:
        self._context = core
        self._head_tracker = heads
        self._election = succession
        self._trigger = timing
        self._island_control = training
        self._call_state = engagement
        self._runner = rounds
        self._transport = core.transport
        self._me = core.me
        self._manifest = core.manifest
        self._layout = core.layout
        self._island = core.island
        self._messenger = core.messenger
        self._flights = core.flights
        self._events = core.events
        self._silence = core.silence
        self._refuse = core.refuse
        self._wake = core.agenda.wake
        self._parked: dict[PeerId, Call] = {}
        """Invitations that build on a commit that this peer is about to apply."""
        self._entered: dict[tuple[PeerId, bytes], bytes] = {}
        """Maps the coordinator and nonce of recently accepted invitations to their bases. None is accepted twice, or we
        could sign one roster twice. The key includes the coordinator because any invited peer can reuse the nonce."""

    def called(self, peer: PeerId, call: Call) -> None:
        """Handle an invitation: decline it, defer it, or queue it for the main loop to accept."""
        if self._island is None or self._context.stopping:
            return
        answer = self._answer_to(peer, call) if not self._context.lacks else Answer.REFUSE
        if answer is Answer.WAIT:
            self._head_tracker.learn(peer, call.base)
            self._parked[peer] = call
            asyncio.get_running_loop().call_later(waits.REPEAT(self._silence), self._unpark, peer, call)
            return
        if answer is not Answer.ENTER:
            if (
                answer is Answer.BUSY
                and (flight := self._flights.at(place(call.base, call.fragment, self._layout))) is not None
            ):
                self._messenger.post(peer, Busy(call.call, PeerId(flight.round.seal.coordinator)))
                return
            self._head_tracker.learn(peer, call.base)
            self._messenger.post(peer, Refuse(call.call, self._context.head))
            return
        if self._head_tracker.owes():
            return  # Send no refusal, because a peer that answers at this head would count towards the quorum.
        invitation = Invitation(peer, call)
        if (peer, call.call) in self._entered:
            return
        self._context.penalties.settle(peer, Role.CANDIDATE)
        training = not call.leases and self._island.progress().leased > 0
        if self._trigger.looks_for_the_run() or not self._election.may_call(peer, training=training):
            self._messenger.post(peer, Refuse(call.call, self._context.head))
            return
        self._election.callers[peer] = None
        if self._call_state.whose is not None:
            mine = self._call_state.whose == self._me and self._call_state.calling is not None
            if mine and self._election.earlier(peer, self._me):
                # The other coordinator is earlier in order, so abandon our matchmaking and join theirs.
                self._invite(invitation)
                assert self._call_state.calling is not None
                self._call_state.calling.busy[peer] = peer
                self._call_state.calling.changed.set()
            else:
                self._messenger.post(peer, Busy(call.call, self._call_state.whose))
            return
        self._invite(invitation)
        self._wake.set()

    def _unpark(self, peer: PeerId, call: Call) -> None:
        """Refuse a deferred invitation whose base commit has not arrived in time."""
        if self._parked.get(peer) is call:
            del self._parked[peer]
            self._messenger.post(peer, Refuse(call.call, self._context.head))

    def _answer_to(self, peer: PeerId, call: Call) -> Answer:
        """Decide how to respond to an invitation. Raises :class:`PeerMisbehaved` if it is not allowed on its base."""
        if not call.base.round < call.round <= call.base.round + MAX_ROUND_GAP:
            return Answer.REFUSE
        if not self._flights.knows(call.base, self._context.head):
            return self._flights.answer(call.base, 0, self._context.head)
        due, most = self._layout.due(call.base.outer_step), reach(call.base.outer_step, self._manifest)
        if call.fragment >= self._layout.fragments or (call.fragment - due) % self._layout.fragments >= most:
            raise PeerMisbehaved(f"a call for fragment {call.fragment} where {due} is due", peer)
        if not self._flights.several:
            return Answer.ENTER
        return self._flights.answer(call.base, call.fragment, self._context.head)

    def _invite(self, invitation: Invitation) -> None:
        """Queue an invitation. Of two coordinators the earlier in order wins, and the other is told that we are busy.

        A newer invitation from the same coordinator replaces the older one.
        """
        held = self._call_state.invitation
        self._call_state.invite(invitation)
        if held is None or held.coordinator == invitation.coordinator:
            return
        if not self._election.earlier(invitation.coordinator, held.coordinator):
            self._call_state.invite(held)
            held, invitation = invitation, held
        self._messenger.post(held.coordinator, Busy(held.call.call, invitation.coordinator))

    async def take_part(self, invitation: Invitation) -> None:
        """Accept an invitation, wait for the sealed roster and take part in the round."""
        coordinator, call = invitation.coordinator, invitation.call
        if self._answer_to(coordinator, call) is not Answer.ENTER:
            return  # The invitation is out of date.
        self._election.pass_over(self._trigger.idle_before(coordinator))
        self._call_state.enter(coordinator, call)
        self._entered[(coordinator, call.call)] = call.base.id
        if len(self._entered) > CALLS and self._flights.several:
            del self._entered[next(iter(self._entered))]
        entered: tuple[Member, Snapshot] | None = None
        try:
            entered = await self._island_control.enter(call)
            if self._manifest.round.helpers and (share := self._transport.relayed_share()) is not None:
                self._messenger.post(coordinator, Relayed(share))
            sealed = await self._await_seal(coordinator, Enter(call.call, entered[0], self._flights.seen()))
            if sealed is not None:
                mine = next((m for m in sealed.seal.members if m.peer == self._me), None)
                if mine != entered[0] or sealed.seal.base != call.base:
                    self._refuse(coordinator, "it sealed a roster that misstates this peer's entry")
                elif reason := self._objection(sealed.seal):
                    self._leave(sealed.seal, reason)
                else:
                    self._election.sealed(coordinator, due=not self._is_premature(sealed.seal, EARLY))
                    snapshot, entered = entered[1], None
                    await self._runner.run(sealed, snapshot)
        except ResourceError as error:
            await self._trigger.stand_back(error)
            self._messenger.post(coordinator, Refuse(call.call, self._context.head))
        finally:
            self._call_state.wait_no_more()
            if entered is not None:
                await self._island_control.withdraw(call)
            self._call_state.be_free()

    async def _await_seal(self, coordinator: PeerId, entry: Enter) -> Sealed | None:
        """Send our entry and wait for the roster. Return None if the coordinator gives up or takes too long."""
        assert self._call_state.sealed is not None
        entered = sent_at = self._transport.now()
        self._messenger.post(coordinator, entry)
        while not self._call_state.sealed.done():
            if self._transport.now() - sent_at > self._silence:
                # A coordinator that has restarted is not silent. It releases us once it hears of its forgotten call.
                sent_at = self._transport.now()
                self._messenger.post(coordinator, entry)
            waited = self._transport.now() - entered
            silent = self._messenger.silent_for(coordinator, entered)
            if silent > self._silence or waited > waits.SEAL(self._silence):
                if silent <= self._silence:
                    self._election.held(coordinator, self._since(entered))
                    assert self._call_state.awaited is not None
                    self._messenger.post(coordinator, Refuse(self._call_state.awaited.call, self._context.head))
                self._election.void(coordinator)
                self._events("void", round=self._context.last_round + 1, roster="", reason="no seal came")
                return None
            if not self._flights.several:
                await asyncio.wait([self._call_state.sealed], timeout=waits.POLL(self._silence))
                continue
            self._wake.clear()
            await self._runner.land_beside()
            if not self._call_state.sealed.done():
                await self._wake.wait(waits.POLL(self._silence))
        sealed = self._call_state.sealed.result()
        if sealed is None and self._call_state.failed:
            held = self._since(entered)
            self._election.held(coordinator, held)
            late = held > waits.GIVES_UP(self._silence)
            # Without this count, a peer that keeps inviting and giving up would stay ahead of all honest coordinators.
            assert self._call_state.awaited is not None
            here = coordinator, self._call_state.awaited.base.id
            often = sum((peer, base) == here for (peer, _), base in self._entered.items()) > GIVEN_UP
            if self._call_state.given_up and (late or often):
                self._election.void(coordinator)
            if self._call_state.given_up and late:
                self._events(
                    "void", round=self._context.last_round + 1, roster="", reason="its coordinator abandoned it late"
                )
        return sealed

    def _since(self, began: float) -> float:
        """Return the seconds since ``began``, or since this process last stalled if that is later."""
        return self._transport.now() - max(began, self._messenger.epoch)

    def _objection(self, seal: Seal) -> str:
        """Return why this peer leaves a valid roster, or an empty string."""
        if self._manifest.round.contributors > 1 and self._is_premature(seal, WASTEFUL):
            return "it was called far too early"
        # Departures are noticed late, so this objection ends after a while.
        has_work = any(member.weight for member in seal.members if member.peer == self._me)
        is_recent = self._election.ready_for() < waits.OBJECTION(self._silence)
        if has_work and is_recent and is_narrow(self._context, seal.members):
            return "it leaves out most of the nodes that train"
        return ""

    def _is_premature(self, seal: Seal, share: float) -> bool:
        """Return whether a roster is early although this peer is still working on its part.

        Paused members bring little too, so a roster that waits for nobody else is no evidence of a fault.
        """
        assert self._island is not None
        is_busy = self._election.ready_since is None and not self._island.is_paused
        return is_busy and is_early(self._context, seal.members, share)

    def _leave(self, seal: Seal, reason: str) -> None:
        coordinator, roster_id = PeerId(seal.coordinator), hash_of(seal)
        self._messenger.post_all(map(PeerId, seal.peers), Voided(roster_id, reason))
        self._election.void(coordinator)
        self._context.penalties.impose(coordinator, Role.COORDINATOR, reason)
        self._events("void", round=seal.round, roster=roster_id.hex(), reason=reason)

    def new_head(self) -> None:
        """Forget the invitations of the previous base."""
        if not self._flights.several:
            self._entered.clear()
            invitation = self._call_state.take_invitation()
            if invitation is not None and invitation.call.base == self._context.head:
                self._call_state.invite(invitation)  # It arrived while this peer was applying the commit.
                self._election.callers[invitation.coordinator] = None

    def unpark(self) -> None:
        """Handle the deferred invitations again, now that the head has changed."""
        for peer in list(self._parked):
            try:
                self.called(peer, self._parked.pop(peer))
            except PeerMisbehaved as error:
                self._refuse(peer, str(error))

    def forget(self, peer: PeerId) -> None:
        self._parked.pop(peer, None)


EnteringCalls = RoundMember  # The released name.
