"""Saves uncommitted progress to disk, so that a crash of this process does not lose it."""

import asyncio

import numpy as np
from numpy.typing import NDArray

from atoll.protocol.base.disk import REFUSED
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.training.island_control import IslandControl
from atoll.protocol.engine.trigger.round_trigger import RoundTrigger
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.wire.messages import Body

Floats = NDArray[np.float32]


class ProgressSaver:
    """Periodically saves what the island has trained since the last commit, and restores it after a restart.

    Args:
        every: The seconds between two saves. 0 disables saving.
    """

    def __init__(self, context: Context, island_control: IslandControl, trigger: RoundTrigger, *, every: float) -> None:
        self._context = context
        self._island_control = island_control
        self._trigger = trigger
        self._transport = context.transport
        self._store = context.store
        self._island = context.island
        self._events = context.events
        # With several fragments, each commit changes the head and would invalidate what was saved for the others.
        self.every = every if context.layout.fragments == 1 else 0.0
        self.at = float("inf")
        """The time of the next save."""
        self._has_warned = False
        self.saving: asyncio.Task[None] | None = None
        """The task that writes the last save to disk."""
        self.is_restored = False
        """Whether the weights and leases may come from an earlier process, whose last round others may still commit."""

    async def restore(self) -> Floats | None:
        """Restore the progress that an earlier process saved at this head, and return its local weights, or None."""
        assert self._island is not None
        if not self.every:
            return None
        saved = await self._transport.offload(self._store.load_progress, self._context.head.id)
        if saved is None:
            return None
        theta, island_state = saved
        try:
            self._island.restore(island_state)
        except ValueError as error:
            self._events("warning", message=f"the saved inner steps cannot be restored: {error}")
            return None
        self._events("restored", round=self._context.head.round, outer_step=self._context.head.outer_step)
        self.is_restored = True
        return theta

    def new_head(self) -> None:
        """Schedule the next save, because the saved progress belongs to the previous head."""
        if self.every and self._island is not None:
            self.at = self._context.base_since + self._pause()

    def _pause(self) -> float:
        """Return the seconds until the next save.

        An invitation that arrives during a save waits for two freezes. If one freeze takes half the failure timeout,
        our answer comes too late for the coordinator, so saves must then be rare.
        """
        freeze_seconds = self._island_control.took
        if 2 * freeze_seconds < self._context.silence:
            return self.every
        return max(self.every, 50 * freeze_seconds)

    async def save(self) -> None:
        """Save the progress since the last commit. Training pauses for a copy, but not until it is durable."""
        assert self._island is not None
        began = self._transport.now()
        self.at = began + self._pause()
        is_still_saving = self.saving is not None and not self.saving.done()
        if self._island_control.frozen or self._island_control.ahead or is_still_saving:
            return
        progress = self._island.progress()
        if not (progress.steps or progress.leased):
            return  # There is nothing to save, and a hung island would keep this peer from its first round.
        try:
            snapshot = await self._island_control.freeze()
        except ResourceError as error:
            await self._trigger.yield_coordination(error)
            return
        self.at = began + self._pause()  # The pause depends on how long that freeze took.
        theta = await self._copy_weights() if snapshot.steps else None
        if theta is not None:
            island_state = self._island.keep()
            self.saving = self._context.tasks.spawn(self._save(self._context.head.id, theta, island_state))
        await self._island_control.unfreeze(self._context.fragment)

    async def save_at_exit(self) -> None:
        """Save the progress once more, and wait until it is on disk."""
        if self.saving is not None:
            # The save in progress has fewer steps, so a new one follows it.
            await asyncio.wait([self.saving])
        await self.save()
        if self.saving is not None:
            await asyncio.wait([self.saving])

    async def _copy_weights(self) -> Floats | None:
        """Return a copy of the frozen island's local weights, or None if there is no room for one."""
        assert self._island is not None
        encoder = self._context.encoder
        try:
            if encoder is not None:
                return await encoder.theta()
            return await self._transport.offload(self._store.vectors.copy, self._island.local)
        except REFUSED as error:
            self._warn(error)
            return None

    async def _save(self, commit_id: bytes, theta: Floats, island_state: str) -> None:
        try:
            await self._transport.offload_writing(self._store.save_progress, commit_id, theta, island_state)
        except REFUSED as error:
            self._warn(error)
        else:
            self._has_warned = False

    def _warn(self, error: Exception) -> None:
        """Warn of a failed save, only once until saving works again, since it is retried every few seconds."""
        if not self._has_warned:
            self._events("warning", message=f"the inner steps since the last commit were not saved: {error}")
        self._has_warned = True

    def was_handed_over(self, body: Body) -> bool:
        """Return whether a commit averaged a contribution of an earlier process of this peer.

        That contribution is part of the restored progress, or used samples from the restored leases.
        """
        if not self.is_restored:
            return False
        members = body.roster.members
        own_numbers = {
            number
            for number, member in enumerate(members)
            if member.peer == self._context.me and member.nonce != self._context.nonce
        }
        return any(own_numbers.intersection(members_in(entry.contributors, len(members))) for entry in body.chunks)
