"""Updates the island after a commit: the averaged progress is removed, and later progress is kept."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.device_encoder import Encoded, Encoder, Outcome, averaged, share_of
from atoll.protocol.averaging.in_flight import FrozenCounters
from atoll.protocol.averaging.island import Island
from atoll.protocol.averaging.replica import CARRY, Applied
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.vectors import release
from atoll.protocol.diloco.overlap import STRETCH, Overlap, left
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.rules.commits import number_of
from atoll.protocol.rules.counting.contributions import contributed
from atoll.protocol.wire.messages import Body

from .island_control import IslandControl

Floats = NDArray[np.float32]


@dataclass
class OwnPart:
    """This peer's part in a commit.

    Attributes:
        me: Its index in the roster, or None if it was not a member.
        frozen: Its local weights at the freeze, or the island's encoding of them. None if they are gone or it
            contributed nothing.
        counters: Its counters at the freeze.
        lost: Whether the progress since the freeze must be dropped.
    """

    me: int | None
    frozen: Floats | Encoded | None
    counters: FrozenCounters | None
    lost: bool = False

    @property
    def of(self) -> Snapshot | None:
        """The island's counters at the freeze."""
        return self.counters.snapshot if self.counters is not None else None


@dataclass
class UpdatePlan:
    """Describes how a commit is passed to the island."""

    encoder: Encoder | None
    moving: bool
    """Whether the island keeps training, pausing only while its weights are shifted."""
    dropped: int
    """The tokens that are dropped because they are now too old."""
    rule: Overlap
    local: Floats | None
    """The island's local weights, if the replica updates them in place."""
    shift: Floats | None
    """The array that receives the shift of the local weights, if the island applies it itself."""
    is_spent: bool = False
    """Whether the whole contribution is spent, even in the chunks that were averaged without it.

    A slow member that kept its steps would always look ready and would outweigh the others. If it kept only the work,
    its next contributions would be outdated, and clipping would take it for an outlier.
    """


class IslandUpdate:
    """Passes commits to the island, which is frozen meanwhile, or with overlap keeps training.

    :meth:`prepare` runs before the replica takes the outer step, and :meth:`finish` after it. The island then subtracts
    the share ``spent`` from its counters of steps and tokens. That is a share of the counters ``of`` the freeze if it
    has trained on since, and of all its counters if ``of`` is None.
    """

    def __init__(self, context: Context, island_control: IslandControl) -> None:
        self._context = context
        self._island_control = island_control
        self._layout = context.layout
        self._island = context.island
        self._flights = context.flights
        self._untold_id = b""
        """The id of the last lease-only commit, which an on-device encoder is not told of."""
        self._told_id = b""
        """The commit id that the encoder knows instead."""

    def encoder_commit_id(self, head: bytes) -> bytes:
        """Return the id by which an on-device encoder knows ``head``: that of the last commit that it was told of."""
        return self._told_id if head == self._untold_id else head

    async def prepare(self, body: Body, own_part: OwnPart) -> UpdatePlan:
        """Decide how a commit will reach the island, and freeze the island if its weights will be written directly."""
        island = self._island
        control = self._island_control
        control.note_restart()
        encoder = self._context.encoder
        moving = island is not None and bool(body.chunks) and not control.frozen
        share = self._averaged_share(body, own_part)
        is_spent = self._is_spent(body, own_part, share)
        dropped = control.update_age(body, 1.0 if is_spent else share)
        is_reset = own_part.lost or bool(dropped)
        is_written_directly = encoder is None and island is not None and (island.frozen is None or is_reset)
        if moving and (is_written_directly or body.outer_step >= self._context.manifest.regular_steps):
            moving = False  # The island must not train while its weights are written.
            control.hold_on_device(own_part.frozen)  # The freeze would replace the snapshot that was averaged.
            try:
                await control.freeze()
            except ResourceError as error:
                control.warn_of_failed_freeze(error)
        local: Floats | None = None
        shift: Floats | None = None
        if island is not None and encoder is None:
            if moving:
                shift = island.frozen
            elif not is_reset:
                local = island.local
        rule = control.rule if control.ahead else CARRY
        return UpdatePlan(encoder, moving, dropped, rule, local, shift, is_spent)

    def _averaged_share(self, body: Body, own_part: OwnPart) -> float:
        """Return the share of the fragment in which a commit has averaged this peer's work. Lost work counts as all."""
        if own_part.lost:
            return 1.0
        if own_part.me is None:
            return 0.0
        return contributed(body.roster, body.chunks, self._layout)[own_part.me]

    def _is_spent(self, body: Body, own_part: OwnPart, averaged_share: float) -> bool:
        """Return :attr:`Way.is_spent`."""
        if self._context.manifest.round.pace != "majority" or own_part.frozen is None or own_part.me is None:
            return False
        # If the rest of a contribution carried over, this peer would always look ready, make rounds by tokens early,
        # and outweigh the others in its chunks. A slow member's work would pile up even if none of it has arrived.
        is_slow_contributor = own_part.me in body.roster.slow and body.roster.members[own_part.me].weight > 0
        return averaged_share > 0 or is_slow_contributor

    async def finish(
        self, commit_id: bytes, body: Body, own_part: OwnPart, plan: UpdatePlan, applied: Applied
    ) -> dict[str, Any]:
        """Resume the island after the replica has applied a commit. Return further fields for the ``commit`` event."""
        if self._island is None:
            return {}
        if plan.encoder is not None:
            return await self._finish_on_device(plan.encoder, commit_id, body, own_part, plan)
        return await self._finish_on_host(self._island, body, own_part, plan, applied)

    def survives_commits(self, bodies: Sequence[Body]) -> bool:
        """Age our uncommitted progress by commits that missed it, and return whether it is young enough to keep."""
        return not any(self._island_control.update_age(body, 0.0) for body in bodies)

    async def fast_forward(self, before: Floats, bodies: Sequence[Body]) -> None:
        """Carry our uncommitted progress over a fast-forward, and resume the island.

        The local weights move by the same amount as the global weights, as if each commit had been applied in turn.

        Args:
            before: The global weights before the fast-forward.
            bodies: The skipped commits. None of them averaged a contribution of this peer.
        """
        assert self._island is not None
        control = self._island_control
        replica = self._context.replica
        counters = control.counted()
        for body in bodies:
            control.accounts.commit(body.fragment, 0.0, counters, None, leases=not body.chunks)
        encoder = self._context.encoder
        if encoder is None:
            await self._context.transport.offload(_moved_along, self._island.local, before, replica.params)
            control.rewritten = True
            await control.unfreeze(self._context.fragment)
            return
        ahead = control.step_limit()
        head = self._context.head
        try:
            for fragment in range(self._layout.fragments):
                # To the encoder, this is a commit that has averaged every chunk without this peer.
                all_chunks = range(self._layout.fragment(fragment).count)
                outcome = Outcome(fragment, head.id, [], all_chunks, None, False, False)
                await encoder.commit(
                    outcome, replica.params, spent=0.0, of=None, outer_step=head.outer_step, ahead=ahead
                )
        except ResourceError as error:
            await self._start_afresh(error)
        else:
            control.note_resumed(ahead=False)

    async def _start_afresh(self, error: ResourceError) -> None:
        """Reset an island that has failed during a commit to the global weights."""
        self._island_control.warn_of_failure(f"{error}; the inner steps since the last commit are lost")
        await self._island_control.reload()

    async def _finish_on_host(
        self, island: Island, body: Body, own_part: OwnPart, plan: UpdatePlan, applied: Applied
    ) -> dict[str, Any]:
        """Pass a commit to an island whose local weights, or their shift, the replica has computed."""
        control = self._island_control
        fields: dict[str, Any] = {}
        averaged_share = 1.0 if plan.is_spent else applied.share
        is_reset = own_part.lost or bool(plan.dropped)
        spent = 1.0 if is_reset else averaged_share
        # Progress since the freeze counts towards the next round. There is none if the island was paused.
        was_paused = own_part.frozen is island.local
        of: Snapshot | None = None
        total: tuple[int, int, int] | None = None
        if own_part.counters is not None and not (was_paused or is_reset):
            of = own_part.counters.snapshot
            total = own_part.counters.total
        if is_reset:
            self._reset_fragment(island, body.fragment)
        if plan.dropped:
            control.set_overlapping(False)
            fields["stale_tokens"] = self._stale_tokens(body, plan)
        if plan.moving:
            moved = await control.move(applied.runs, spent=spent, of=of)
            if moved is not None:
                control.accounts.commit(body.fragment, spent, moved, of, total=total)
            fields["stopped"] = moved.stopped if moved is not None else 0.0
        elif control.frozen and not self._context.finished:  # Training does not resume after the last round.
            counters = control.counted()
            control.accounts.commit(body.fragment, spent, counters, of, total=total, leases=not body.chunks)
            # After an average, the island is no longer ahead. The next round would otherwise read an outdated copy.
            control.note_resumed(ahead=control.ahead and not body.chunks)
            ahead = self._step_limit(counters, spent, of)
            reload = control.take_rewritten() or bool(body.chunks)
            await island.resume(
                reload=reload, spent=spent, outer_step=body.outer_step, of=of, ahead=ahead, until=self._flights.until()
            )
            self._flights.rebase(counters, spent, of)
        elif control.ahead:
            await control.unfreeze(body.fragment)  # The commit only granted leases, so nothing was averaged.
        return fields

    def _reset_fragment(self, island: Island, fragment: int) -> None:
        """Set the local weights of a fragment to the global weights."""
        params = self._context.replica.params
        part = self._layout.fragment(fragment)
        for chunk in range(part.count):
            span = part.span(chunk)
            island.local[span] = params[span]
            release(params[span])

    async def _finish_on_device(
        self, encoder: Encoder, commit_id: bytes, body: Body, own_part: OwnPart, plan: UpdatePlan
    ) -> dict[str, Any]:
        """Pass a commit to an island with an on-device encoder, which updates its local weights itself."""
        assert self._island is not None
        control = self._island_control
        if not body.chunks:  # The commit only granted leases.
            self._told_id = self.encoder_commit_id(body.parent)
            self._untold_id = commit_id
            await control.unfreeze(body.fragment)
            return {}
        if self._context.finished:
            return {}

        # What the commit has averaged of the island's weights
        at_freeze = own_part.of
        contribution = own_part.frozen if isinstance(own_part.frozen, Encoded) else None
        if contribution is not None and contribution.life != self._island.life:
            contribution = None  # The commit includes it, but the restarted island's weights no longer do.
        me = number_of(self._context.me, body.roster)
        own_chunks, other_chunks = averaged(body, me)
        averaged_share = 0.0
        if contribution is not None and plan.is_spent:
            spent_chunks = range(len(body.chunks)) if me in body.roster.slow else own_chunks + other_chunks
            own_chunks, other_chunks = sorted(spent_chunks), []
            averaged_share = 1.0
        elif contribution is not None:
            averaged_share = share_of(own_chunks, self._layout.fragment(body.fragment))

        # What that takes from its counters
        moving = not control.frozen
        was_paused = control.frozen and contribution is not None and contribution is control.encoded
        is_reset = own_part.lost or bool(plan.dropped)
        spent = 1.0 if is_reset else averaged_share
        of = None if was_paused or is_reset else at_freeze
        ahead: int | None = None
        if not moving:  # The island is frozen, so its counters do not change.
            counters = control.counted()
            control.accounts.commit(body.fragment, spent, counters, of)
            ahead = self._step_limit(counters, spent, of)

        outcome = Outcome(
            body.fragment, commit_id, own_chunks, other_chunks, contribution, own_part.lost, bool(plan.dropped)
        )
        try:
            moved, has_kept_later_work = await encoder.commit(
                outcome, self._context.replica.params, spent=spent, of=of, outer_step=body.outer_step, ahead=ahead
            )
        except ResourceError as error:
            await self._start_afresh(error)
            return {"stopped": 0.0} if moving else {}
        control.note_resumed(ahead=False)
        if not has_kept_later_work:
            message = (
                "there was not enough memory to separate the averaged progress from later training; the "
                "inner steps since the last commit are lost"
            )
            self._context.events("warning", message=message)
            if moving:
                control.accounts.commit(body.fragment, 1.0, moved, None)
            else:
                control.accounts.clear(self._context.fragment)
        elif moving:
            control.accounts.commit(body.fragment, spent, moved, of)

        fields: dict[str, Any] = {"stopped": moved.stopped} if moving else {}
        if plan.dropped:
            fields["stale_tokens"] = self._stale_tokens(body, plan)
        return fields

    def _step_limit(self, counters: Snapshot, spent: float, of: Snapshot | None) -> int | None:
        """Return :meth:`.IslandControl.step_limit` for the tokens that a frozen island has left after a commit."""
        tokens_at_freeze = of.tokens if of is not None else None
        return self._island_control.step_limit(left(counters.tokens, spent, tokens_at_freeze))

    def _stale_tokens(self, body: Body, plan: UpdatePlan) -> int:
        """Return the tokens that were too old to keep, counted by the fragment's share of the model."""
        return round(plan.dropped * self._layout.fragment(body.fragment).parameters / self._layout.parameters)


def _moved_along(theta: Floats, before: Floats, now: Floats) -> None:
    """Add the change in the global weights, ``now - before``, to the local weights in place."""
    for start in range(0, len(theta), STRETCH):
        part = slice(start, start + STRETCH)
        theta[part] += now[part] - before[part]
        release(theta[part], now[part], before[part])
