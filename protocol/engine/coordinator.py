"""The coordinator: calls, collects who enters, and seals the roster (design: "One round", 2)."""

from __future__ import annotations

import asyncio

from atoll.protocol.averaging.island import Snapshot
from atoll.protocol.averaging.roster_builder import Calling, Shown, make_seal
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.wire.control_messages import Busy, Call, Enter, Heard, Refuse, Release, Report, Sealed
from atoll.protocol.wire.messages import Member, hash_of, seal_bytes
from atoll.protocol.wire.transport import PeerId

from .call_state import Engagement
from .catch_up import CatchingUp
from .commit_inbox import Incoming
from .context import Core
from .head_tracker import Heads
from .island_control import Training
from .leader_election import Succession
from .peer_progress import Reports
from .round_runner import Rounds
from .round_trigger import Due, Timing


class Coordinating:
    """This peer's own calls."""

    def __init__(
        self,
        core: Core,
        heads: Heads,
        succession: Succession,
        reports: Reports,
        timing: Timing,
        training: Training,
        engagement: Engagement,
        incoming: Incoming,
        rounds: Rounds,
        catching_up: CatchingUp,
    ) -> None:
        self._core = core
        self._heads = heads
        self._succession = succession
        self._reports = reports
        self._timing = timing
        self._training = training
        self._engagement = engagement
        self._incoming = incoming
        self._rounds = rounds
        self._catching_up = catching_up
        self._transport = core.transport
        self._me = core.me
        self._signer = core.signer
        self._manifest = core.manifest
        self._layout = core.layout
        self._messenger = core.messenger
        self._directory = core.directory
        self._flights = core.flights
        self._silence = core.silence
        self._refuse = core.refuse
        self._waited_for: asyncio.Task[None] | None = None
        """The last look into better heads that a call of this peer has waited for."""
        self._taken_back = b""
        """The last call of this peer that its island could not follow."""

    def answered(self, peer: PeerId, message: Enter | Busy | Refuse) -> None:
        """A peer has answered a call, this one or an earlier one."""
        calling = self._engagement.calling
        self._timing.deaf.discard(peer)
        if isinstance(message, Enter):
            self._succession.misleading.lift(peer)
        if calling is None or calling.nonce != message.call:
            if isinstance(message, Enter):
                if message.call == self._taken_back:
                    self._messenger.post(peer, Refuse(message.call, self._core.head))
                self._messenger.post(peer, Release(message.call))
            return
        match message:
            case Enter():
                most = 0 if calling.leases else self._manifest.round.weight_cap
                if message.member.peer != peer or message.member.weight > most:
                    self._refuse(peer, f"it enters with weight {message.member.weight}, allowed are {most}")
                    self._messenger.post(peer, Release(message.call))
                    calling.answer(peer)
                else:
                    calling.enter(peer, message)
            case Busy():
                calling.busy[peer] = PeerId(message.coordinator)
                calling.changed.set()
            case Refuse():
                self._heads.learn(peer, message.head)
                calling.entered.pop(peer, None)  # it has waited for the seal for too long
                calling.answer(peer)

    async def call(self, due: Due) -> None:
        """Call, collect, seal, and take part."""
        rules, now = self._manifest.round, self._transport.now()
        idle = self._succession.idle_before(self._me)
        live = self._reports.live()
        live.pop(self._me, None)
        chosen = sorted(live, key=lambda peer: -live[peer].tokens)
        if due is Due.LEASES:
            chosen.sort(key=lambda peer: (live[peer].leased > 0, not self._timing.may_call_for(peer, now)))
        elif len(chosen) >= rules.max_group:
            chosen = self._with_newcomers(chosen, live, now)
        chosen = chosen[: rules.max_group - 1]
        if due is Due.LEASES:
            for peer, report in [*((peer, live[peer]) for peer in chosen), (self._me, self._reports.own())]:
                if not report.leased:
                    self._timing.called_for(peer, now)
        spare = [p for p in self._directory.candidates() if p not in live and not self._messenger.failing(p)]
        leases = due is Due.LEASES
        awaited = {peer for peer in chosen if peer not in self._timing.deaf}
        fragment = self._layout.due(self._core.head.outer_step) if leases else self._core.fragment
        nonce, head = self._transport.nonce(), self._core.head
        seen = Shown(self._manifest, self._layout, self._signer)
        calling = Calling(nonce, self._core.next_round, head, awaited, leases, fragment=fragment, seen=seen)
        self._engagement.begin_call(calling)
        call = Call(nonce, calling.round, fragment, head, leases)
        called = [*chosen, *spare[: rules.max_group - 1 - len(chosen)]]
        self._messenger.post_all(called, call)
        own: tuple[Member, Snapshot] | None = None
        self._timing.rest(now)
        speaking = asyncio.get_running_loop().create_task(self._speak(calling))
        try:
            own = await self._training.enter(call)
            # On a large island a sequence may take longer than T, and a peer answers a call after it.
            slowest = max((report.step_time for report in live.values()), default=0.0)
            window = now + min(self._silence + 2 * slowest, 2 * self._silence)
            # A large model is longer in being frozen, here and where the answers come from.
            window = max(window, self._transport.now() + self._silence / 2)
            if call.leases:
                window = now + self._silence / 2
            while not calling.complete() and self._transport.now() < window and not self._core.stopping:
                calling.changed.clear()
                await self._rounds.land_beside()
                if self._incoming.overtakes(call.base, call.fragment) or self._gives_way(calling):
                    break
                for peer in calling.expected - calling.answered:
                    if peer in calling.busy and calling.busy[peer] in self._succession.sealless:
                        calling.answer(peer)  # in a call that this peer expects nothing of
                    # Silence counts from the last word, which may have come before the call.
                    dead = self._messenger.silent_for(peer, float("-inf")) > self._silence
                    # Who misleads is waited for a moment, so that those who are in a round are known of at all.
                    heard = self._transport.now() - now > self._silence / 5
                    if dead or self._messenger.failing(peer) or (heard and peer in self._succession.misleading):
                        calling.answer(peer)
                try:
                    async with asyncio.timeout(self._silence / 10):
                        await calling.changed.wait()
                except TimeoutError:
                    self._messenger.post_all(list(calling.busy), call)
            else:
                for peer in calling.expected - calling.answered - calling.busy.keys():
                    # It speaks and does not answer: it is called all the same, and waited for again after a while. Who
                    # fell silent meanwhile may be frozen, or cut off; that is no reason to do without it afterwards.
                    if self._messenger.heard(peer) > (now + window) / 2:
                        self._timing.deaf.add(peer)
            self._engagement.end_call()
            if self._gives_way(calling, over=True):
                return
            self._succession.pass_over(idle)  # only now: a call that gives way shows that somebody else has called
            for peer in calling.busy:
                if peer in calling.expected and peer not in calling.answered:
                    self._succession.misleading.add(peer)  # until it enters a call
            calling.seen.add(self._flights.seen())
            if any(self._incoming.merge(ballot) for ballot in calling.seen.ballots()):
                return
            if (
                len(calling.entered) + 1 < rules.quorum
                or self._incoming.overtakes(call.base, call.fragment)
                or self._core.stopping
            ):
                self._succession.void(self._me)
                return
            if (
                await self._left_behind(len(calling.entered) + 1)
                or self._incoming.overtakes(call.base, call.fragment)
                or self._core.stopping
            ):
                return
            seal = make_seal(
                calling, own[0], coordinator=self._me, manifest=self._manifest, layout=self._layout,
                unfit=self._rounds.unfit(), leases=leases, rank=self._core.replica.rank,
            )  # fmt: skip
            sealed = Sealed(seal, self._signer.sign(seal_bytes(hash_of(seal))))
            inside = [PeerId(member.peer) for member in seal.members]
            self._messenger.post_all(inside, sealed)
            for peer in calling.entered:
                if peer not in inside:
                    self._messenger.post(peer, Release(calling.nonce))
            calling.entered.clear()
            speaking.cancel()
            snapshot = own[1]
            own = None
            await self._rounds.run(sealed, snapshot)
        except ResourceError as error:
            # Else the others would go on waiting for this peer, which lives and stands first.
            self._taken_back = calling.nonce
            self._messenger.post_all(calling.entered, Refuse(calling.nonce, self._core.head))
            await self._timing.stand_back(error)
        finally:
            speaking.cancel()
            self._engagement.end_call()
            self._messenger.post_all(calling.entered, Release(calling.nonce))
            if own is not None:
                await self._training.withdraw(call)
            self._engagement.be_free()

    async def _left_behind(self, here: int) -> bool:
        """Whether the run has gone on without those who would be in the round, so that it would only make a fork. Some
        peers learn of that by their own call. Claims count when there is a way to what they name, found within T/2."""
        if self._heads.plan is None and len(self._heads.ahead) >= here:
            if self._heads.looking is None:
                self._catching_up.look()
            looking = self._heads.looking
            if looking is not None and looking is not self._waited_for:
                self._waited_for = looking  # once: who answers slowly must not hold up every call
                await asyncio.wait([looking], timeout=self._silence / 2)
        return self._heads.plan is not None

    def _with_newcomers(self, chosen: list[PeerId], live: dict[PeerId, Report], now: float) -> list[PeerId]:
        """There are more than a group holds, and those come first who bring most. Who has no samples does not come to
        bring more, and gets samples by being in a round only: an eighth of the places, one at least, is for those of
        them for whom none is left, drawn; where there is but one, in half of the calls."""
        most, random = self._manifest.round.max_group - 1, self._transport.random
        idle = [peer for peer in chosen[most:] if not live[peer].leased and self._timing.may_call_for(peer, now)]
        places = max(most // 8, 1) if most > 1 or random.random() < 0.5 else 0
        first = random.sample(idle, min(places, len(idle)))
        for peer in first:
            self._timing.called_for(peer, now)
        rest = [peer for peer in chosen if peer not in first]
        return [*first, *rest]

    def _gives_way(self, calling: Calling, *, over: bool = False) -> bool:
        """Whether an earlier candidate's call, which has come here or of which others say so, takes the place of this
        peer's."""
        return self._engagement.invitation is not None or self._succession.gives_way(calling, over=over)

    async def _speak(self, calling: Calling) -> None:
        """Until the seal, those who have entered wait for a sign of life; their reports, which are answered, may go to
        others, and a step of this peer's own, or a late member, may take longer than T."""
        while True:
            await asyncio.sleep(self._silence / 3)
            self._messenger.post_all(calling.entered, Heard(self._core.head, self._core.last_round))
