"""Catching up: moves a peer from its own head to a better head that other peers have.

:meth:`CatchUp.verify_claims` turns the others' claims into a verified sync plan, in the background. The main loop then
passes that plan to :meth:`CatchUp.catch_up`. If our head lies on the plan, its commits are applied one by one.
Otherwise the peer switches to the plan's chain.
See docs/spec/protocol.md, Following, catching up, changing the head.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import aclosing

from atoll.protocol.averaging.island import Progress
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import Fault, PeerMisbehaved, ResourceError, StateError, TransportError
from atoll.protocol.rules.commits import check_child, number_of
from atoll.protocol.rules.position import Position
from atoll.protocol.sync.client import Declined
from atoll.protocol.sync.forks import averages, last_with_effect, lost_between, place_in, way_down
from atoll.protocol.sync.plan import Plan, Step
from atoll.protocol.wire.messages import Body, Head, better, hash_of
from atoll.protocol.wire.transport import PeerId

from .commits.apply_commit import CommitApplier
from .plan_download import MAX_DONORS, Overruled, PlanDownload, having
from .rounds.round_runner import RoundRunner
from .shared.context import Context
from .shared.past_rosters import RECENT
from .state.local_state import LocalState
from .trigger.coordination import Coordination


class CatchUp:
    """Verifies better heads that other peers claim, and switches to them.

    Args:
        on_new_head: Awaited after the head has changed.
    """

    def __init__(
        self,
        context: Context,
        coordination: Coordination,
        local: LocalState,
        applier: CommitApplier,
        runner: RoundRunner,
        *,
        on_new_head: Callable[[], Awaitable[None]],
    ) -> None:
        self._context = context
        self._head_tracker = coordination.head_tracker
        self._trigger = coordination.trigger
        self._island_control = local.island_control
        self._island_update = local.island_update
        self._progress_saver = local.progress_saver
        self._inbox = applier.inbox
        self._restorer = local.restorer
        self._checkpoint_saver = local.checkpoint_saver
        self._applier = applier
        self._recent_commits = applier.recent_commits
        self._runner = runner
        self._on_new_head = on_new_head
        self._transport = context.transport
        self._store = context.store
        self._island = context.island
        self._messenger = context.messenger
        self._anchor_tracker = context.anchor_tracker
        self._fetcher = context.fetcher
        self._events = context.events
        self._silence = context.silence
        self._wake = context.agenda.wake
        self._tried_commit_id = b""
        """The last commit that :meth:`_own_round` chose to apply before a fast-forward."""
        self._bodies_ahead: dict[bytes, Body] = {}
        """The bodies between our head and the target head, by commit id, newest first. They are kept after a failed
        attempt, because the next sync plan may start further along the chain."""
        self._were_donors_busy = False
        """Whether the last attempt found all serving peers busy, and that has already been logged."""
        self._download = PlanDownload(context, self._head_tracker)

    def stop(self) -> None:
        """Interrupt the current download because this peer is leaving. Data already received stays on disk."""
        self._download.stop()

    # --- verifying claims

    def verify_claims(self) -> None:
        """Start a background task that verifies the better heads that peers claim."""

        def sort_key(peer: PeerId) -> tuple[bool, float]:
            return self._messenger.failing(peer), -self._messenger.heard(peer)

        claimants = sorted(self._head_tracker.ahead, key=sort_key)
        if len(claimants) > MAX_DONORS:
            # Pick half at random. Otherwise only the most talkative peers are asked, and they could serve old heads for
            # ever.
            half = MAX_DONORS // 2
            claimants = claimants[:half] + self._transport.random.sample(claimants[half:], MAX_DONORS - half)
        self._head_tracker.note_verifying(self._context.tasks.spawn(self._ask_for_plan(claimants)))

    async def _ask_for_plan(self, claimants: list[PeerId]) -> None:
        """Ask the peers that claim a better head for a verifiable sync plan.

        This runs alongside rounds, because anybody can claim a head and a claim alone must not block this peer.
        """
        try:
            starts = await self._transport.offload(self._store.restorable)
            # The state in memory is a valid start too, even if the disk had no room for the commits that led to it.
            if not self._context.is_at_download:
                starts = {**starts, self._context.head.id: self._context.head}
            donors = list(dict.fromkeys([*claimants, *self._servers_to_ask()]))
            plan = await self._fetcher.plan(donors, self._context.head, starts, self._store.download_cost)
            if plan is not None:
                holders = having(plan, plan.base)
                if self._head_tracker.split.postpones(plan, holders):
                    self._distrust(holders, longer=False)
                    plan = None
                    claimants = []  # The other claims have not been judged, so they remain.
                elif plan.base == plan.head:
                    await self._anchor_tracker.take(plan.lineage)  # The chain is already on this disk.
            self._head_tracker.set_plan(plan)
        except (TransportError, *REFUSED) as error:
            self._events("warning", message=f"cannot catch up yet: {error}")
            if error.fault is Fault.LOCAL:
                claimants = []  # The failure was local, so it says nothing about these peers.
                await asyncio.sleep(self._silence)
        self._judge(claimants)
        self._head_tracker.note_verified()
        self._wake.set()

    def _servers_to_ask(self) -> list[PeerId]:
        """Return the bootstrap peers, if this peer has no head. It may reach no other, and their records lag."""
        context = self._context
        if not context.is_newcomer:
            return []
        return list(filter(self._transport.admission.is_bootstrap, context.directory.known))

    def _judge(self, claimants: list[PeerId]) -> None:
        """Back off from the peers whose claims the search for a plan has not confirmed."""
        for peer in claimants:
            if peer not in self._fetcher.mute:
                self._head_tracker.answered(peer)
        if self._head_tracker.plan is not None:
            # Blame only the peers that were slow or offered an invalid plan, so that they cannot delay every attempt.
            self._distrust(list(self._fetcher.vain))
            return
        for peer in claimants:
            claimed = self._head_tracker.claimed.get(peer)
            if claimed is not None and not better(claimed, self._context.head):
                # The peer's head is plausible, but it could not prove that the head descends from the anchor.
                self._anchor_tracker.doubt(peer)
                self._head_tracker.ahead.pop(peer, None)
            else:
                # A peer that is heard but ignores the request does not count as unreachable.
                is_silent = self._messenger.silent_for(peer, float("-inf")) > self._silence
                self._head_tracker.distrust(peer, mute=is_silent and peer in self._fetcher.mute)

    def found_on_disk(self, head: Head) -> None:
        """Switch to a head on our own disk if it is better, as when the organiser anchors a chain that we left."""
        if self._anchor_tracker.surpasses(head, b"", self._context.head):
            self._head_tracker.set_plan(Plan(head, head, None, [], []))
            self._wake.set()

    # --- following a plan

    async def catch_up(self, plan: Plan) -> None:
        """Fetch what lies between our head and the plan's verified better head, and switch to it."""
        self._head_tracker.clear_plan()
        await self._follow(plan)
        self._head_tracker.note_attempt()

    async def _follow(self, plan: Plan) -> None:
        state_before = self._context.state
        if not self._anchor_tracker.surpasses(plan.head, plan.anchored, self._context.head):
            self._head_tracker.refresh_claims()  # The plan may have proved that our own head descends from the anchor.
            return
        invalid = self._invalid_step(plan)
        if invalid is not None:
            self._refute(plan, invalid)
            self._distrust(having(plan, invalid.position.head))
            return
        steps = None
        if not self._context.is_at_download:  # A switch replaces a false checkpoint, and never ends halfway.
            steps = await self._transport.offload(self._steps_from_our_head, plan) or self._own_round(plan)
        if steps is None:
            await self._runner.cancel_rounds("other nodes are already further ahead")
        self._context.set_state("joining")
        await self._checkpoint_saver.done()
        try:
            if steps is None:
                await self._switch_chain(plan)
            else:
                await self._anchor_tracker.take(plan.lineage)
                await self._apply_in_order(plan, steps)
        except Overruled:
            self._head_tracker.refresh_claims()
        except (TransportError, *REFUSED) as error:
            if self._context.stopping:
                return
            self._warn_of_failure(error)
            invalid = self._invalid_step(plan)
            if invalid is not None:
                self._refute(plan, invalid)
            if error.fault is not Fault.HOSTILE:
                self._trigger.note_peers_present()
            if error.fault is Fault.LOCAL:
                await asyncio.sleep(self._silence)
        else:
            self._note_success(plan)
        finally:
            self._context.is_applying = False
        if self._context.state != "joining":
            return
        if self._island is None:
            self._context.set_state("observing")
        elif state_before in ("joining", "finished"):
            # The main loop checks next whether the run has finished on the new chain too.
            self._context.set_state("training")
        else:
            self._context.set_state(state_before)

    def _warn_of_failure(self, error: Exception) -> None:
        are_donors_busy = isinstance(error, Declined) and error.retry
        # Warn of busy peers only once, because with many joiners the wait can take hours.
        if not (are_donors_busy and self._were_donors_busy):
            self._events("warning", message=f"cannot catch up yet: {error}")
        self._were_donors_busy = are_donors_busy

    def _note_success(self, plan: Plan) -> None:
        self._were_donors_busy = False
        self._trigger.note_peers_present()  # Other peers are at the new head.
        if self._context.head == plan.head:
            self._head_tracker.verify_now()
            for peer in having(plan, plan.base):
                if peer not in self._fetcher.vain:
                    self._head_tracker.trust(peer)

    def _invalid_step(self, plan: Plan) -> Step | None:
        """Return the plan's first commit that is known to be invalid, if any."""
        return next((step for step in plan.steps if self._inbox.is_rejected(step.position.head.id)), None)

    def _refute(self, plan: Plan, invalid: Step) -> None:
        """Stop waiting for an invalid commit and its descendants, whose state nobody can have.

        The commits before it that are already on disk may be all that is left of the run. A peer without an outer step
        therefore continues from them.
        """
        for step in plan.steps[plan.steps.index(invalid) :]:
            self._fetcher.refuted(step.position.head)
        first_step = self._context.genesis.outer_step
        if self._context.is_at_download or self._context.head.outer_step == first_step:
            on_disk = self._store.best()
            if on_disk.outer_step > first_step:
                self.found_on_disk(on_disk)

    def _steps_from_our_head(self, plan: Plan) -> list[Step] | None:
        """Return the commits from our head to the plan's head, or None if ours is not an ancestor. Reads the disk.

        The plan may start elsewhere: this peer may have applied some of its commits meanwhile, or the disk may hold
        commits that were never applied.
        """
        own = self._context.head
        for index, step in enumerate(plan.steps):
            if step.commit.body.parent == own.id:
                return plan.steps[index:]
        entries = self._store.chain(plan.base.id, own.height + 1) if plan.checkpoint is None else []
        commits = [(self._store.commit(entry.id), entry.position) for entry in entries]
        steps = [Step(commit, position) for commit, position in commits if commit is not None]
        if not steps or len(steps) < len(entries) or steps[0].commit.body.parent != own.id:
            return None
        return [*steps, *plan.steps]

    def _own_round(self, plan: Plan) -> list[Step] | None:
        """Return the first commit that the plan would skip, if it averaged this peer's contribution.

        Applying it separately removes exactly that contribution, so the remaining local progress survives the
        fast-forward. Each commit is tried once.
        """
        step = next((step for step in plan.leapt if step.commit.body.parent == self._context.head.id), None)
        if step is None or step.position.head.id == self._tried_commit_id:
            return None
        if not averages(step.commit.body, place_in(step.commit.body, self._context.me, self._context.nonce)):
            return None
        self._tried_commit_id = step.position.head.id
        return [step]

    def _distrust(self, peers: Sequence[PeerId], *, longer: bool = True) -> None:
        for peer in peers:
            self._head_tracker.distrust(peer, longer=longer)

    async def _apply_in_order(self, plan: Plan, steps: list[Step]) -> None:
        """Fetch and apply commits in order while they build on our head.

        Each is logged only when it is applied, because only then is it known to match the state.
        """
        async with aclosing(self._download.commits(plan, steps)) as fetched:
            async for step, chunks in fetched:
                if step.commit.body.parent != self._context.head.id:
                    return
                await self._apply_step(step, chunks)
                if self._inbox.is_rejected(step.position.head.id):
                    self._distrust(having(plan, step.position.head))
                    raise PeerMisbehaved(f"the commit of round {step.commit.body.round} is invalid")
                if self._context.head.id != step.position.head.id:
                    return  # The commit was not applied, so the prefetched one does not build on our head.

    async def _apply_step(self, step: Step, chunks: list[bytes]) -> None:
        """Apply a commit on our head, finishing its round if that is still in flight here."""
        commit = step.commit
        flight = self._context.flights.of(hash_of(commit.body.roster))
        if flight is None:
            rival = self._inbox.rival(commit)
            if rival is not None:
                await self._runner.cancel_rounds("another group of nodes finished this round first", [rival])
            await self._applier.apply_late(step.position.head.id, commit, chunks, 0.0)
        else:
            if flight.task is not None:
                flight.task.cancel()
                await asyncio.wait([flight.task])
            flight.commit = commit
            flight.abort_error = None
            await self._runner.finish_round(flight, chunks)

    # --- switching to another chain

    async def _switch_chain(self, plan: Plan) -> None:
        """Build the state of another head next to our own, and then switch to it.

        This leaves a fork, or fast-forwards over commits that peers no longer keep. Nothing is discarded until the new
        state is complete and every commit on the way has been validated. Uncommitted progress is carried over if the
        new chain has all commits that it depends on, and has averaged none of it. Otherwise it is dropped and reported
        as lost. On a fork, its samples may be leased to other peers.
        """
        base = await self._transport.offload(self._last_with_effect)
        self._bodies_ahead = await self._transport.offload(
            way_down, plan, base.head, self._bodies_ahead, self._store.commit
        )
        replica = await self._build_state(plan)
        await self._anchor_tracker.take(plan.lineage)
        own = self._context.head
        if self._anchor_tracker.holds(own.id) and not self._anchor_tracker.surpasses(plan.head, plan.anchored, own):
            raise Overruled
        progress = Progress()
        if self._island is not None:
            progress = self._island.progress()
            try:
                await self._island_control.freeze()
            except ResourceError as error:
                self._island_control.warn_of_failed_freeze(error)
        old_head = self._context.head
        old_params = self._context.replica.params
        skipped = await self._survivable_commits(base) if self._island is not None else None
        keeps_progress = skipped is not None
        self._context.is_applying = True
        self._context.replica.adopt(replica.state, replica.position, replica.rank, residual=keeps_progress)
        self._recent_commits.clear()
        self._trigger.left_chain()
        self._context.penalties.left_chain()
        self._head_tracker.split.switched()
        self._bodies_ahead = {}
        await self._save_head(plan.head)
        await self._log_switch(plan, old_head, progress, keeps_progress=keeps_progress)
        if skipped is not None:
            await self._island_update.fast_forward(old_params, skipped)
        elif self._island is not None:
            self._island.revoke()
            self._progress_saver.is_restored = False
            await self._island_control.reload()
        del old_params  # RAM must not hold both states when the new one is moved there.
        await self._restorer.settle()
        await self._applier.load_recent_rosters(left=old_head)
        self._context.flights.note_chain_switch(self._context.head)
        await self._on_new_head()

    async def _build_state(self, plan: Plan) -> Replica:
        """Return a separate replica at the plan's head, from its checkpoint or our disk and its commits."""
        if plan.checkpoint is not None:
            await self._download.checkpoint(plan, plan.checkpoint)
        replica = await self._restorer.rebuild(plan.base)
        if replica is None or replica.position.head != plan.base:
            raise StateError(f"the state of round {plan.base.round} could not be loaded; fetching it again")
        async with aclosing(self._download.commits(plan, plan.steps)) as fetched:
            async for step, chunks in fetched:
                await self._extend(replica, plan, step, chunks)
        return replica

    async def _save_head(self, head: Head) -> None:
        try:
            # Record the head only if the disk can restore it, or a restart would wait for a state that it never had.
            if head.id in await self._transport.offload(self._store.restorable):
                await self._transport.offload(self._store.see, head)
        except REFUSED as error:
            self._events("warning", message=f"the record of the newest commit was not saved: {error}")

    async def _log_switch(self, plan: Plan, old_head: Head, progress: Progress, *, keeps_progress: bool) -> None:
        """Log the ``resync`` event, with the commits and the uncommitted ``progress`` that the switch has lost."""
        head = self._context.head
        chain = [head, *plan.path, *(entry.head for entry in self._store.chain(head.id, 0))]
        lost = await self._transport.offload(
            lost_between, old_head, chain, self._store.commit, self._context.me, self._context.layout
        )
        self._events(
            "resync",
            round=head.round,
            outer_step=head.outer_step,
            left=old_head.id.hex(),
            left_round=old_head.round,
            lost_tokens=0 if keeps_progress else self._island_control.accounts.unmerged(progress),
            lost_commits=lost.commits,
            lost_averaged=lost.tokens,
            lost_more=lost.more,
            kept=keeps_progress,
        )

    async def _extend(self, replica: Replica, plan: Plan, step: Step, chunks: list[bytes]) -> None:
        """Apply one commit of a plan to the state that is being built next to our own."""
        commit_id = step.position.head.id
        try:
            await self._restorer.extend(replica, commit_id, step.commit, chunks)
        except PeerMisbehaved as error:
            is_on_stored_base = plan.checkpoint is None and replica.position.head == plan.base
            if is_on_stored_base and await self._transport.offload(self._store.checkpoints.taken, plan.base.id):
                await self._discard_checkpoint(plan.base)
            body = step.commit.body
            self._context.refuse(PeerId(body.roster.coordinator), f"the commit of round {body.round}: {error}")
            self._inbox.reject(commit_id)
            self._distrust(having(plan, step.position.head))
            raise

    def _last_with_effect(self) -> Position:
        """Return our position without the last commits that only leased samples to others. Reads the disk."""
        own = self._context.replica.position
        entries = self._store.chain(own.head.id, max(own.head.height - RECENT, 1))
        return last_with_effect(own, self._context.me, [entry.position for entry in entries], self._store.commit)

    async def _survivable_commits(self, base: Position) -> list[Body] | None:
        """Return the commits from ``base`` to the new head if our progress can survive them, and take their leases.

        It survives if no commit averaged any of it and its samples were not leased to another peer. The result is None
        if that is untrue or unknown.
        """
        assert self._island is not None
        replica = self._context.replica
        bodies = list(reversed(self._bodies_ahead.values()))
        if not bodies or bodies[0].parent != base.head.id:
            return None
        try:
            check_child(bodies[0], base, self._context.manifest, self._context.layout)
        except PeerMisbehaved:
            return None  # That chain may have leased the samples that we used to other peers.
        if bodies[0].state != await replica.digest(self._transport):
            return None  # Our progress is relative to a state that the others do not have.
        self._island_control.note_restart()
        # An earlier incarnation's contribution counts too. It included the residual, and perhaps steps that this
        # process restored.
        if any(averages(body, number_of(self._context.me, body.roster)) for body in bodies):
            return None
        if not self._island_update.survives_commits(bodies):
            return None
        for body in bodies:
            me = place_in(body, self._context.me, self._context.nonce)
            self._island.lease([lease.span for lease in body.leases if lease.member == me])
        return bodies

    async def _discard_checkpoint(self, base: Head) -> None:
        """Discard a downloaded checkpoint that a commit on the better chain contradicts.

        Another commit attested the checkpoint, and this peer cannot tell which of the two is wrong, so it downloads the
        better chain's version. A state that the peer computed itself is never discarded this way.

        Raises:
            StateError: Always, to end this attempt.
        """
        checkpoint = self._store.checkpoints.get(base.id)
        if checkpoint is not None:
            reason = "a later commit attests another state for this checkpoint"
            await self._transport.offload(self._store.checkpoints.drop, checkpoint, reason)
        raise StateError(f"the state of round {base.round} differs on the better chain; fetching it again")
