"""The state on disk: checkpoints of the run, and the residual that belongs to this peer's head."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from atoll.protocol.base.disk import REFUSED
from atoll.protocol.sync.server import InUse

from .context import Core
from .island_update import HandingOver

REST = 9
"""After a checkpoint that training waited for, so many times as long passes before the next: else a peer whose disk is
slower than the run would be behind for ever."""
HELD = 4
"""Times ``state.checkpoint_every`` outer steps: what is older is kept for no client, since any could fill the disk."""


class Saving:
    """Writes checkpoints beside everything else.

    in_use: what others are downloading, from an outer step on, to be kept a little longer.
    """

    def __init__(self, core: Core, handing: HandingOver, *, in_use: Callable[[int], InUse]) -> None:
        self._core = core
        self._handing = handing
        self._in_use = in_use
        self._transport = core.transport
        self._store = core.store
        self._events = core.events
        self._task: asyncio.Task[None] | None = None
        self._began = 0.0
        self._rests_until = 0.0

    def begin(self) -> None:
        """Write a checkpoint of the head; none soon after one that has held training up, but for the run's last."""
        self._began = self._transport.now()
        if self._began < self._rests_until and not self._core.finished:
            return
        self._task = asyncio.get_running_loop().create_task(self._checkpoint())

    async def done(self) -> None:
        """Wait until no checkpoint is being written: the state is about to change."""
        if self._task is None:
            return
        since = self._transport.now()
        await self._task
        self._task = None
        now = self._transport.now()
        if now - since > self._core.silence:
            self._rests_until = now + REST * (now - self._began)
            self._events("warning", message=(
                f"training waited {now - since:.0f} s for the disk to take a checkpoint; the next one is written in "
                f"{REST * (now - self._began):.0f} s at the earliest; a faster disk helps (--state)"
            ))  # fmt: skip

    async def leave(self) -> None:
        """Wait for a checkpoint that is being written, whatever comes of it."""
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)

    async def _checkpoint(self) -> None:
        offload = self._transport.offload_writing
        try:
            await self._core.replica.digest(self._transport)
            position, state = self._core.replica.position, self._core.replica.state
            await offload(self._store.save_checkpoint, position, state)
            # Asked only now: writing may have taken minutes, and whoever has come meanwhile counts as well.
            in_use = self._in_use(position.head.outer_step - HELD * self._core.manifest.state.checkpoint_every)
            await offload(self._store.tidy, position.head, in_use.checkpoints, in_use.since)
        except REFUSED as error:
            self._events("warning", message=f"no checkpoint was written: {error}")
            return
        # It is valid with this head only: a crash before the next commit finds it, a later one begins without.
        await self.save_residual()

    async def save_residual(self) -> None:
        """Write the residual of the head to the disk, from here or from an island that keeps it, if it has one, and if
        there is a round to come."""
        if self._core.finished:
            return
        commit_id, residual, encoder = self._core.head.id, self._core.replica.residual, self._core.encoder
        try:
            if encoder is not None:
                residual = await encoder.residual(self._handing.told_of(commit_id))
            if residual is not None:
                await self._transport.offload_writing(self._store.save_residual, commit_id, residual)
        except REFUSED as error:
            self._events("warning", message=f"the residual was not saved: {error}")
