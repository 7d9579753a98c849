"""The coordinator's side of matchmaking: invite peers, collect answers and sign the roster.

Start at :meth:`Coordinator.call`. A peer takes part in the round if it is invited (``_choose`` and ``_invite``), and
enters in time (``_collect``). The coordinator may still give the call up, and then releases the peers that have
entered. See docs/spec/protocol.md, Matchmaking.
"""

import asyncio
import contextlib
from collections.abc import Collection

from atoll.protocol.averaging.roster_builder import Calling, JoinBallots, make_roster
from atoll.protocol.base import waits
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.diloco.round_schedule import PAUSED
from atoll.protocol.engine.catch_up import CatchUp
from atoll.protocol.engine.commits.commit_inbox import CommitInbox
from atoll.protocol.engine.rounds.round_runner import RoundRunner
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.shared.penalties import Role
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.engine.trigger.coordination import Coordination
from atoll.protocol.engine.trigger.roster_review import EARLY, is_early, is_narrow
from atoll.protocol.engine.trigger.who_calls import Due, seats_for_newcomers
from atoll.protocol.rules.commits import lacks_contributors
from atoll.protocol.wire.connection import has_relay
from atoll.protocol.wire.control_messages import (
    Assist,
    Busy,
    Heard,
    Invite,
    Join,
    Refuse,
    Release,
    Report,
    SignedRoster,
)
from atoll.protocol.wire.messages import Member, hash_of, roster_signing_bytes
from atoll.protocol.wire.transport import PeerId

CAUTION = 1.1
"""The coordinator's margin on :data:`..trigger.roster_review.EARLY`. Members penalise the coordinator of a roster with
less than 50 % of a round's work, so a coordinator requires 55 % before it signs."""


class Coordinator:
    """Runs the matchmaking for rounds that this peer coordinates."""

    def __init__(
        self,
        context: Context,
        coordination: Coordination,
        island_control: IslandControl,
        inbox: CommitInbox,
        runner: RoundRunner,
        catch_up: CatchUp,
    ) -> None:
        self._context = context
        self._head_tracker = coordination.head_tracker
        self._election = coordination.election
        self._peer_progress = coordination.peer_progress
        self._trigger = coordination.trigger
        self._island_control = island_control
        self._call_state = coordination.call_state
        self._inbox = inbox
        self._runner = runner
        self._catch_up = catch_up
        self._transport = context.transport
        self._me = context.me
        self._manifest = context.manifest
        self._layout = context.layout
        self._messenger = context.messenger
        self._directory = context.directory
        self._penalties = context.penalties
        self._silence = context.silence
        self._awaited_head_check: asyncio.Task[None] | None = None
        """The last check of better heads that one of our matchmakings waited for."""
        self._undecided_call: Calling | None = None
        """Our call from its start until it is signed or given up. It takes no answers during the last part of that."""

    async def call(self, due: Due) -> SignedRoster | None:
        """Invite peers, collect their answers and return the signed roster.

        Without a roster, this returns None and training has resumed.
        """
        began = self._transport.now()
        idle_candidates = self._trigger.idle_before(self._me)
        live = self._peer_progress.live()
        own_report = live.pop(self._me)
        chosen = self._choose(due, live, began)
        calling, invite = self._invite(chosen, live, leases=due is Due.LEASES)
        self._undecided_call = calling
        self._trigger.back_off(began)
        keep_alives = asyncio.get_running_loop().create_task(self._send_keep_alives(calling))
        must_withdraw = False
        try:
            own_entry = await self._island_control.enter(invite)
            must_withdraw = True
            await self._collect(calling, invite, own_entry, live, began)
            self._call_state.end_call()
            self._drop_departed(calling)
            if self._should_yield(calling, over=True):
                return None
            if self._election.has_lost_relay(calling, is_first_call=self._trigger.is_first_call):
                self._withdraw_invitation(calling)
                return None
            # Blame the candidates ahead of us only now: had we yielded, another peer would have called after all.
            self._election.penalise_idle_candidates(idle_candidates)
            if await self._may_sign_roster(calling, invite, own_entry, chosen):
                self._undecided_call = None
                signed = self._sign_roster(calling, own_entry)
                self._trigger.note_roster()
                if due is Due.LEASES:
                    self._note_lease_round({peer: live[peer] for peer in chosen} | {self._me: own_report}, began)
                must_withdraw = False  # From here on, the round resumes the island.
                return signed
        except ResourceError as error:
            self._withdraw_invitation(calling)
            await self._trigger.yield_coordination(error)
        finally:
            keep_alives.cancel()
            self._undecided_call = None
            self._call_state.end_call()
            self._release(calling)
            if must_withdraw:
                await self._island_control.withdraw(invite)
        return None

    # --- whom to invite

    def _choose(self, due: Due, live: dict[PeerId, Report], now: float) -> list[PeerId]:
        """Return the live peers whose turn it is, as many as fit in a group with us."""
        seats = self._manifest.round.max_group - 1
        in_turn = self._context.rosters.in_turn(live, self._context.fragment)
        # In a run with seats, such as a hosted one, the order stays as it is. In other runs, peers without samples are
        # last in turn but get samples only in a round, so they are moved forward.
        if not self._manifest.has_seats:
            if due is Due.LEASES:
                in_turn = self._needy_first(in_turn, live, now)
            elif len(in_turn) > seats:
                in_turn = self._with_newcomers(in_turn, live, now)
        return in_turn[:seats]

    def _note_lease_round(self, invited: dict[PeerId, Report], now: float) -> None:
        """Make each invited peer without samples wait for its next lease-only round, even if it did not join."""
        for peer, report in invited.items():
            if not report.leased:
                self._trigger.called_for(peer, now)

    def _needy_first(self, in_turn: list[PeerId], live: dict[PeerId, Report], now: float) -> list[PeerId]:
        """Move the peers without samples to the front, and among them those that have not just been given a lease."""

        def sort_key(peer: PeerId) -> tuple[bool, bool]:
            has_samples = live[peer].leased > 0
            is_backed_off = not self._trigger.may_call_for(peer, now)
            return has_samples, is_backed_off

        return sorted(in_turn, key=sort_key)

    def _with_newcomers(self, in_turn: list[PeerId], live: dict[PeerId, Report], now: float) -> list[PeerId]:
        """Move a few peers without samples to the front, when more peers are live than fit in a group.

        Seats normally go to peers with tokens, but a peer gets samples only by being in a round. An eighth
        of the seats, and at least one, therefore goes to randomly chosen peers without samples that would otherwise be
        left out. If there is only one seat, they get it in half of the rounds.
        """
        seats = self._manifest.round.max_group - 1
        random = self._transport.random
        left_out = in_turn[seats:]
        newcomers = [peer for peer in left_out if not live[peer].leased and self._trigger.may_call_for(peer, now)]
        reserved = seats_for_newcomers(self._manifest.round.max_group)
        if seats <= 1 and random.random() >= 0.5:
            reserved = 0
        drawn = random.sample(newcomers, min(reserved, len(newcomers)))
        for peer in drawn:
            self._trigger.called_for(peer, now)
        return drawn + [peer for peer in in_turn if peer not in drawn]

    def _invite(self, chosen: list[PeerId], live: dict[PeerId, Report], *, leases: bool) -> tuple[Calling, Invite]:
        """Invite the chosen peers, and offer the remaining seats to peers that have not reported.

        Returns:
            The record in which the answers are collected, and the invitation.
        """
        head = self._context.head
        unreported = [peer for peer in self._directory.candidates() if peer not in live]
        reachable = [peer for peer in unreported if not self._messenger.failing(peer)]
        invited = [*chosen, *reachable][: self._manifest.round.max_group - 1]  # We take a seat ourselves.
        fragment = self._layout.due(head.outer_step) if leases else self._context.fragment
        calling = Calling(
            nonce=self._transport.nonce(),
            round=self._context.next_round,
            base=head,
            expected={peer for peer in invited if peer in live or self._head_tracker.is_here(peer)},
            invited=invited,
            leases=leases,
            fragment=fragment,
            seen=JoinBallots(self._manifest, self._layout, self._context.signer),
        )
        self._call_state.begin_call(calling)
        invite = Invite(calling.nonce, calling.round, fragment, head, leases)
        self._messenger.post_all(invited, invite)
        if self._manifest.round.helpers and not leases:
            self._invite_helpers(calling, invite)
        return calling, invite

    def _invite_helpers(self, calling: Calling, invite: Invite) -> None:
        offered = self._directory.helpers()
        if not offered:
            return
        self._transport.random.shuffle(offered)
        unfit = self._runner.excluded_reducers()
        helpers = self._runner.ratings.choose(peer for peer in offered if peer not in unfit)
        calling.helpers = dict.fromkeys(helpers)
        self._messenger.post_all(calling.helpers, invite)

    # --- the answers

    def on_answer(self, peer: PeerId, message: Join | Busy | Refuse) -> None:
        """Handle a peer's answer to our current invitation or to an earlier one."""
        calling = self._call_state.calling
        if not isinstance(message, Busy):
            self._penalties.excuse(peer, Role.MEMBER)
        if calling is None or calling.nonce != message.call:
            # That call is over, so a peer that joins it now must not wait for a roster.
            if isinstance(message, Join) and not self._may_be_signed(peer, message):
                self._messenger.post(peer, Release(message.call))
            return
        match message:
            case Join():
                self._admit(calling, peer, message)
            case Busy():
                calling.busy[peer] = PeerId(message.coordinator)
                calling.changed.set()
            case Refuse():
                self._head_tracker.learn(peer, message.head)
                calling.entered.pop(peer, None)  # The peer may have joined and then given up waiting for the roster.
                calling.helpers.pop(peer, None)
                if message.head == calling.base and peer in calling.invited:
                    calling.refused.add(peer)
                calling.answer(peer)

    def _may_be_signed(self, peer: PeerId, entry: Join) -> bool:
        """Return whether a member only repeats its entry, while we are deciding whether to sign its roster."""
        calling = self._undecided_call
        return calling is not None and calling.nonce == entry.call and peer in calling.entered

    def _admit(self, calling: Calling, peer: PeerId, message: Join) -> None:
        """Add a peer to the roster, or release it if its entry is invalid."""
        entry = message.member
        max_weight = 0 if calling.leases else self._manifest.round.weight_cap
        if entry.peer != peer or entry.weight > max_weight:
            self._context.refuse(peer, f"it joins with weight {entry.weight}, but the limit is {max_weight}")
        elif not self._manifest.admits_member(entry):
            self._context.refuse(peer, "it joins without a valid badge")
        else:
            calling.enter(peer, message)
            return
        self._messenger.post(peer, Release(message.call))
        calling.answer(peer)

    def on_helper_offer(self, peer: PeerId, message: Assist) -> None:
        """Handle a helper's answer to our current invitation."""
        calling = self._call_state.calling
        if calling is not None and calling.nonce == message.call and peer in calling.helpers:
            calling.helpers[peer] = message.rate
            calling.changed.set()

    async def _collect(
        self, calling: Calling, invite: Invite, own_entry: Member, live: dict[PeerId, Report], began: float
    ) -> None:
        """Wait until the invited peers have answered, their time is up, or the call has become pointless."""
        now = self._transport.now
        frozen_at = now()
        slowest_step = max((report.step_time for report in live.values()), default=0.0)
        deadline = self._answer_deadline(invite, began, frozen_at, slowest_step)
        repeat_at = frozen_at + waits.QUICK_POLL(self._silence)
        while now() < (until := self._awaited_until(calling, began, deadline)) and not self._context.stopping:
            calling.changed.clear()
            await self._runner.finish_other_rounds()
            if self._inbox.overtakes(invite.base, invite.fragment) or self._should_yield(calling):
                return
            for peer in calling.expected - calling.answered:
                step_time = live[peer].step_time if peer in live else slowest_step
                is_late = now() - frozen_at > waits.SLOW_ANSWER(self._silence) + step_time
                has_failed = self._has_failed(peer, live, began, is_late=is_late)
                if has_failed or (is_late and self._can_do_without(peer, live, calling, own_entry)):
                    calling.answer(peer)
            if now() >= repeat_at:
                # Invite the busy peers again, in case their other coordinator has released them.
                repeat_at = now() + waits.QUICK_POLL(self._silence)
                self._messenger.post_all(list(calling.busy), invite)
            until_next_look = min(repeat_at, until) - now()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(until_next_look, waits.INSTANT(self._silence))):
                    await calling.changed.wait()
        self._blame_unanswered(calling, heard_after=(began + deadline) / 2)

    def _awaited_until(self, calling: Calling, began: float, deadline: float) -> float:
        """Return when the call ends if no further answer comes.

        The expected peers have until the deadline. Helpers, and peers that seem to be elsewhere, get a moment.
        """
        if not calling.complete():
            return deadline
        undecided = [peer for peer in calling.invited if peer not in calling.answered and peer not in calling.busy]
        others = [peer for peer in undecided if not self._is_silent(peer)]
        others += [peer for peer, rate in calling.helpers.items() if rate is None]
        if all(map(self._messenger.failing, others)):
            return began
        return began + waits.BRIEF(self._silence)

    def _answer_deadline(self, invite: Invite, began: float, frozen_at: float, slowest_step: float) -> float:
        """Return the time until which answers are awaited. Our own island was frozen at ``frozen_at``."""
        if invite.leases:
            return began + waits.LEASE_CALL(self._silence)
        # A peer answers only after its current sequence, which can outlast the failure timeout. Allow two inner steps.
        answer_seconds = self._silence + 2 * slowest_step
        deadline = began + min(answer_seconds, waits.LONGEST_CALL(self._silence))
        # Freezing a large model can use up that time, here and at the invited peers, so allow some after our freeze.
        return max(deadline, frozen_at + waits.REPEAT(self._silence))

    def _has_failed(self, peer: PeerId, live: dict[PeerId, Report], began: float, *, is_late: bool) -> bool:
        """Return whether an invitation cannot have arrived, or the invited peer has fallen silent."""
        is_failing = self._messenger.failing(peer)
        if not self._is_silent(peer):
            # A peer that has just restarted gets the invitation on a new stream.
            return is_failing and self._transport.now() - began >= waits.BRIEF(self._silence)
        # Silence counts only if the peer should be sending to us: it reports to us, it acknowledges our reports as an
        # earlier candidate, or its answer is overdue.
        return is_failing or peer in live or self._election.earlier(peer, self._me) or is_late

    def _can_do_without(self, peer: PeerId, live: dict[PeerId, Report], calling: Calling, own_entry: Member) -> bool:
        """Return whether a peer whose answer is late is given up before the deadline."""
        if peer in calling.busy and self._penalties.has(calling.busy[peer], Role.COORDINATOR):
            return True  # An honest coordinator would have released it by now.
        return self._may_never_answer(peer, live) and self._is_quorum(calling, own_entry)

    def _is_silent(self, peer: PeerId) -> bool:
        # Silence counts from the peer's last message, which may predate the invitation.
        return self._messenger.silent_for(peer, float("-inf")) > self._silence

    def _may_never_answer(self, peer: PeerId, live: dict[PeerId, Report]) -> bool:
        """Return whether a peer is awaited only briefly once the round has a quorum.

        A slow peer's answer may be stuck behind the traffic of the last round, and a penalised peer has ignored
        invitations before. A peer that sends us no reports may not accept us as coordinator, and one that has passed
        its turn may have no trainer. One that has samples but no tokens may be leaving, as after yielding its seat.
        """
        if peer not in live:
            return True
        has_stopped = live[peer].leased > 0 and not live[peer].tokens
        has_failed_before = peer in self._election.demotions or self._penalties.has(peer, Role.MEMBER)
        return has_stopped or has_failed_before or peer in self._election.slow

    def _blame_unanswered(self, calling: Calling, heard_after: float) -> None:
        """Stop relying on the peers that were heard late in the call, but have not answered it.

        Such peers are still invited, but for a while are awaited only briefly. Slow members are not blamed. Nor is a
        peer that fell silent, because it may be suspended or cut off.
        """
        for peer in calling.expected - calling.answered - calling.busy.keys():
            if self._messenger.heard(peer) > heard_after and peer not in self._election.slow:
                self._penalties.miss(peer, Role.MEMBER, "it has ignored an invitation")
                calling.unanswered.add(peer)

    async def _send_keep_alives(self, calling: Calling) -> None:
        """Send keep-alives to the peers that joined, until the roster is signed.

        They may hear nothing else from us, because their reports may go to other candidates, and our own inner step or
        a late member can take longer than the failure timeout.
        """
        while True:
            await asyncio.sleep(waits.KEEP_ALIVE(self._silence))
            self._messenger.post_all(calling.entered, Heard(self._context.head, self._context.last_round))

    # --- whether to sign

    def _drop_departed(self, calling: Calling) -> None:
        """Leave out the peers whose tickets have ended since they joined. The round would have to wait for them."""
        admits = self._transport.admission.admits
        calling.entered = {peer: member for peer, member in calling.entered.items() if admits(peer)}

    def _should_yield(self, calling: Calling, *, over: bool = False) -> bool:
        """Return whether we should yield to an earlier candidate, which has invited us or the peers that we invited.

        ``over`` says that the wait for answers has ended.
        """
        return self._call_state.invitation is not None or self._election.should_yield(calling, over=over)

    def _withdraw_invitation(self, calling: Calling) -> None:
        """Withdraw our invitation, and let the next candidate call."""
        self._messenger.post_all(calling.entered, Refuse(calling.nonce, self._context.head))
        self._election.step_down()

    async def _may_sign_roster(self, calling: Calling, invite: Invite, own_entry: Member, chosen: list[PeerId]) -> bool:
        """Act on what the answers have shown, and return whether the peers that joined should have their round."""
        self._election.note_busy(calling)
        # Votes kept from an aborted round may add up to a commit on this base. That commit then replaces our round.
        calling.seen.add(self._context.flights.seen())
        if any(self._inbox.merge(ballot) for ballot in calling.seen.ballots()):
            return False
        if not self._is_quorum(calling, own_entry) or self._is_outdated(invite):
            self._note_failed_call(calling, invite, chosen)
            return False
        if self._would_be_rejected(calling.members(own_entry, self._manifest)):
            return False
        if await self._is_left_behind(roster_size=len(calling.entered) + 1):
            return False
        return not self._is_outdated(invite)  # A commit may have arrived during that wait.

    def _is_quorum(self, calling: Calling, own_entry: Member) -> bool:
        """Return whether the peers that have joined make a valid roster with us."""
        members = calling.members(own_entry, self._manifest)
        return len(members) >= self._manifest.round.quorum and not lacks_contributors(members, self._manifest)

    def _is_outdated(self, invite: Invite) -> bool:
        """Return whether another commit has taken this round's slot, or this peer is leaving."""
        return self._inbox.overtakes(invite.base, invite.fragment) or self._context.stopping

    def _note_failed_call(self, calling: Calling, invite: Invite, chosen: list[PeerId]) -> None:
        """Pass our turn to coordinate. If a chosen peer did not join or had no tokens, count its turn as used."""
        for peer in chosen:
            entry = calling.entered.get(peer)
            # Peers that report tokens and then bring none must not be first in line for the next call's free seats.
            if entry is None or (not entry.weight and not invite.leases):
                self._context.rosters.had_turn(peer, invite.fragment)
        self._election.step_down()

    def _would_be_rejected(self, members: list[Member]) -> bool:
        """Return whether members would object to a roster. Their view may differ, so we ask for a little more work."""
        live = self._peer_progress.live()
        reports = [live[PeerId(member.peer)] for member in members if member.peer in live]
        # Only a member that is still working on its part objects to an early roster.
        is_anyone_working = any(not report.ready and report.eta < PAUSED for report in reports)
        is_too_early = is_anyone_working and is_early(self._context, members, CAUTION * EARLY)
        is_objectionable = is_too_early or is_narrow(self._context, members)
        return is_objectionable and not self._trigger.have_objections_expired()

    async def _is_left_behind(self, roster_size: int) -> bool:
        """Return whether the run has moved on without the peers that joined, so that their round would only fork it.

        Some peers first learn of a better head from the answers to their invitation. If at least ``roster_size`` peers
        claim a better head, we wait up to half a failure timeout for a sync plan that proves it. Without such a plan,
        the claims are ignored.

        A quorum of claims is enough. Rounds can follow each other without a pause, and two chains of similar weight
        would then keep overtaking each other.
        """
        enough = min(roster_size, self._manifest.round.quorum)
        if self._head_tracker.plan is None and len(self._head_tracker.ahead) >= enough:
            if self._head_tracker.verification is None:
                self._catch_up.verify_claims()
            head_check = self._head_tracker.verification
            # Wait only once per check, so that a slow peer cannot delay every round.
            if head_check is not None and head_check is not self._awaited_head_check:
                self._awaited_head_check = head_check
                await asyncio.wait([head_check], timeout=waits.SLOW_ANSWER(self._silence))
        return self._head_tracker.plan is not None

    # --- the roster

    def _sign_roster(self, calling: Calling, own_entry: Member) -> SignedRoster:
        """Sign the roster, send it to its members, and release the peers that it leaves out."""
        members = calling.members(own_entry, self._manifest, leases=calling.leases)
        roster = make_roster(
            calling,
            own_entry,
            coordinator=self._me,
            manifest=self._manifest,
            layout=self._layout,
            unfit=self._runner.excluded_reducers(members),
            leases=calling.leases,
            rank=self._context.replica.rank,
            is_relayed=self._is_relayed,
            slack=self._trigger.slack(),
            relay=self._context.relay_of(members),
            helpers=self._runner.ratings.trusted_rates(calling.helpers, members),
            swarm_size=len(self._directory.candidates()) + 1,
        )
        signed_roster = SignedRoster(roster, self._context.signer.sign(roster_signing_bytes(hash_of(roster))))
        included = [PeerId(peer) for peer in roster.peers]
        self._messenger.post_all(included, signed_roster)
        self._release(calling, kept=included)
        return signed_roster

    def _release(self, calling: Calling, kept: Collection[PeerId] = ()) -> None:
        """Tell those who may wait for the roster that it will not come. An entry may have been lost on its way."""
        waiting = dict.fromkeys([*calling.entered, *sorted(calling.unanswered)])
        self._messenger.post_all((peer for peer in waiting if peer not in kept), Release(calling.nonce))
        calling.entered.clear()
        calling.unanswered.clear()

    def _is_relayed(self, peer: PeerId) -> bool:
        if peer == self._me:
            return has_relay(self._transport.addresses())
        return self._directory.relayed(peer)
