"""Controls a peer's trainer (its island): pauses it for a snapshot, resumes it, and counts its uncommitted steps.

:meth:`IslandControl.enter` makes this peer's entry in a roster. The field ``weight`` states the tokens that it has
trained since its last contribution, up to ``round.weight_cap``. ``Merging.chunk_weights`` derives its weight in the
average from them, and ``work_of`` its counted tokens. The entry also asks for the samples of its next lease.

Without overlap, the island is *frozen* from then until the round ends. With overlap, its weights are copied, and it
trains *ahead* of the round, as in a hosted run. See docs/spec/protocol.md, Matchmaking.
"""

import math
from dataclasses import replace
from statistics import median_high

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.accounts import Accounts
from atoll.protocol.averaging.device_encoder import Encoded, Encoder
from atoll.protocol.averaging.in_flight import FrozenCounters, PendingContribution
from atoll.protocol.averaging.island import Progress
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base import waits
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.vectors import copy_into
from atoll.protocol.diloco.overlap import Merge, Overlap
from atoll.protocol.diloco.staleness import HALF, shorten
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.rules.counting.lease_accounts import LEASES_HELD
from atoll.protocol.rules.round_slots import slot_after
from atoll.protocol.rules.statements import statement_of, units_in
from atoll.protocol.wire.control_messages import Invite
from atoll.protocol.wire.messages import GENESIS, Body, Member, Trained, with_scales

Floats = NDArray[np.float32]
LEASED_AHEAD = 4
"""How many intervals between rounds a lease should last. The commit that grants it may take one interval to arrive. The
lease must then last until the next commit, even if this peer misses a round or the rounds grow longer."""
ENDLESS = 10**6
"""A number of inner steps that no round lasts."""


class IslandControl:
    """Drives the island on behalf of rounds, and tracks whether it is frozen or training ahead of one."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._transport = context.transport
        self._manifest = context.manifest
        self._layout = context.layout
        self._island = context.island
        self._flights = context.flights
        self._events = context.events
        rules = context.manifest.round
        outer = context.manifest.outer
        momentum = outer.momentum if outer.optimizer == "nesterov" else 0.0
        # The peers of an outdated run only serve it, and its rule may be a retired one.
        merge = Merge.CARRY if context.manifest.is_outdated else Merge(rules.merge)
        self.rule = Overlap(merge, lr=outer.lr, mu=momentum, share=rules.eager)
        """How a commit is merged with the steps that were taken during its round."""
        self.accounts = Accounts(context.layout, rules.inner_steps)
        """The uncommitted work of each fragment."""
        self.frozen = True
        """Whether the island is frozen. It starts out frozen."""
        self.ahead = False
        """Whether the island is training ahead of a round: a snapshot was taken, and no commit or abort has
        followed."""
        self.rewritten = False
        """Whether this peer has changed ``local`` since the island froze."""
        self.took = 0.0
        """The seconds that the last freeze or snapshot took."""
        self.encoded: Encoded | None = None
        """The contribution that an on-device encoder made for the round, or None if there is none."""
        has_error_feedback = not context.codec.lossless and context.manifest.codec.error_feedback > 0
        self.lossy = context.island is not None and has_error_feedback
        """Whether there is an error-feedback residual, here or on the island."""
        self._life = context.island.life if context.island is not None else 0
        """The incarnation of the island that ``accounts`` refers to."""
        self._has_warned_of_freeze = False
        """Whether a failed freeze has been reported since the last one that succeeded."""

    # --- starting

    async def begin(self, theta: Floats | None) -> None:
        """Start training from the saved local weights ``theta``, or from the global weights if it is None."""
        assert self._island is not None
        is_on_device = False
        if self._context.encoder is not None:
            is_on_device = await self._begin_encoding(self._context.encoder, theta)
        if not is_on_device:
            if theta is not None and self._context.encoder is None:
                copy_into(self._island.local, theta)
            else:
                copy_into(self._island.local, self._context.replica.params)
        self.frozen = False
        self.accounts.inner_steps = self._manifest.inner_steps(self._context.replica.rank)
        outer_step = self._context.head.outer_step
        if theta is not None:
            ahead = self.step_limit()
            await self._island.resume(reload=not is_on_device, spent=0.0, outer_step=outer_step, ahead=ahead)
        else:
            self.accounts.clear(self._context.fragment)
            await self._island.resume(reload=not is_on_device, spent=1.0, outer_step=outer_step)

    async def _begin_encoding(self, encoder: Encoder, theta: Floats | None) -> bool:
        """Load the starting state into the on-device encoder.

        Returns False if the island died doing so. It then starts from the global weights.
        """
        residual = None
        if self.lossy and (self._context.head != GENESIS or self._manifest.phase):
            residual = await self._transport.offload(self._context.store.load_residual, self._context.head.id)
        try:
            await encoder.begin(
                self._context.replica.params, commit_id=self._context.head.id, residual=residual, theta=theta
            )
        except ResourceError as error:
            self._events("warning", message=f"the trainer could not load the saved state: {error}")
            return False
        return True

    def note_restart(self) -> None:
        """Reset the accounts if an island with an encoder died and restarted from the global weights."""
        if self._island is None or self._island.life == self._life:
            return
        self._life = self._island.life
        self.accounts.clear(self._context.fragment)
        self.provide_residual()  # The new incarnation may have no encoder.

    def provide_residual(self) -> None:
        """Give the replica its own residual, if one is needed and no on-device encoder keeps it any more."""
        context = self._context
        if self.lossy and context.encoder is None and context.replica.residual is None:
            context.replica.residual = context.store.vectors.zeros(self._layout.parameters, "residual")

    def warn_of_failure(self, message: str) -> None:
        """Warn of an island failure, unless the peer's state already shows that the island waits for a resource."""
        if not self._context.lacks:
            self._events("warning", message=message)

    def warn_of_failed_freeze(self, error: ResourceError) -> None:
        """Warn once of a trainer that does not answer, however many rounds and commits meet it while it restarts."""
        if self._has_warned_of_freeze or self._context.lacks:
            return
        self._has_warned_of_freeze = True
        self.warn_of_failure(
            f"the trainer could not hand over its weights ({error}). At most the steps that were not averaged yet "
            "can be lost. The node recovers by itself, so you need not do anything unless the trainer keeps failing"
        )

    # --- this peer's entry in a roster

    async def enter(self, call: Invite) -> Member:
        """Freeze this peer's contribution and return its roster entry. A lease-only round needs no freeze.

        Raises:
            ResourceError: The island is dead or hung.
        """
        self.encoded = None
        scales: tuple[float, ...] = ()
        if call.leases:
            snapshot = self.counted()
            weight = 0
        else:
            snapshot, weight = await self._prepare_contribution(call)
            theta = self.theta() if weight and self._manifest.merging.selective else None
            if theta is not None:
                scales = await self._transport.offload(self._context.replica.scales, theta, call.fragment)
            if self.frozen and self._overlaps(call):
                await self._resume_ahead(call.fragment)
        want = self._samples_wanted(call, snapshot)
        total = self.accounts.total(snapshot, call.fragment)
        self._flights.pending = PendingContribution(FrozenCounters(snapshot, total), self.ahead, self.frozen)
        _, steps = self._stated_work(snapshot, call.fragment)
        entry = Member(
            peer=self._context.me,
            nonce=self._context.nonce,
            weight=weight,
            steps=steps,
            want=want,
            upload=self._context.rates.upload,
            download=self._context.rates.download,
            reachable=self._context.reachable,
        )
        trained = self._statement(snapshot, call.fragment) if weight else None
        return with_scales(entry, scales, trained)

    async def _prepare_contribution(self, invite: Invite) -> tuple[Snapshot, int]:
        """Take the snapshot that the round will average. Return its counters, and our weight in tokens."""
        fragment = invite.fragment
        snapshot = await self._take_snapshot(invite)
        self.note_restart()
        weight, _ = self._stated_work(snapshot, fragment)
        if not weight:
            if self.accounts.snapshot(snapshot, fragment).steps:
                # Steps that were skipped for non-finite gradients count no tokens. Drop them so that they trigger no
                # round, and reset the local weights, which may have caused those gradients.
                await self.reload(residual=True)
                snapshot = await self._take_snapshot(invite)
            return snapshot, 0
        share = self._shorten(snapshot, fragment)
        if not await self._make_sendable(fragment, share):
            reason = "the local weights are not finite or too large; they are dropped together with their tokens"
            self._events("warning", message=reason)
            await self.reload()
            return await self._take_snapshot(invite), 0
        return snapshot, weight

    def _stated_work(self, snapshot: Snapshot, fragment: int) -> tuple[int, int]:
        """Return the tokens and steps that this peer declares for its frozen contribution to a fragment."""
        work = self.accounts.snapshot(snapshot, fragment)
        tokens, steps = self.after_shortening(work.tokens, work.steps, fragment)
        # Work that has missed rounds may be discounted (``round.stale``). After that, ``round.weight_cap`` applies.
        tokens, steps = self._manifest.stale.stated(tokens, steps, self.accounts.age(fragment))
        trained = self._statement(snapshot, fragment)
        if trained is not None:  # Tokens beyond the stated samples would fail an audit.
            tokens = min(tokens, units_in(trained.spans) * self._manifest.tokens_per_unit)
        return self._manifest.merging.stated(tokens, steps)

    def _statement(self, snapshot: Snapshot, fragment: int) -> Trained | None:
        """Return the samples in this peer's frozen contribution to a fragment, or None if the run has no auditor."""
        if not self._manifest.audit.auditor:
            return None
        work = self.accounts.snapshot(snapshot, fragment)
        return statement_of(snapshot.history, work.units, work.steps, self._manifest)

    def counted(self) -> Snapshot:
        """Return the island's current counters."""
        assert self._island is not None
        progress = self._island.progress()
        return Snapshot(progress.steps, progress.tokens, progress.units, progress.leased)

    # --- the next lease

    def _samples_wanted(self, invite: Invite, snapshot: Snapshot) -> int:
        """Return the sample units to ask for, besides those that we hold and that rounds in flight will grant."""
        work = self.accounts.snapshot(snapshot, invite.fragment)
        return max(self._lease_target(work) - work.leased - self._flights.wanted(), 0)

    def _lease_target(self, work: Snapshot) -> int:
        """Return how many sample units this peer wants to hold, given its ``work`` since the fragment's last round.

        It wants twice what it has used: 200 units after using 100. Where nodes train through rounds, as in a hosted
        run, it wants at least :data:`LEASED_AHEAD` times as many, or 400. The remaining budget and a cap limit both.
        """
        assert self._island is not None
        rules = self._manifest.round
        batch = self._context.rosters.batch
        step_time = self._island.progress().step_time
        is_newcomer = not work.units and not work.leased
        used = rules.first_lease / 2 if is_newcomer else work.units
        target = max(2 * used, rules.first_lease // 2)
        if self._manifest.trains_through:
            # Training goes on during rounds, so the lease must also outlast a round that a fault holds up.
            per_interval = used / rules.fragments
            per_stalled_round = batch * waits.STALLED_ROUND(rules.silence) / step_time if step_time else 0.0
            target = max(target, LEASED_AHEAD * per_interval, 2 * per_interval + per_stalled_round)
        if work.tokens:
            # Stay within the budget. Further samples would be trained in vain, or be leased and never trained.
            units_left = self._tokens_left() * work.units / work.tokens
            target = min(target, units_left)
        at_least_two_steps = math.ceil(max(target, 2 * batch))
        limit = LEASES_HELD * rules.max_lease if self._manifest.is_elastic else rules.max_lease
        return min(at_least_two_steps, limit)

    def _tokens_left(self) -> float:
        """Return this peer's share of the tokens that the run has yet to train."""
        assert self._island is not None
        return self._context.rosters.tokens_left() - self.accounts.unmerged(self._island.progress())

    # --- work that has missed rounds

    def update_age(self, body: Body, share: float) -> int:
        """Update the age of our work after a commit averaged ``share`` of it. Return the tokens to drop as too old."""
        if self._island is None or not body.chunks or body.outer_step >= self._manifest.outer_steps:
            return 0
        tokens = self.accounts.progress(self._island.progress(), body.fragment).tokens
        age = self.accounts.update_age(body.fragment, missed=tokens > 0 and share < HALF)
        if age and self._manifest.trains_through:
            steps = [member.steps for member in body.roster.members if member.weight]
            self.accounts.note_missed(body.fragment, median_high(steps))
        if not self._manifest.stale.drops(age):
            return 0
        self.accounts.update_age(body.fragment, missed=False)  # The work that follows starts at age 0.
        return tokens

    def after_shortening(self, tokens: int, steps: int, fragment: int) -> tuple[int, int]:
        """Return the tokens and steps that a stale contribution is worth once it has been scaled down.

        Of 80 steps that are shortened to 20, a quarter of the tokens counts. The rest never reaches the model, so it
        must neither make a round due nor use up a budget of tokens.
        """
        if self._manifest.budget.by != "tokens" or not tokens:
            return tokens, steps
        length, _ = self.accounts.length(steps, fragment)
        kept_steps = max(round(length * self._share(steps, fragment)), 1)
        if kept_steps >= steps:
            return tokens, steps
        kept_tokens = max(tokens * kept_steps // steps, 1)
        return kept_tokens, kept_steps

    def _share(self, steps: int, fragment: int) -> float:
        """Return the share to which the pseudo-gradient of ``steps`` stale steps must be scaled down."""
        for in_doubt in self._context.flights.in_doubt:
            if in_doubt.theta is not None and in_doubt.round.roster.fragment == fragment:
                # Do not scale: the round in doubt may still commit, and our unscaled contribution to it is then
                # removed from the local weights.
                return 1.0
        rule = replace(self._manifest.stale, inner_steps=self.accounts.inner_steps)
        length, steps_since_round = self.accounts.length(steps, fragment)
        return rule.share(self.accounts.age(fragment), length, steps_since_round)

    def _shorten(self, snapshot: Snapshot, fragment: int) -> float:
        """Record and return the share to which the contribution is scaled down. It is 1 unless the island is frozen."""
        if not self.frozen:
            return 1.0
        steps = self.accounts.snapshot(snapshot, fragment).steps
        share = self._share(steps, fragment)
        if share < 1:
            self.accounts.shorten(steps, fragment, share)
        return share

    async def _make_sendable(self, fragment: int, share: float) -> bool:
        """Scale the contribution down to ``share`` and return whether it can be encoded.

        An on-device encoder also encodes it now.
        """
        encoder = self._context.encoder
        if encoder is not None:
            self.encoded = await encoder.encode(fragment, share)
            return self.encoded is not None
        if share < 1:
            assert self._island is not None
            self.rewritten = True
            for part in self._layout.fragment(fragment).stretches():
                params = self._context.replica.params[part]
                await self._transport.offload(shorten, self._island.local[part], params, share)
        return await self._transport.offload(self._context.replica.sendable, self._local(), fragment)

    # --- freezing, and training ahead

    async def freeze(self) -> Snapshot:
        """Pause the island. Raises ResourceError if it is dead or hung."""
        assert self._island is not None
        self.frozen = True
        began = self._transport.now()
        snapshot = await self._island.freeze()
        self._has_warned_of_freeze = False
        self.took = self._transport.now() - began
        return snapshot

    async def _take_snapshot(self, invite: Invite) -> Snapshot:
        """Freeze or copy the weights that a round will average.

        With overlap, the weights are copied and training continues at once. The exceptions are an overlap rule that
        changes the local weights, and a contribution that must be scaled down. The island is then frozen here, and
        :meth:`_resume_ahead` resumes it.
        """
        assert self._island is not None
        steps = self.accounts.progress(self._island.progress(), invite.fragment).steps
        must_shorten = self._share(steps, invite.fragment) < 1
        if must_shorten or self.rule.departs or not self._overlaps(invite):
            return await self.freeze()
        self.frozen = True  # If the snapshot fails, the island still counts as frozen.
        began = self._transport.now()
        stretches = self._layout.fragment(invite.fragment).stretches()
        snapshot = await self._island.snapshot(self._steps_ahead(), stretches, self._flights.until())
        self._has_warned_of_freeze = False
        self.took = self._transport.now() - began
        self.note_resumed(ahead=True)
        return snapshot

    def _steps_ahead(self) -> int:
        """Return how many inner steps the island may take while the round that it is entering is in flight."""
        assert self._island is not None
        if not self._manifest.trains_through:
            return self._manifest.round.overlap
        work = self.accounts.progress(self._island.progress(), self._context.fragment)
        if not work.tokens:
            return ENDLESS
        # The only limit is this peer's share of the remaining budget, because further steps would be wasted.
        steps_left = self._tokens_left() * work.steps / work.tokens
        return math.ceil(min(max(steps_left, 1), ENDLESS))

    def _overlaps(self, invite: Invite) -> bool:
        """Return whether this peer keeps training while the round of this invitation is in flight."""
        if not self._manifest.round.overlap or self._island is None or self._island.frozen is None:
            return False
        # The last rounds do not overlap, because steps taken during them would never be averaged.
        return slot_after(invite.base, invite.fragment, self._layout) + 1 < self._manifest.regular_steps

    async def _resume_ahead(self, fragment: int) -> None:
        """Copy a frozen island's weights for the round, and resume training from where the overlap rule says."""
        island = self._island
        assert island is not None
        assert island.frozen is not None
        if self._context.encoder is not None:
            self.hold_on_device(self.encoded)
        else:
            for part in self._layout.fragment(fragment).stretches():
                await self._transport.offload(np.copyto, island.frozen[part], island.local[part])
            if self.rule.departs:
                start = self._context.replica.start
                await self._transport.offload(start, self.rule, island.frozen, island.local, fragment)
        await island.resume(
            reload=self.take_rewritten() or self.rule.departs,
            spent=0.0,
            outer_step=self._context.head.outer_step,
            ahead=self._steps_ahead(),
            until=self._flights.until(),
        )
        self.note_resumed(ahead=True)

    def hold_on_device(self, *more: Floats | Encoded | None) -> None:
        """Make an on-device encoder keep the frozen weights of the in-doubt rounds, and those of ``more``."""
        if self._context.encoder is not None:
            wanted = [*(undecided.theta for undecided in self._flights.in_doubt), *more]
            self._context.encoder.hold([theta for theta in wanted if isinstance(theta, Encoded)])

    def note_resumed(self, *, ahead: bool) -> None:
        """Record that the island has resumed. ``ahead`` says whether it is training ahead of a round."""
        self.frozen = False
        self.ahead = ahead

    def take_rewritten(self) -> bool:
        """Return and clear the flag that says the island must reload ``local``."""
        rewritten = self.rewritten
        self.rewritten = False
        return rewritten

    def set_overlapping(self, ahead: bool) -> None:
        """Record whether training overlaps the round that is now being handled."""
        self.ahead = ahead

    def theta(self) -> Floats | Encoded | None:
        """Return what the round averages: the local weights at the freeze, or the island's encoding of them."""
        return self._local() if self._context.encoder is None else self.encoded

    def _local(self) -> Floats:
        assert self._island is not None
        if self.ahead:
            assert self._island.frozen is not None
            return self._island.frozen
        return self._island.local

    # --- resuming

    async def reload(self, *, residual: bool = False) -> None:
        """Reset the local weights to the global weights, dropping all uncommitted progress.

        The error-feedback residual is cleared too, unless ``residual`` is True.
        """
        assert self._island is not None
        if not self.frozen:
            try:
                await self.freeze()
            except ResourceError as error:
                self.warn_of_failed_freeze(error)
        copy_into(self._island.local, self._context.replica.params)
        if self._context.replica.residual is not None and not residual:
            self._context.replica.residual.fill(0)
        self._flights.note_weights_reset()
        self.note_resumed(ahead=False)
        self.rewritten = False
        self.encoded = None
        self.accounts.clear(self._context.fragment)
        await self._island.resume(reload=True, spent=1.0, outer_step=self._context.head.outer_step)

    async def unfreeze(self, fragment: int) -> None:
        """Resume normal training after a freeze, or after a round of ``fragment`` that averaged nothing."""
        island = self._island
        assert island is not None
        until = self._flights.until()
        outer_step = self._context.head.outer_step
        if self.frozen:
            reload = self.take_rewritten()
            self.note_resumed(ahead=False)
            await island.resume(reload=reload, spent=0.0, outer_step=outer_step, ahead=self.step_limit(), until=until)
        elif self.ahead:
            self.ahead = False
            if self.rule.departs:
                # The overlap rule moved the local weights in expectation of a commit, so move them back.
                assert island.frozen is not None
                runs = await self._transport.offload(self._context.replica.abort, self.rule, island.frozen, fragment)
                await self.move(runs, spent=0.0, of=None)
            else:
                await island.resume(reload=False, spent=0.0, outer_step=outer_step, until=until)

    async def withdraw(self, call: Invite) -> None:
        """Resume training after an accepted invitation led to no round."""
        pending = self._flights.pending
        self._flights.pending = None
        if pending is not None and pending.was_reset:
            self.ahead = False
        await self.unfreeze(call.fragment)

    def step_limit(self, tokens: int | None = None) -> int | None:
        """Return the step limit for resuming the island, or None for no limit.

        The limit is 0 during the final flush if the island still has something to contribute. ``tokens``
        overrides the island's own token counter.
        """
        if not self._context.is_flushing:
            return None
        assert self._island is not None
        progress = self._island.progress() if tokens is None else Progress(tokens=tokens)
        has_work = self.accounts.progress(progress, self._context.fragment).tokens != 0
        return 0 if has_work else None

    async def move(self, runs: list[slice], *, spent: float, of: Snapshot | None) -> Snapshot | None:
        """Apply the shift in ``frozen`` to an island that is training, and return its counters at that moment.

        Returns None if the island died. It has then been reset to the global weights.
        """
        assert self._island is not None
        self.ahead = False
        until = self._flights.until()
        outer_step = self._context.head.outer_step
        try:
            moved = await self._island.move(runs, spent=spent, outer_step=outer_step, of=of, until=until)
        except ResourceError as error:
            self.frozen = True
            self._events("warning", message=f"{error}; the inner steps since the last commit are lost")
            await self.reload(residual=True)
            return None
        self._flights.rebase(moved, spent, of)
        return moved
