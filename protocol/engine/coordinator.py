"""The coordinator's side of matchmaking: invite peers, collect answers and seal the roster.

See docs/spec/protocol.md, Call and seal.
"""

from __future__ import annotations

import asyncio
import contextlib

from atoll.protocol.averaging.island import Snapshot
from atoll.protocol.averaging.roster_builder import Calling, Shown, make_seal
from atoll.protocol.base import waits
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.diloco.round_schedule import PAUSED
from atoll.protocol.rules.commits import lacks_contributors
from atoll.protocol.wire.connection import has_relay
from atoll.protocol.wire.control_messages import Assist, Busy, Call, Enter, Heard, Refuse, Release, Report, Sealed
from atoll.protocol.wire.messages import Member, hash_of, seal_bytes
from atoll.protocol.wire.transport import PeerId

from .call_state import CallState
from .catch_up import CatchUp
from .commit_inbox import CommitInbox
from .conduct.penalties import Role
from .conduct.roster_review import EARLY, is_early, is_narrow
from .context import Context
from .head_tracker import HeadTracker
from .island_control import IslandControl
from .leader_election import LeaderElection
from .peer_progress import PeerProgress
from .round_runner import RoundRunner
from .round_trigger import Due, RoundTrigger

CAUTION = 1.1
"""A coordinator wants this many times the work without which members would object."""


class Coordinator:
    """Runs the matchmaking for rounds that this peer coordinates."""

    def __init__(
        self,
        core: Context,
        heads: HeadTracker,
        succession: LeaderElection,
        reports: PeerProgress,
        timing: RoundTrigger,
        training: IslandControl,
        engagement: CallState,
        incoming: CommitInbox,
        rounds: RoundRunner,
        catching_up: CatchUp,
    ) -> None:
        self._context = core
        self._head_tracker = heads
        self._election = succession
        self._peer_progress = reports
        self._trigger = timing
        self._island_control = training
        self._call_state = engagement
        self._inbox = incoming
        self._runner = rounds
        self._catch_up = catching_up
        self._transport = core.transport
        self._me = core.me
        self._signer = core.signer
        self._manifest = core.manifest
        self._layout = core.layout
        self._messenger = core.messenger
        self._penalties = core.penalties
        self._silence = core.silence
        self._refuse = core.refuse
        self._waited_for: asyncio.Task[None] | None = None
        """The last check of better heads that one of our matchmakings waited for."""
        self._taken_back = b""
        """The nonce of our last invitation that we withdrew."""

    def answered(self, peer: PeerId, message: Enter | Busy | Refuse) -> None:
        """Handle a peer's answer to our current invitation or to an earlier one."""
        calling = self._call_state.calling
        if not isinstance(message, Busy):
            self._penalties.excuse(peer, Role.MEMBER)
        if calling is None or calling.nonce != message.call:
            if isinstance(message, Enter):
                if message.call == self._taken_back:
                    self._messenger.post(peer, Refuse(message.call, self._context.head))
                self._messenger.post(peer, Release(message.call))
            return
        match message:
            case Enter():
                most = 0 if calling.leases else self._manifest.round.weight_cap
                if message.member.peer != peer or message.member.weight > most:
                    self._refuse(peer, f"it joins with weight {message.member.weight}, but the limit is {most}")
                    self._messenger.post(peer, Release(message.call))
                    calling.answer(peer)
                elif not self._manifest.admits_member(message.member):
                    self._refuse(peer, "it joins without a valid seat")
                    self._messenger.post(peer, Release(message.call))
                    calling.answer(peer)
                else:
                    calling.enter(peer, message)
            case Busy():
                calling.busy[peer] = PeerId(message.coordinator)
                calling.changed.set()
            case Refuse():
                self._head_tracker.learn(peer, message.head)
                calling.entered.pop(peer, None)  # The peer may have joined and then given up waiting for the seal.
                calling.helpers.pop(peer, None)
                if message.head == calling.base and peer in calling.expected:
                    calling.refused.add(peer)
                calling.answer(peer)

    def assisted(self, peer: PeerId, message: Assist) -> None:
        """Handle a helper's answer to our current invitation."""
        calling = self._call_state.calling
        if calling is not None and calling.nonce == message.call and peer in calling.helpers:
            calling.helpers[peer] = message.rate
            calling.changed.set()

    async def call(self, due: Due) -> None:
        """Invite peers, collect their answers, seal the roster and take part in the round."""
        now = self._transport.now()
        idle = self._trigger.idle_before(self._me)
        live = self._peer_progress.live()
        live.pop(self._me, None)
        chosen = self._choose(due, live, now)
        calling, call = self._invite(chosen, live, leases=due is Due.LEASES)
        own: tuple[Member, Snapshot] | None = None
        self._trigger.rest(now)
        speaking = asyncio.get_running_loop().create_task(self._speak(calling))
        try:
            own = await self._island_control.enter(call)
            await self._collect(calling, call, own[0], live, now)
            await self._await_helpers(calling, now)
            self._call_state.end_call()
            if self._gives_way(calling, over=True):
                return
            if self._is_unwanted(calling):
                self._take_back(calling)
                return
            # Only now, because if we had yielded, that would show that another peer did send invitations.
            self._election.pass_over(idle)
            if await self._may_seal(calling, call, own[0], chosen):
                sealed = self._seal(calling, own[0])
                speaking.cancel()
                snapshot, own = own[1], None
                await self._runner.run(sealed, snapshot)
        except ResourceError as error:
            self._take_back(calling)
            await self._trigger.stand_back(error)
        finally:
            speaking.cancel()
            self._call_state.end_call()
            self._messenger.post_all(calling.entered, Release(calling.nonce))
            if own is not None:
                await self._island_control.withdraw(call)
            self._call_state.be_free()

    def _is_unwanted(self, calling: Calling) -> bool:
        """Return whether over a quarter of the peers at our head have refused our first invitation on this base.

        They have penalised us, or expect an earlier candidate, and would lose the round. Nobody tells us otherwise.
        The same goes for peers that we hear and that do not answer, because our messages may not reach them. If another
        call has failed on this base, the fault is more likely theirs.
        """
        missing = set(calling.refused)
        if not self._election.voids:
            missing |= calling.unanswered
        return 4 * len(missing) > len(calling.expected) + 1 and self._me not in self._election.voids

    def _take_back(self, calling: Calling) -> None:
        """Move back in the order, and say so. The others would keep waiting for a peer that is alive and first."""
        self._election.void(self._me)
        self._taken_back = calling.nonce
        self._messenger.post_all(calling.entered, Refuse(calling.nonce, self._context.head))

    def _choose(self, due: Due, live: dict[PeerId, Report], now: float) -> list[PeerId]:
        """Return the live peers whose turn it is, as many as fit in a group with us."""
        max_group = self._manifest.round.max_group
        chosen = self._election.rosters.in_turn(live, self._context.fragment)
        if due is Due.LEASES and not self._manifest.has_seats:
            chosen.sort(key=lambda peer: (live[peer].leased > 0, not self._trigger.may_call_for(peer, now)))
        elif len(chosen) >= max_group and not self._manifest.has_seats:
            chosen = self._with_newcomers(chosen, live, now)
        chosen = chosen[: max_group - 1]
        if due is Due.LEASES:
            for peer, report in [*((peer, live[peer]) for peer in chosen), (self._me, self._peer_progress.own())]:
                if not report.leased:
                    self._trigger.called_for(peer, now)
        return chosen

    def _invite(self, chosen: list[PeerId], live: dict[PeerId, Report], *, leases: bool) -> tuple[Calling, Call]:
        """Invite the chosen peers, and offer the remaining seats to peers that have not reported."""
        spare = [p for p in self._context.directory.candidates() if p not in live and not self._messenger.failing(p)]
        fragment = self._layout.due(self._context.head.outer_step) if leases else self._context.fragment
        nonce, head = self._transport.nonce(), self._context.head
        seen = Shown(self._manifest, self._layout, self._signer)
        invited = [*chosen, *spare][: self._manifest.round.max_group - 1]
        # Peers that have passed us over send us no reports, so only their answers can tell us.
        members = {member.peer for member in self._context.rosters.members}
        expected = {peer for peer in invited if peer in live or (peer in members and self._head_tracker.is_here(peer))}
        calling = Calling(nonce, self._context.next_round, head, expected, leases, fragment=fragment, seen=seen)
        self._call_state.begin_call(calling)
        call = Call(nonce, calling.round, fragment, head, leases)
        self._messenger.post_all(invited, call)
        if self._manifest.round.helpers and not leases and (offered := self._context.directory.helpers()):
            self._transport.random.shuffle(offered)
            unfit = self._runner.unfit()
            calling.helpers = dict.fromkeys(self._runner.ratings.choose(p for p in offered if p not in unfit))
            self._messenger.post_all(calling.helpers, call)
        return calling, call

    async def _await_helpers(self, calling: Calling, began: float) -> None:
        """Wait briefly for the helpers that have not answered yet. No round needs them."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(began + waits.BRIEF(self._silence) - self._transport.now(), 0)):
                while any(rate is None and not self._messenger.failing(p) for p, rate in calling.helpers.items()):
                    calling.changed.clear()
                    await calling.changed.wait()

    async def _collect(
        self, calling: Calling, call: Call, own: Member, live: dict[PeerId, Report], began: float
    ) -> None:
        """Wait until the awaited peers have answered, their time is up, or the call has become pointless."""
        frozen = self._transport.now()
        # On a large island one sequence can take longer than the failure timeout, and a peer answers only after it.
        slowest = max((report.step_time for report in live.values()), default=0.0)
        window = began + min(self._silence + 2 * slowest, waits.LONGEST_CALL(self._silence))
        # Freezing a large model takes longer, both here and at the invited peers.
        window = (
            began + waits.LEASE_CALL(self._silence)
            if call.leases
            else max(window, frozen + waits.REPEAT(self._silence))
        )
        repeat_at = frozen + waits.QUICK_POLL(self._silence)
        while not calling.complete() and self._transport.now() < window and not self._context.stopping:
            calling.changed.clear()
            await self._runner.land_beside()
            if self._inbox.overtakes(call.base, call.fragment) or self._gives_way(calling):
                return
            for peer in calling.expected - calling.answered:
                # Silence counts from the peer's last message, which may predate the invitation.
                dead = self._messenger.silent_for(peer, float("-inf")) > self._silence
                if dead or self._messenger.failing(peer):
                    calling.answer(peer)
                # A slow peer's answer may be stuck behind the traffic of the last round, and that of a penalised one
                # may never come. The round needs neither once it has a quorum.
                step_time = live[peer].step_time if peer in live else slowest
                is_late = self._transport.now() - frozen > waits.BRIEF(self._silence) + step_time
                is_doubtful = peer in self._election.slow or self._penalties.has(peer, Role.MEMBER)
                is_doubtful = is_doubtful or peer not in live
                if is_late and is_doubtful and self._is_quorum(calling, own):
                    calling.answer(peer)
                # A penalised coordinator that is honest releases its members as soon as the others refuse it.
                if is_late and peer in calling.busy and self._penalties.has(calling.busy[peer], Role.COORDINATOR):
                    calling.answer(peer)
            try:
                async with asyncio.timeout(max(repeat_at - self._transport.now(), 0)):
                    await calling.changed.wait()
            except TimeoutError:
                repeat_at = self._transport.now() + waits.QUICK_POLL(self._silence)
                self._messenger.post_all(list(calling.busy), call)
        for peer in calling.expected - calling.answered - calling.busy.keys():
            # A peer that is heard but does not answer is still invited, but is not awaited for a while. One that fell
            # silent may be suspended or cut off, which is no fault.
            if self._messenger.heard(peer) > (began + window) / 2 and peer not in self._election.slow:
                self._penalties.miss(peer, Role.MEMBER, "it has ignored an invitation")
                calling.unanswered.add(peer)

    async def _may_seal(self, calling: Calling, call: Call, own: Member, chosen: list[PeerId]) -> bool:
        """Act on what the answers have shown, and return whether the peers that joined should have their round."""

        def is_outdated() -> bool:
            return self._inbox.overtakes(call.base, call.fragment) or self._context.stopping

        self._election.note_busy(calling)
        calling.seen.add(self._context.flights.seen())
        if any(self._inbox.merge(ballot) for ballot in calling.seen.ballots()):
            return False
        if not self._is_quorum(calling, own) or is_outdated():
            # Peers that report tokens and then bring none must not keep their seats in the next call.
            for peer in chosen:
                if peer not in calling.entered or not (call.leases or calling.entered[peer].weight):
                    self._election.rosters.had_turn(peer, call.fragment)
            self._election.void(self._me)
            return False
        if self._would_be_rejected(calling.members(own, self._manifest)):
            return False
        return not (await self._left_behind(len(calling.entered) + 1) or is_outdated())

    def _seal(self, calling: Calling, own: Member) -> Sealed:
        """Sign the roster, send it to its members, and release the peers that it leaves out."""
        members = calling.members(own, self._manifest, leases=calling.leases)
        seal = make_seal(
            calling, own, coordinator=self._me, manifest=self._manifest, layout=self._layout,
            unfit=self._runner.unfit(), leases=calling.leases, rank=self._context.replica.rank,
            is_relayed=self._is_relayed, slack=self._trigger.slack(), relay=self._context.relay_of(members),
            helpers=self._runner.ratings.believe(calling.helpers, members),
        )  # fmt: skip
        sealed = Sealed(seal, self._signer.sign(seal_bytes(hash_of(seal))))
        inside = list(map(PeerId, seal.peers))
        self._messenger.post_all(inside, sealed)
        for peer in calling.entered:
            if peer not in inside:
                self._messenger.post(peer, Release(calling.nonce))
        calling.entered.clear()
        return sealed

    def _would_be_rejected(self, members: list[Member]) -> bool:
        """Return whether members would object to a roster. They see it a little differently, so this is stricter."""
        live, peers = self._peer_progress.live(), (PeerId(member.peer) for member in members)
        is_anyone_busy = any(peer in live and not live[peer].ready and live[peer].eta < PAUSED for peer in peers)
        is_too_soon = is_anyone_busy and is_early(self._context, members, CAUTION * EARLY)
        return (is_too_soon or is_narrow(self._context, members)) and not self._trigger.is_overdue()

    def _is_quorum(self, calling: Calling, own: Member) -> bool:
        """Return whether the peers that have joined make a valid roster with us."""
        members = calling.members(own, self._manifest)
        return len(members) >= self._manifest.round.quorum and not lacks_contributors(members, self._manifest)

    async def _left_behind(self, here: int) -> bool:
        """Return whether the run has moved on without the ``here`` peers that joined, so their round would only fork.

        Some peers first learn of a better head from the answers to their invitation. A claim counts only if a sync plan
        for it is found within half the failure timeout.
        """
        if self._head_tracker.plan is None and len(self._head_tracker.ahead) >= here:
            if self._head_tracker.looking is None:
                self._catch_up.look()
            looking = self._head_tracker.looking
            if looking is not None and looking is not self._waited_for:
                self._waited_for = looking  # Wait only once per check, so that a slow peer cannot delay every round.
                await asyncio.wait([looking], timeout=waits.BETTER_HEAD(self._silence))
        return self._head_tracker.plan is not None

    def _with_newcomers(self, chosen: list[PeerId], live: dict[PeerId, Report], now: float) -> list[PeerId]:
        """Reserve seats for peers without samples when more peers are live than fit in a group.

        Seats normally go to peers with tokens, but a peer gets samples only by being in a round. An eighth
        of the seats, and at least one, therefore goes to randomly chosen peers without samples that would otherwise be
        left out. If there is only one seat, they get it in half of the rounds.
        """
        most, random = self._manifest.round.max_group - 1, self._transport.random
        idle = [peer for peer in chosen[most:] if not live[peer].leased and self._trigger.may_call_for(peer, now)]
        places = max(most // 8, 1) if most > 1 or random.random() < 0.5 else 0
        first = random.sample(idle, min(places, len(idle)))
        for peer in first:
            self._trigger.called_for(peer, now)
        rest = [peer for peer in chosen if peer not in first]
        return [*first, *rest]

    def _gives_way(self, calling: Calling, *, over: bool = False) -> bool:
        """Return whether we should yield to a coordinator earlier in order, which invited us or which others report."""
        return self._call_state.invitation is not None or self._election.gives_way(calling, over=over)

    async def _speak(self, calling: Calling) -> None:
        """Send keep-alives to the peers that joined, until the roster is sealed.

        They may hear nothing else from us, because their reports may go to other candidates, and our own inner step or
        a late member can take longer than the failure timeout.
        """
        while True:
            await asyncio.sleep(waits.KEEP_ALIVE(self._silence))
            self._messenger.post_all(calling.entered, Heard(self._context.head, self._context.last_round))

    def _is_relayed(self, peer: PeerId) -> bool:
        if peer == self._me:
            return has_relay(self._context.transport.addresses())
        return self._context.directory.relayed(peer)


Coordinating = Coordinator  # The released name.
