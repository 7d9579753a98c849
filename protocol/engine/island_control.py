"""Controls a peer's island: freezing it, resuming it, and counting its uncommitted work."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.accounts import Accounts
from atoll.protocol.averaging.device_encoder import Encoded, Encoder
from atoll.protocol.averaging.in_flight import Brought, Entering
from atoll.protocol.averaging.island import Progress, Run, Snapshot
from atoll.protocol.base import waits
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.vectors import copy_into
from atoll.protocol.diloco.overlap import Merge, Overlap
from atoll.protocol.diloco.staleness import HALF, shorten
from atoll.protocol.rules.round_slots import place
from atoll.protocol.wire.control_messages import Call
from atoll.protocol.wire.messages import GENESIS, Body, Member

from .context import Context

Floats = NDArray[np.float32]
LEASED_AHEAD = 4
"""The intervals between rounds that a lease should last. It arrives with the commit, which may take one of them, and
must last until the next commit, even if this peer misses a round or the rounds grow longer."""
LEASES_HELD = 4
"""The largest leases that a peer may collect over several commits. Where rounds are shorter than the failure timeout,
one of them does not last through a round that a fault holds up."""
ENDLESS = 10**6
"""A number of inner steps that no round lasts."""


class IslandControl:
    """Drives the island on behalf of rounds, and tracks whether it is frozen or training ahead of one."""

    def __init__(self, core: Context) -> None:
        self._context = core
        self._transport = core.transport
        self._manifest = core.manifest
        self._layout = core.layout
        self._island = core.island
        self._flights = core.flights
        self._events = core.events
        rules, outer = core.manifest.round, core.manifest.outer
        momentum = outer.momentum if outer.optimizer == "nesterov" else 0.0
        self.rule = Overlap(Merge(rules.merge), lr=outer.lr, mu=momentum, alpha=rules.mix, share=rules.eager)
        self.accounts = Accounts(core.layout, rules.inner_steps)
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
        self.lossy = core.island is not None and not core.codec.lossless and core.manifest.codec.error_feedback > 0
        """Whether there is an error-feedback residual, here or on the island."""
        self._life = core.island.life if core.island is not None else 0
        """The incarnation of the island that ``accounts`` refers to."""

    async def begin(self, theta: Floats | None) -> None:
        """Start training from the saved local weights ``theta``, or from the global weights if it is None."""
        assert self._island is not None
        encoding = self._context.encoder is not None and await self._begin_encoding(self._context.encoder, theta)
        if not encoding:
            saved = theta if self._context.encoder is None else None
            copy_into(self._island.local, self._context.replica.params if saved is None else saved)
        self.frozen = False
        self.accounts.inner_steps = self._manifest.inner_steps(self._context.replica.rank)
        outer_step = self._context.head.outer_step
        if theta is not None:
            ahead = self.may_step()
            await self._island.resume(reload=not encoding, spent=0.0, outer_step=outer_step, ahead=ahead)
        else:
            self.accounts.clear(self._context.fragment)
            await self._island.resume(reload=not encoding, spent=1.0, outer_step=outer_step)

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
            self._events("warning", message=f"the island could not load the saved state: {error}")
            return False
        return True

    def note_life(self) -> None:
        """Reset the accounts if an island with an encoder died and restarted from the global weights.

        The new incarnation may have no encoder, in which case the replica needs its own residual.
        """
        if self._island is None or self._island.life == self._life:
            return
        self._life = self._island.life
        self.accounts.clear(self._context.fragment)
        if self.lossy and self._context.encoder is None and self._context.replica.residual is None:
            self._context.replica.residual = self._context.store.vectors.zeros(self._layout.parameters, "residual")

    def complain(self, message: str) -> None:
        """Warn of an island failure, unless the island is waiting for a resource, which the peer's state already
        shows."""
        if not self._context.lacks:
            self._events("warning", message=message)

    async def enter(self, call: Call) -> tuple[Member, Snapshot]:
        """Freeze this peer's contribution and return its roster entry. A lease-only round needs no freeze.

        Raises:
            ResourceError: The island is dead or hung.
        """
        assert self._island is not None
        weight, is_held_back = 0, False
        self.encoded = None
        if call.leases:
            snapshot = self.counted()
        else:
            snapshot = await self._set_out(call)
            self.note_life()
            is_held_back = self._has_just_begun(snapshot, call.fragment)
            weight = 0 if is_held_back else self._stated(snapshot, call.fragment)[0]
        share = self._shorten(snapshot, call.fragment) if weight else 1.0
        if weight and not await self._sendable(call.fragment, share):
            reason = "the local weights are not finite or too large; they are dropped together with their tokens"
            self._events("warning", message=reason)
            await self.reload()
            snapshot, weight = await self._set_out(call), 0
        elif not (weight or call.leases or is_held_back) and self.accounts.snapshot(snapshot, call.fragment).steps:
            # These steps changed nothing. Drop them so that they do not trigger another round, and reset the local
            # weights, which may be the cause.
            await self.reload(residual=True)
            snapshot = await self._set_out(call)
        if not call.leases and self.frozen and self._overlaps(call):
            await self._depart(call.fragment)
        brought = self.accounts.snapshot(snapshot, call.fragment)
        target = self._lease_for(brought)
        if call.leases and brought.leased:
            target = 0  # A peer that still has samples asks for more in the next regular round.
        want = max(target - brought.leased - self._flights.wanted(), 0)
        total = self.accounts.total(snapshot, call.fragment)
        self._flights.entering = Entering(Brought(snapshot, total), self.ahead, self.frozen)
        member = Member(
            peer=self._context.me, nonce=self._context.nonce, weight=weight,
            steps=self._stated(snapshot, call.fragment)[1], want=want, upload=self._context.rates.upload,
            download=self._context.rates.download, reachable=self._context.reachable,
        )  # fmt: skip
        return member, snapshot

    def _has_just_begun(self, snapshot: Snapshot, fragment: int) -> bool:
        """Return whether this peer keeps its first few steps for the next round.

        They would lower the median steps and tokens of the roster, to which the others' work is scaled down.
        """
        brought = self.accounts.snapshot(snapshot, fragment)
        if not brought.leased or self._context.winding_up:
            return False  # It will take no more steps, and a quorum may be waiting for these.
        return brought.tokens > 0 and brought.steps < self._context.rosters.fewest_steps

    def _lease_for(self, brought: Snapshot) -> int:
        """Return how many sample units this peer wants to hold, given its work since the fragment's last round."""
        assert self._island is not None
        rules, batch, now = self._manifest.round, self._context.rosters.batch, self._island.progress()
        usual = brought.units if brought.units or brought.leased else rules.first_lease / 2
        target = max(2 * usual, rules.first_lease // 2)
        if self._manifest.trains_through:
            interval = usual / rules.fragments
            stall = batch * waits.STALLED_ROUND(rules.silence) / now.step_time if now.step_time else 0.0
            target = max(target, LEASED_AHEAD * interval, 2 * interval + stall)
        if brought.tokens:  # Samples beyond the budget would be trained in vain, or be missing from their epoch.
            target = min(target, self._tokens_left() * brought.units / brought.tokens)
        most = LEASES_HELD * rules.max_lease if self._manifest.is_elastic else rules.max_lease
        return min(math.ceil(max(target, 2 * batch)), most)

    def _tokens_left(self) -> float:
        """Return this peer's share of the tokens that the run has yet to train."""
        assert self._island is not None
        return self._context.rosters.tokens_left() - self.accounts.unmerged(self._island.progress())

    def _steps_ahead(self) -> int:
        """Return how many inner steps the island may take while the round that it is entering is in flight."""
        assert self._island is not None
        if not self._manifest.trains_through:
            return self._manifest.round.overlap
        done = self.accounts.progress(self._island.progress(), self._context.fragment)
        if not done.tokens:
            return ENDLESS
        # Only the end of the run stops it, because steps beyond the budget would be wasted.
        return math.ceil(min(max(self._tokens_left() * done.steps / done.tokens, 1), ENDLESS))

    def counted(self) -> Snapshot:
        """Return the island's current counters."""
        assert self._island is not None
        now = self._island.progress()
        return Snapshot(now.steps, now.tokens, now.units, now.leased)

    def _stated(self, snapshot: Snapshot, fragment: int) -> tuple[int, int]:
        """Return the tokens and steps that this peer declares for its frozen contribution to a fragment."""
        brought = self.accounts.snapshot(snapshot, fragment)
        age = self.accounts.age(fragment)
        return self._manifest.merging.stated(*self._manifest.stale.stated(brought.tokens, brought.steps, age))

    def grow_old(self, body: Body, share: float) -> int:
        """Age our progress after a commit averaged ``share`` of it, and return the tokens that are now too old to
        keep."""
        if self._island is None or not body.chunks or body.outer_step >= self._manifest.outer_steps:
            return 0
        tokens = self.accounts.progress(self._island.progress(), body.fragment).tokens
        age = self.accounts.grow_old(body.fragment, tokens > 0 and share < HALF)
        if not self._manifest.stale.drops(age):
            return 0
        self.accounts.grow_old(body.fragment, False)
        return tokens

    def _share(self, steps: int, fragment: int) -> float:
        """Return the share to which the pseudo-gradient of ``steps`` stale steps must be scaled down."""
        if any(void.theta is not None and void.round.seal.fragment == fragment for void in self._context.flights.limbo):
            # The in-doubt round may still commit, and then its whole contribution is removed from the local weights.
            return 1.0
        rule = replace(self._manifest.stale, inner_steps=self.accounts.inner_steps)
        length, since = self.accounts.length(steps, fragment)
        # Under every rule, chunks that waited must not make a contribution longer than the steps that it states.
        return min(rule.share(self.accounts.age(fragment), length, since), steps / length if length else 1.0)

    def _shorten(self, snapshot: Snapshot, fragment: int) -> float:
        """Record and return the share to which the frozen contribution is scaled down. It is 1 unless training is
        paused."""
        if not self.frozen:
            return 1.0
        steps = self.accounts.snapshot(snapshot, fragment).steps
        share = self._share(steps, fragment)
        if share < 1:
            self.accounts.shorten(steps, fragment, share)
        return share

    async def _sendable(self, fragment: int, share: float) -> bool:
        """Scale the contribution down to ``share`` and return whether it can be encoded.

        An on-device encoder also encodes it now.
        """
        encoder = self._context.encoder
        if encoder is None:
            if share < 1:
                assert self._island is not None
                self.rewritten = True
                for part in self._layout.fragment(fragment).stretches():
                    theta, params = self._island.local[part], self._context.replica.params[part]
                    await self._transport.offload(shorten, theta, params, share)
            return await self._transport.offload(self._context.replica.sendable, self._local(), fragment)
        self.encoded = await encoder.encode(fragment, share)
        return self.encoded is not None

    async def freeze(self) -> Snapshot:
        """Pause the island. Raises ResourceError if it is dead or hung."""
        assert self._island is not None
        self.frozen, began = True, self._transport.now()
        snapshot = await self._island.freeze()
        self.took = self._transport.now() - began
        return snapshot

    async def _set_out(self, call: Call) -> Snapshot:
        """Freeze or snapshot the weights that a round will average.

        With overlap, training continues at once. If it must continue from different weights, or the contribution must
        be scaled down first, the island is frozen here and :meth:`_depart` resumes it.
        """
        island, fragment = self._island, call.fragment
        assert island is not None
        late = self._share(self.accounts.progress(island.progress(), fragment).steps, fragment) < 1
        if late or self.rule.departs or not self._overlaps(call):
            return await self.freeze()
        self.frozen, began = True, self._transport.now()
        snapshot = await island.snapshot(
            self._steps_ahead(), self._layout.fragment(fragment).stretches(), self._flights.until()
        )  # fmt: skip
        self.took = self._transport.now() - began
        self.frozen, self.ahead = False, True
        return snapshot

    def _overlaps(self, call: Call) -> bool:
        """Return whether this peer keeps training while the round of this invitation is in flight."""
        if not self._manifest.round.overlap or self._island is None or self._island.frozen is None:
            return False
        # Steps taken during the last rounds would never be averaged.
        return place(call.base, call.fragment, self._layout) + 1 < self._manifest.regular_steps

    async def _depart(self, fragment: int) -> None:
        """Copy a frozen island's weights for the round, and resume training from where the overlap rule says."""
        island, encoder = self._island, self._context.encoder
        assert island is not None
        assert island.frozen is not None
        if encoder is not None:
            wanted = [self.encoded, *(limbo.theta for limbo in self._flights.limbo)]
            encoder.hold([one for one in wanted if isinstance(one, Encoded)])
        else:
            for part in self._layout.fragment(fragment).stretches():
                await self._transport.offload(np.copyto, island.frozen[part], island.local[part])
            if self.rule.departs:
                start = self._context.replica.start
                await self._transport.offload(start, self.rule, island.frozen, island.local, fragment)
        reload = self.take_rewritten() or self.rule.departs
        await island.resume(
            reload=reload, spent=0.0, outer_step=self._context.head.outer_step, ahead=self._steps_ahead(),
            until=self._flights.until(),
        )  # fmt: skip
        self.frozen, self.ahead = False, True

    def go_on(self, *, ahead: bool) -> None:
        """Record that a commit resumed the island. ``ahead`` says whether it is still training ahead of a round."""
        self.frozen, self.ahead = False, ahead

    def take_rewritten(self) -> bool:
        """Return and clear the flag that says the island must reload ``local``."""
        rewritten, self.rewritten = self.rewritten, False
        return rewritten

    def run_ahead(self, ahead: bool) -> None:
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

    async def reload(self, *, residual: bool = False) -> None:
        """Reset the local weights to the global weights, dropping all uncommitted progress.

        The error-feedback residual is cleared too, unless ``residual`` is True.
        """
        assert self._island is not None
        if not self.frozen:
            try:
                await self.freeze()
            except ResourceError as error:
                self.complain(f"the island did not freeze: {error}")
        copy_into(self._island.local, self._context.replica.params)
        if self._context.replica.residual is not None and not residual:
            self._context.replica.residual.fill(0)
        self._flights.ground()
        self.frozen = self.ahead = self.rewritten = False
        self.encoded = None
        self.accounts.clear(self._context.fragment)
        await self._island.resume(reload=True, spent=1.0, outer_step=self._context.head.outer_step)

    async def thaw(self, fragment: int) -> None:
        """Resume normal training after a freeze, or after training ahead of a round of ``fragment`` that averaged
        nothing."""
        assert self._island is not None
        until = self._flights.until()
        if self.frozen:
            reload = self.take_rewritten()
            self.frozen = self.ahead = False
            await self._island.resume(
                reload=reload, spent=0.0, outer_step=self._context.head.outer_step, ahead=self.may_step(), until=until
            )  # fmt: skip
        elif self.ahead:
            self.ahead = False
            if self.rule.departs:
                assert self._island.frozen is not None
                runs = await self._transport.offload(
                    self._context.replica.abort, self.rule, self._island.frozen, fragment
                )
                await self.move(runs, spent=0.0, of=None)
            else:
                await self._island.resume(
                    reload=False, spent=0.0, outer_step=self._context.head.outer_step, until=until
                )

    async def withdraw(self, call: Call) -> None:
        """Resume training after an accepted invitation led to no round."""
        entering, self._flights.entering = self._flights.entering, None
        if entering is not None and entering.grounded:
            self.ahead = False
        await self.thaw(call.fragment)

    def may_step(self, tokens: int | None = None) -> int | None:
        """Return the step limit for resuming the island, or None for no limit.

        The limit is 0 while the run is winding up and the island still has something to contribute. ``tokens``
        overrides the island's own token counter.
        """
        if not self._context.winding_up:
            return None
        assert self._island is not None
        counted = self._island.progress() if tokens is None else Progress(tokens=tokens)
        return 0 if self.accounts.progress(counted, self._context.fragment).tokens else None

    async def move(self, runs: list[Run], *, spent: float, of: Snapshot | None) -> Snapshot | None:
        """Apply the shift in ``frozen`` to an island that is training, and return its counters at that moment.

        Returns None if the island died. It has then been reset to the global weights.
        """
        assert self._island is not None
        self.ahead = False
        until = self._flights.until()
        try:
            moved = await self._island.move(
                runs, spent=spent, outer_step=self._context.head.outer_step, of=of, until=until
            )  # fmt: skip
        except ResourceError as error:
            self.frozen = True
            self._events("warning", message=f"{error}; the inner steps since the last commit are lost")
            await self.reload(residual=True)
            return None
        self._flights.lower(moved, spent, of)
        return moved


Training = IslandControl  # The released name.
