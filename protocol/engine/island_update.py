"""Updates the island after a commit: the averaged progress is removed, and later progress is kept."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.device_encoder import Encoded, Encoder, Outcome, averaged, share_of
from atoll.protocol.averaging.in_flight import Brought
from atoll.protocol.averaging.island import Island, Snapshot
from atoll.protocol.averaging.replica import CARRY, Applied
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.vectors import release
from atoll.protocol.diloco.overlap import STRETCH, Merge, Overlap, left
from atoll.protocol.rules.commits import contributed, number_of
from atoll.protocol.wire.messages import Body

from .context import Context
from .island_control import IslandControl

Floats = NDArray[np.float32]


@dataclass
class Stake:
    """This peer's part in a commit.

    Attributes:
        me: Its index in the roster, or None if it was not a member.
        frozen: Its local weights at the freeze, or the island's encoding of them. None if they are gone or it
            contributed nothing.
        held: Its counters at the freeze.
        lost: Whether the progress since the freeze must be dropped.
    """

    me: int | None
    frozen: Floats | Encoded | None
    held: Brought | None
    lost: bool = False

    @property
    def of(self) -> Snapshot | None:
        """The island's counters at the freeze."""
        return self.held.of if self.held is not None else None


@dataclass
class Way:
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
    waiting: float = 0.0
    """The share of the fragment in which the contribution waits for later rounds. If there is one, the commit spends
    all its steps and tokens, or a slow member would always look ready and would outweigh the others."""


class IslandUpdate:
    """Passes commits to the island. Without overlap the island is frozen meanwhile, and with overlap it keeps
    training."""

    def __init__(self, core: Context, training: IslandControl) -> None:
        self._context = core
        self._island_control = training
        self._layout = core.layout
        self._island = core.island
        self._flights = core.flights
        self._untold = b"", b""
        """The last lease-only commit, which an on-device encoder is not told of, and the commit id that it knows
        instead."""

    def told_of(self, head: bytes) -> bytes:
        """Return the id by which an on-device encoder knows ``head``: the last commit with chunks, or its starting
        commit."""
        return self._untold[1] if self._untold[0] == head else head

    async def prepare(self, body: Body, stake: Stake) -> Way:
        """Decide how a commit will reach the island, and freeze the island if its weights will be written directly."""
        island, training = self._island, self._island_control
        training.note_life()
        encoder = self._context.encoder
        moving = island is not None and bool(body.chunks) and not training.frozen
        share = 1.0 if stake.lost else 0.0
        if stake.me is not None and not stake.lost:
            share = contributed(body.seal, body.chunks, self._layout)[stake.me]
        waiting = 0.0
        if self._context.manifest.round.pace == "majority" and stake.frozen is not None and stake.me is not None:
            is_taken = share > 0 or (stake.me in body.seal.slow and body.seal.members[stake.me].weight > 0)
            waiting = 1.0 - share if is_taken else 0.0
        dropped = training.grow_old(body, 1.0 if waiting else share)
        here = encoder is None and island is not None and (island.frozen is None or stake.lost or bool(dropped))
        if moving and (here or body.outer_step >= self._context.manifest.regular_steps):
            moving = False  # The island must not train while its weights are written.
            try:
                await training.freeze()
            except ResourceError as error:
                training.complain(f"the island did not freeze: {error}")
        local = shift = None
        if island is not None and encoder is None and moving:
            shift = island.frozen
        elif island is not None and encoder is None and not (stake.lost or dropped):
            local = island.local
        return Way(encoder, moving, dropped, training.rule if training.ahead else CARRY, local, shift, waiting)

    async def finish(self, commit_id: bytes, body: Body, stake: Stake, way: Way, applied: Applied) -> dict[str, Any]:
        """Resume the island after the replica has applied a commit, and return extra fields for the ``commit``
        event."""
        if self._island is None:
            return {}
        if way.encoder is not None:
            return await self._tell(way.encoder, commit_id, body, stake, way)
        return await self._go_on(self._island, body, stake, way, applied)

    def outlives(self, bodies: Sequence[Body]) -> bool:
        """Age our uncommitted progress by commits that missed it, and return whether it is still young enough to
        keep."""
        return not any(self._island_control.grow_old(body, 0.0) for body in bodies)

    async def leap(self, before: Floats, bodies: Sequence[Body]) -> None:
        """Carry our uncommitted progress over a fast-forward, and resume the island.

        The local weights move by the same amount as the global weights, as if each commit had been applied in turn.

        Args:
            before: The global weights before the fast-forward.
            bodies: The skipped commits. None of them averaged a contribution of this peer.
        """
        island, training, replica = self._island, self._island_control, self._context.replica
        assert island is not None
        now = training.counted()
        for body in bodies:
            training.accounts.commit(body.fragment, 0.0, now, None, leases=not body.chunks)
        encoder = self._context.encoder
        if encoder is None:
            await self._context.transport.offload(_moved_along, island.local, before, replica.params)
            training.rewritten = True
            await training.thaw(self._context.fragment)
            return
        ahead, head = training.may_step(), self._context.head
        try:
            for fragment in range(self._layout.fragments):
                others = range(self._layout.fragment(fragment).count)
                outcome = Outcome(fragment, head.id, [], others, None, False, False, CARRY)
                await encoder.commit(
                    outcome, replica.params, spent=0.0, of=None, outer_step=head.outer_step, ahead=ahead
                )  # fmt: skip
        except ResourceError as error:
            training.complain(f"{error}; the inner steps since the last commit are lost")
            await training.reload()
        else:
            training.go_on(ahead=False)

    async def _go_on(self, island: Island, body: Body, stake: Stake, way: Way, applied: Applied) -> dict[str, Any]:
        training, replica, held = self._island_control, self._context.replica, stake.held
        more: dict[str, Any] = {}
        # Progress since the freeze counts towards the next round, except that the overwrite rule drops it for this
        # fragment.
        overwrite, part = way.rule.merge is Merge.OVERWRITE, self._layout.fragment(body.fragment)
        paused = stake.frozen is island.local or (overwrite and self._layout.fragments == 1)
        of, total = (None, None) if paused or held is None else (held.of, held.total)
        snapshot, spent = stake.of, 1.0 if way.waiting else applied.share
        if stake.lost or way.dropped:
            for span in map(part.span, range(part.count)):
                island.local[span] = replica.params[span]
                release(replica.params[span])
            spent, of, total = 1.0, None, None
        if way.dropped:
            training.run_ahead(False)
            more["stale_tokens"] = round(way.dropped * part.parameters / self._layout.parameters)
        if way.moving:
            moved = await training.move(applied.runs, spent=spent, of=of)
            if moved is not None:
                training.accounts.commit(
                    body.fragment, spent, moved, of, overwrite=overwrite, total=total, waiting=way.waiting
                )
                if overwrite and snapshot is not None:
                    share = (1.0 if way.waiting else applied.share) * (part.parameters / self._layout.parameters)
                    more["lost_tokens"] = round(max(moved.tokens - snapshot.tokens, 0) * share)
            more["stopped"] = moved.stopped if moved is not None else 0.0
        elif training.frozen and not self._context.finished:  # Training does not resume after the last round.
            now = training.counted()
            training.accounts.commit(
                body.fragment, spent, now, of, overwrite=overwrite, total=total, leases=not body.chunks,
                waiting=way.waiting,
            )  # fmt: skip
            training.go_on(ahead=training.ahead)
            ahead = training.may_step(left(now.tokens, spent, of.tokens if of is not None else None))
            reload = training.take_rewritten() or bool(body.chunks)
            await island.resume(
                reload=reload, spent=spent, outer_step=body.outer_step, of=of, ahead=ahead,
                until=self._flights.until(),
            )  # fmt: skip
            self._flights.lower(now, spent, of)
        elif training.ahead:
            await training.thaw(body.fragment)  # The commit only granted leases, so nothing was averaged.
        return more

    async def _tell(self, encoder: Encoder, commit_id: bytes, body: Body, stake: Stake, way: Way) -> dict[str, Any]:
        """Pass a commit to an island with an on-device encoder."""
        island, training, part = self._island, self._island_control, self._layout.fragment(body.fragment)
        assert island is not None
        if not body.chunks or self._context.finished:
            # The commit only granted leases, or it was the last one and training is over.
            if not body.chunks:
                self._untold = commit_id, self.told_of(body.parent)
                await training.thaw(body.fragment)
            return {}
        snapshot, rule = stake.of, way.rule
        brought = stake.frozen if isinstance(stake.frozen, Encoded) else None
        if brought is not None and brought.life != island.life:
            brought = None  # The commit includes the contribution, but the restarted island's weights no longer do.
        mine, others = averaged(body, number_of(self._context.me, body.seal))
        waiting = way.waiting if brought is not None else 0.0
        share = 1.0 if waiting else share_of(mine, part) if brought is not None else 0.0
        overwrite, moving = rule.merge is Merge.OVERWRITE, not training.frozen
        paused = training.frozen and brought is not None and brought is training.encoded
        spent, of = share, snapshot
        if stake.lost or way.dropped or paused or (overwrite and self._layout.fragments == 1):
            of = None
        if stake.lost or way.dropped:
            spent = 1.0
        ahead = None
        if not moving:  # The island is frozen, so its counters do not change.
            now = training.counted()
            training.accounts.commit(body.fragment, spent, now, of, overwrite=overwrite, waiting=waiting)
            ahead = training.may_step(left(now.tokens, spent, of.tokens if of is not None else None))
        outcome = Outcome(body.fragment, commit_id, mine, others, brought, stake.lost, bool(way.dropped), rule)
        try:
            moved, known = await encoder.commit(
                outcome, self._context.replica.params, spent=spent, of=of, outer_step=body.outer_step, ahead=ahead
            )
        except ResourceError as error:
            training.complain(f"{error}; the inner steps since the last commit are lost")
            await training.reload()
            return {"stopped": 0.0} if moving else {}
        training.go_on(ahead=False)
        if not known:
            message = (
                "there was not enough memory to separate the averaged progress from later training; the "
                "inner steps since the last commit are lost"
            )
            self._context.events("warning", message=message)
            spent, of, waiting = 1.0, None, 0.0
        if moving:
            training.accounts.commit(body.fragment, spent, moved, of, overwrite=overwrite, waiting=waiting)
        elif not known:
            training.accounts.clear(self._context.fragment)
        more: dict[str, Any] = {"stopped": moved.stopped} if moving else {}
        if way.dropped:
            more["stale_tokens"] = round(way.dropped * part.parameters / self._layout.parameters)
        if overwrite and moving and snapshot is not None:
            share *= part.parameters / self._layout.parameters
            more["lost_tokens"] = round(max(moved.tokens - snapshot.tokens, 0) * share)
        return more


def _moved_along(theta: Floats, before: Floats, now: Floats) -> None:
    """Add the change in the global weights, ``now - before``, to the local weights in place."""
    for at in range(0, len(theta), STRETCH):
        part = slice(at, at + STRETCH)
        theta[part] += now[part] - before[part]
        release(theta[part], now[part], before[part])


HandingOver = IslandUpdate  # The released name.
