"""Catching up: from the own head to a better one that others have."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from contextlib import aclosing
from typing import Any, TypeVar

from atoll.protocol.averaging.island import Progress
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import Fault, PeerMisbehaved, ResourceError, StateError, TransportError
from atoll.protocol.rules.commits import check_child, number_of
from atoll.protocol.sync.fetcher import Plan, Step
from atoll.protocol.sync.forks import averages, lost_between, place_in, way_down
from atoll.protocol.sync.server import Declined
from atoll.protocol.wire.messages import GENESIS, Body, Head, better, hash_of
from atoll.protocol.wire.transport import PeerId

from .apply_commit import Applying
from .commit_inbox import Incoming
from .context import Core
from .head_tracker import Heads
from .island_control import Training
from .island_update import HandingOver
from .recent_commits import Ends
from .restore_state import Restoring
from .round_runner import Rounds
from .round_trigger import Timing
from .save_checkpoint import Saving
from .save_progress import Keeping

T = TypeVar("T")

MAX_DONORS = 8
"""Peers asked at once for what this one lacks."""


class CatchingUp:
    """Looks into better heads, and goes over to them.

    arrived: awaited when the head is another.
    """

    def __init__(
        self,
        core: Core,
        heads: Heads,
        timing: Timing,
        training: Training,
        handing: HandingOver,
        keeping: Keeping,
        incoming: Incoming,
        restoring: Restoring,
        saving: Saving,
        applying: Applying,
        ends: Ends,
        rounds: Rounds,
        *,
        arrived: Callable[[], Awaitable[None]],
    ) -> None:
        self._core = core
        self._heads = heads
        self._timing = timing
        self._training = training
        self._handing = handing
        self._keeping = keeping
        self._incoming = incoming
        self._restoring = restoring
        self._saving = saving
        self._applying = applying
        self._ends = ends
        self._rounds = rounds
        self._arrived = arrived
        self._transport = core.transport
        self._manifest = core.manifest
        self._layout = core.layout
        self._codec = core.codec
        self._store = core.store
        self._island = core.island
        self._messenger = core.messenger
        self._guide = core.guide
        self._fetcher = core.fetcher
        self._flights = core.flights
        self._events = core.events
        self._silence = core.silence
        self._spawn = core.tasks.spawn
        self._wake = core.agenda.wake
        self._tried = b""
        """The last commit that was to be applied before a leap (:meth:`_own_round`)."""
        self._above: dict[bytes, Body] = {}
        """The bodies above the own head up to the one that this peer is about to go over to, by commit, newest first.
        Kept while it cannot get there: the next way may begin further on."""
        self._waits = False
        """Whether all donors had no place when it last tried, and that has been said."""
        self._patience: asyncio.Timeout | None = None
        """With donors, while something is awaited from them."""

    def stop(self) -> None:
        """This peer leaves: it waits for no donor. What they have given stays on the disk."""
        if self._patience is not None and not self._patience.expired():  # it may be told twice
            self._patience.reschedule(asyncio.get_running_loop().time())

    def look(self) -> None:
        """Begin to look into the better heads that are known."""
        ahead = sorted(
            self._heads.ahead, key=lambda peer: (self._messenger.failing(peer), -self._messenger.heard(peer))
        )
        if len(ahead) > MAX_DONORS:
            # Else those who speak most would be all that are ever asked, and could show this peer the past for ever.
            half = MAX_DONORS // 2
            ahead = [*ahead[:half], *self._transport.random.sample(ahead[half:], MAX_DONORS - half)]
        self._heads.look(self._spawn(self._look_into(ahead)))

    async def _look_into(self, claimants: list[PeerId]) -> None:
        """Ask those who claim a better head for a way to it that can be verified. Runs beside the rounds: anybody can
        claim a head, so a claim alone must keep this peer from nothing."""
        try:
            starts = await self._transport.offload(self._store.restorable)
            # The state in memory is one to begin at, whether or not the disk had room for what led to it.
            starts = {**starts, self._core.head.id: self._core.head}
            plan = await self._fetcher.plan(claimants, self._core.head, starts, self._store.download_cost)
            if plan is not None and plan.base == plan.head:
                await self._guide.take(plan.lineage)  # of a chain that is here
            self._heads.show(plan)
        except (TransportError, *REFUSED) as error:
            self._events("warning", message=f"cannot catch up yet: {error}")
            if error.fault is Fault.LOCAL:
                claimants = []  # nothing was learnt about them
                await asyncio.sleep(self._silence)
        for peer in claimants:
            if peer not in self._fetcher.mute:
                self._heads.answered(peer)
        if self._heads.plan is None:
            for peer in claimants:
                if peer in self._heads.claimed and not better(self._heads.claimed[peer], self._core.head):
                    # Nothing is wrong with its head, but that it could not show the anchor behind it.
                    self._guide.doubt(peer)
                    self._heads.ahead.pop(peer, None)
                else:
                    # Who is heard, and gives no answer to that, is not out of reach.
                    away = self._messenger.silent_for(peer, float("-inf")) > self._silence
                    self._heads.disbelieve(peer, mute=away and peer in self._fetcher.mute)
        else:
            # Others had a way. Who kept this peer waiting for one, or showed a false one, is not to do so each time.
            self._disbelieve(list(self._fetcher.vain))
        self._heads.looked()
        self._wake.set()

    def found_on_disk(self, head: Head) -> None:
        """Go over to a head on the disk, if it is better: as when a chain that was left is the organiser's."""
        if self._guide.surpasses(head, b"", self._core.head):
            self._heads.show(Plan(head, head, None, [], []))
            self._wake.set()

    async def catch_up(self, plan: Plan) -> None:
        """Fetch what lies between this head and a verified better one, and go over to it."""
        before = self._core.state
        self._heads.set_out()
        if not self._guide.surpasses(plan.head, plan.anchored, self._core.head):
            self._heads.look_again()  # it may have shown what is behind the own head
            return
        if (false := self._false_step(plan)) is not None:
            self._refute(plan, false)
            self._disbelieve(_having(plan, false.position.head))
            return
        steps = await self._transport.offload(self._leading_on, plan) or self._own_round(plan)
        if steps is None:
            await self._rounds.ground("a better head than its base is known")
        self._core.set_state("joining")
        await self._saving.done()
        try:
            if steps is None:
                await self._go_over(plan)
            else:
                await self._guide.take(plan.lineage)
                await self._walk(plan, steps)
        except (TransportError, *REFUSED) as error:
            if self._core.stopping:
                return
            waits = isinstance(error, Declined) and error.retry
            if not (waits and self._waits):  # a crowd may wait for hours
                self._events("warning", message=f"cannot catch up yet: {error}")
            self._waits = waits
            if (false := self._false_step(plan)) is not None:
                self._refute(plan, false)
            if error.fault is not Fault.HOSTILE:
                self._timing.in_company()
            if error.fault is Fault.LOCAL:
                await asyncio.sleep(self._silence)
        else:
            self._waits = False
            self._timing.in_company()  # others are where it goes
            if self._core.head == plan.head:
                for peer in _having(plan, plan.base):
                    if peer not in self._fetcher.vain:
                        self._heads.believe(peer)
        finally:
            self._core.moving = False
        if self._core.state == "joining":
            # Whether the run is over on this chain, too, is found out at once.
            trains = "training" if before in ("joining", "finished") else before
            self._core.set_state("observing" if self._island is None else trains)

    def _false_step(self, plan: Plan) -> Step | None:
        """The first commit of a plan that is known to be false."""
        return next((step for step in plan.steps if self._incoming.spurned(step.position.head.id)), None)

    def _refute(self, plan: Plan, false: Step) -> None:
        """Nobody has the state at a false commit, or above it, so none of these is waited for. What came before it and
        is on the disk by now may be all that is left of the run: who has no outer step goes on from there."""
        for step in plan.steps[plan.steps.index(false) :]:
            self._fetcher.refuted(step.position.head)
        if not self._core.head.outer_step and (kept := self._store.best()).outer_step:
            self.found_on_disk(kept)

    def _leading_on(self, plan: Plan) -> list[Step] | None:
        """The commits that lead from the own head to a plan's, wherever the plan itself begins: meanwhile this peer may
        have applied some of them, or the disk has more of them than were applied. None where there is no such way.

        Reads the disk."""
        own = self._core.head
        for at, step in enumerate(plan.steps):
            if step.commit.body.parent == own.id:
                return plan.steps[at:]
        entries = self._store.chain(plan.base.id, own.height + 1) if plan.checkpoint is None else []
        commits = [(self._store.commit(entry.id), entry.position) for entry in entries]
        steps = [Step(commit, position) for commit, position in commits if commit is not None]
        if not steps or len(steps) < len(entries) or steps[0].commit.body.parent != own.id:
            return None
        return [*steps, *plan.steps]

    def _own_round(self, plan: Plan) -> list[Step] | None:
        """Of the commits that a plan leaps over the one above the own head, where it averages what this peer brought.
        Applied by itself it takes out just that, and the rest can be kept in the leap. It is tried once."""
        step = next((step for step in plan.leapt if step.commit.body.parent == self._core.head.id), None)
        if step is None or step.position.head.id == self._tried:
            return None
        if not averages(step.commit.body, place_in(step.commit.body, self._core.me, self._core.nonce)):
            return None
        self._tried = step.position.head.id
        return [step]

    async def _bring(self, donors: Sequence[PeerId], work: Coroutine[Any, Any, T]) -> T:
        """Do what brings this peer a part of the way, unless it leaves. If it fails, those who said that they had that
        part are not believed for a while; other donors have done nothing. That while grows each time, but not where
        more of a checkpoint is here now: over a bad line it is had bit by bit. Who has no state at all, and knows of
        nobody else who has one, waits for a place with them: it could only begin the run again."""
        blobs = self._fetcher.blobs
        try:
            async with asyncio.timeout(0 if self._core.stopping else None) as self._patience:
                return await work
        except TimeoutError:
            if not self._core.stopping:
                raise
            raise TransportError("this peer is leaving") from None
        except TransportError as error:
            busy = isinstance(error, Declined) and error.retry
            waits = busy and self._core.head == GENESIS and not self._heads.ahead.keys() - set(donors)
            if error.fault is not Fault.LOCAL and not waits:
                self._disbelieve(donors, longer=self._fetcher.blobs == blobs)
            raise
        finally:
            self._patience = None

    def _disbelieve(self, peers: Sequence[PeerId], *, longer: bool = True) -> None:
        for peer in peers:
            self._heads.disbelieve(peer, longer=longer)

    async def _fetch(self, plan: Plan, step: Step) -> list[bytes]:
        """The chunks of one commit, from the disk or from others."""
        donors = _having(plan, step.position.head)
        return await self._bring(donors, self._fetcher.chunks(step.commit.body, plan.donors, self._store.chunk))

    async def _fetched(self, plan: Plan, steps: Sequence[Step]) -> AsyncGenerator[tuple[Step, list[bytes]]]:
        """The commits in order, each with its chunks. Those of the next are fetched while one is applied: one after the
        other they may take as long as a round, and then this peer is behind for ever."""
        loop = asyncio.get_running_loop()
        ahead: asyncio.Task[list[bytes]] | None = None
        try:
            for at, step in enumerate(steps):
                chunks = await (ahead or self._fetch(plan, step))
                ahead = loop.create_task(self._fetch(plan, steps[at + 1])) if at + 1 < len(steps) else None
                yield step, chunks
        finally:
            if ahead is not None:
                ahead.cancel()
                await asyncio.gather(ahead, return_exceptions=True)

    async def _walk(self, plan: Plan, steps: list[Step]) -> None:
        """Fetch and apply commits one after another, as far as they follow from this head. Each is logged when it is
        applied: before that nobody knows whether it fits the state."""
        async with aclosing(self._fetched(plan, steps)) as fetched:
            async for step, chunks in fetched:
                if step.commit.body.parent != self._core.head.id:
                    return
                await self._take(step, chunks)
                if self._incoming.spurned(step.position.head.id):
                    self._disbelieve(_having(plan, step.position.head))
                    raise PeerMisbehaved(f"the commit of round {step.commit.body.round} is false")
                if self._core.head.id != step.position.head.id:
                    return  # what is being fetched does not follow

    async def _take(self, step: Step, chunks: list[bytes]) -> None:
        """Apply a commit on this head, whose round may be in flight here."""
        commit = step.commit
        flight = self._flights.of(hash_of(commit.body.seal))
        if flight is None:
            if (rival := self._incoming.rival(commit)) is not None:
                await self._rounds.ground("another roster committed on the same base", [rival])
            await self._applying.apply_late(step.position.head.id, commit, chunks, 0.0)
        else:
            if flight.task is not None:
                flight.task.cancel()
                await asyncio.wait([flight.task])
            flight.commit, flight.void = commit, None
            await self._rounds.land(flight, chunks)

    async def _go_over(self, plan: Plan) -> None:
        """Rebuild the state of another head beside the own one, and take it: a fork's end, or a jump over commits that
        are no longer kept. Until it is whole, and every commit on the way has been found to fit, nothing is given up.

        What this peer has not handed over moves along where its head is below the new one and nothing of it has been
        averaged in between. Else it belongs to the chain that is left: it is dropped, and said to be lost.
        """
        self._above = await self._transport.offload(way_down, plan, self._core.head, self._above, self._store.commit)
        if plan.checkpoint is not None:
            start = plan.checkpoint
            await self._bring(start.donors, self._fetcher.download(start, self._store))
        replica = await self._restoring.rebuild(plan.base)
        if replica is None or replica.position.head != plan.base:
            raise StateError(f"the state of round {plan.base.round} could not be loaded; it is fetched again")
        async with aclosing(self._fetched(plan, plan.steps)) as fetched:
            async for step, chunks in fetched:
                await self._extend(replica, plan, step, chunks)
        await self._guide.take(plan.lineage)
        progress = self._island.progress() if self._island is not None else Progress()
        if self._island is not None:
            try:
                await self._training.freeze()
            except ResourceError as error:
                self._events("warning", message=f"the island did not freeze: {error}")
        before, params = self._core.head, self._core.replica.params
        leapt = await self._kept_over() if self._island is not None else None
        self._core.moving = True
        self._core.replica.adopt(replica.state, replica.position, replica.rank, residual=leapt is not None)
        self._ends.clear()
        self._above = {}
        try:
            # A restart must not wait for a head to which the disk never led.
            if plan.head.id in await self._transport.offload(self._store.restorable):
                await self._transport.offload(self._store.see, plan.head)
        except REFUSED as error:
            self._events("warning", message=f"the head was not written down: {error}")
        chain = [self._core.head, *plan.path, *(entry.head for entry in self._store.chain(self._core.head.id, 0))]
        lost = await self._transport.offload(
            lost_between, before, chain, self._store.commit, self._core.me, self._layout
        )
        self._events(
            "resync", round=self._core.head.round, outer_step=self._core.head.outer_step, left=before.id.hex(),
            left_round=before.round, lost_tokens=0 if leapt is not None else self._training.accounts.unmerged(progress),
            lost_commits=lost.commits, lost_averaged=lost.tokens, lost_more=lost.more, kept=leapt is not None,
        )  # fmt: skip
        if leapt is not None:
            await self._handing.leap(params, leapt)
        elif self._island is not None:
            self._island.revoke()
            self._keeping.carried = False
            await self._training.reload()
        self._flights.leave(self._core.head)
        await self._arrived()

    async def _extend(self, replica: Replica, plan: Plan, step: Step, chunks: list[bytes]) -> None:
        """Apply a commit of a plan to the state that is built beside the own one."""
        commit_id = step.position.head.id
        try:
            await self._restoring.extend(replica, commit_id, step.commit, chunks)
        except PeerMisbehaved as error:
            own = plan.checkpoint is None and replica.position.head == plan.base
            if own and await self._transport.offload(self._store.checkpoints.taken, plan.base.id):
                await self._give_up(plan.base)
            body = step.commit.body
            self._core.refuse(PeerId(body.seal.coordinator), f"the commit of round {body.round}: {error}")
            self._incoming.spurn(commit_id)
            self._disbelieve(_having(plan, step.position.head))
            raise

    async def _kept_over(self) -> list[Body] | None:
        """The commits from the own head to the one gone over to, if what this peer has not handed over outlives them:
        none averages a part of it, and its samples are leased to nobody else. None where that is not so, or not known.

        It takes up the samples that they lease to it."""
        assert self._island is not None
        replica, bodies = self._core.replica, list(self._above.values())[::-1]
        if not bodies or bodies[0].parent != replica.position.head.id:
            return None
        try:
            check_child(bodies[0], replica.position, self._manifest, self._layout)
        except PeerMisbehaved:
            return None  # it may lease the samples that are used here to others
        if bodies[0].state != await replica.digest(self._transport):
            return None  # what was trained is a difference from a state that the others do not have
        self._training.note_life()
        # An earlier life's contribution counts as well: it held the residual, and perhaps steps taken up by this one.
        if any(averages(body, number_of(self._core.me, body.seal)) for body in bodies):
            return None
        if not self._handing.outlives(bodies):
            return None
        for body in bodies:
            me = place_in(body, self._core.me, self._core.nonce)
            self._island.lease([lease.span for lease in body.leases if lease.member == me])
        return bodies

    async def _give_up(self, base: Head) -> None:
        """A checkpoint came from others, as one commit after it attests it, and a better chain's says otherwise. Which
        of them is false cannot be told, so it is fetched again, as the better chain has it; what this peer has computed
        itself it believes. Raises StateError."""
        if (held := self._store.checkpoints.get(base.id)) is not None:
            reason = "a commit after it attests another state than the one it was taken for"
            await self._transport.offload(self._store.checkpoints.drop, held, reason)
        raise StateError(f"the state of round {base.round} is another on the better chain; it is fetched again")


def _having(plan: Plan, head: Head) -> list[PeerId]:
    """The donors that say that they have this head of a plan's way, or one further on."""
    heads = {head.id, plan.head.id, *(other.id for other in plan.path if other.height >= head.height)}
    return [peer for peer, best in plan.offered.items() if best.id in heads]
