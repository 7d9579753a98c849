"""Saves checkpoints of the run's state, and the error-feedback residual of this peer's head."""

import asyncio
from collections.abc import Callable

from atoll.protocol.base.disk import REFUSED
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.training.island_update import IslandUpdate
from atoll.protocol.sync.server import InUse

REST = 9
"""If training had to wait for a checkpoint, the next one is delayed by this multiple of its duration. Otherwise a peer
with a slow disk would never keep up with the run."""
HELD = 4
"""Data older than this many checkpoint intervals is not kept for downloading peers, who could otherwise fill the
disk."""


class CheckpointSaver:
    """Writes checkpoints in the background.

    Args:
        in_use: Returns what other peers are downloading, from a given outer step on. That data is kept a little longer.
    """

    def __init__(self, context: Context, island_update: IslandUpdate, *, in_use: Callable[[int], InUse]) -> None:
        self._context = context
        self._island_update = island_update
        self._in_use = in_use
        self._transport = context.transport
        self._store = context.store
        self._events = context.events
        self._task: asyncio.Task[None] | None = None
        self._began = 0.0
        self._rests_until = 0.0

    def begin(self) -> None:
        """Start writing a checkpoint of the head.

        It is skipped if a recent checkpoint delayed training, unless it is the last one of the run.
        """
        self._began = self._transport.now()
        if self._began < self._rests_until and not self._context.finished:
            return
        self._task = asyncio.get_running_loop().create_task(self._checkpoint())

    async def done(self) -> None:
        """Wait for the checkpoint in progress. Call this before the state changes."""
        if self._task is None:
            return
        waiting_since = self._transport.now()
        await self._task
        self._task = None
        now = self._transport.now()
        waited = now - waiting_since
        if waited > self._context.silence:
            pause = REST * (now - self._began)
            self._rests_until = now + pause
            self._events(
                "warning",
                message=f"training waited {waited:.0f} s for the disk to take a checkpoint; the next one is written in "
                f"{pause:.0f} s at the earliest; a faster disk helps (--state)",
            )

    async def leave(self) -> None:
        """Wait for the checkpoint in progress at shutdown, ignoring its errors."""
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)

    async def _checkpoint(self) -> None:
        offload = self._transport.offload_writing
        try:
            await self._context.replica.digest(self._transport)
            position = self._context.replica.position
            await offload(self._store.save_checkpoint, position, self._context.replica.state)
            # Ask only now, because writing can take minutes and downloads that started meanwhile count too.
            in_use = self._in_use(position.head.outer_step - HELD * self._context.manifest.state.checkpoint_every)
            await offload(self._store.tidy, position.head, in_use.checkpoints, in_use.since)
        except REFUSED as error:
            self._events("warning", message=f"no checkpoint was written: {error}")

    async def save_residual(self) -> None:
        """Save the residual of the head, from the replica or the on-device encoder, unless the run has finished.

        The next commit makes it invalid, so it is worth writing only when the peer leaves.
        """
        if self._context.finished:
            return
        commit_id = self._context.head.id
        residual = self._context.replica.residual
        encoder = self._context.encoder
        try:
            if encoder is not None:
                residual = await encoder.residual(self._island_update.encoder_commit_id(commit_id))
            if residual is not None:
                await self._transport.offload_writing(self._store.save_residual, commit_id, residual)
        except REFUSED as error:
            self._events("warning", message=f"the residual was not saved: {error}")
