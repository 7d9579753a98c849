"""Keeps a node's trainer, or at least its optimizer's state, and its data from one phase of a run to the next."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from atoll.node.islands.trainer.lease_gate import Feed
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.errors import ResourceError

from .fetching.data_feed import DataFeed
from .session import Session
from .session_phases import open_data

OPTIMIZER_FILE = "optimizer.state"

Start = Callable[[contextlib.AsyncExitStack], Awaitable[Any]]
"""Starts a trainer that the given stack ends."""


class TrainerKeeper:
    """Owns a :class:`TrainerProcess` or a :class:`StageProcess`.

    Args:
        folder: The state folder, where the optimizer's state waits while there is no trainer.
    """

    def __init__(self, folder: Path) -> None:
        self.trainer: Any = None
        self._file = folder / OPTIMIZER_FILE
        self._stack = contextlib.AsyncExitStack()
        self._layout: object = None
        self._lineage: object = None
        """The chain, optimizer and last rewind that the state in the trainer, or else in the file, belongs to."""
        self._resting: asyncio.Task[None] | None = None
        self._discard()

    async def make_way(self, layout: object) -> None:
        """End the trainer unless it can serve a chain with this ``layout``: what a running trainer cannot change."""
        if layout != self._layout:
            await self.release()
        self._layout = layout

    async def obtain(self, chain: Session, feed: Feed | None, start: Start) -> Any:
        """Return a trainer for ``chain``, which is the previous one if :meth:`make_way` has left it running."""
        lineage = chain.stage, chain.inner.optimizer, chain.phase.last_rewind
        is_same = lineage == self._lineage
        if self.trainer is not None:
            try:
                await self.trainer.change(chain.manifest, chain.data, feed, reset=not is_same)
            except ResourceError as error:
                chain.event("warning", message=f"the trainer is replaced, because it could not continue: {error}")
                await self._end()
        if not is_same:
            self._discard()
        self._lineage = lineage
        if self.trainer is None:
            self.trainer = await start(self._stack)
            if self._file.exists():
                with contextlib.suppress(ResourceError):  # The supervisor reports a child that has ended.
                    await self.trainer.load_optimizer(self._file)
        self._discard()
        return self.trainer

    def rest(self) -> None:
        """Free the device after the run's end, while the island stays usable. An extension finds the saved state."""

        async def save_and_rest(trainer: Any) -> None:
            await self._save()
            trainer.rest()

        self._layout = None
        self._resting = self._resting or asyncio.create_task(save_and_rest(self.trainer))

    async def park(self) -> None:
        """Free the device, while the island of a whole model can still hand in its work."""
        await self.trainer.park(self._file)

    async def release(self) -> None:
        """End the trainer, which frees its device, and keep its optimizer's state for the next one."""
        if self._resting is not None:
            await asyncio.shield(self._resting)
        elif self.trainer is not None:
            await self._save()
        await self._end()

    async def close(self) -> None:
        """End the trainer and forget its state."""
        await self._end()
        self._discard()

    async def _save(self) -> None:
        with contextlib.suppress(ResourceError):  # The state has died with the child.
            await self.trainer.save_optimizer(self._file)

    async def _end(self) -> None:
        if self._resting is not None:
            self._resting.cancel()
        self.trainer = self._resting = None
        await self._stack.aclose()

    def _discard(self) -> None:
        with contextlib.suppress(OSError):
            self._file.unlink()


class DataKeeper:
    """Keeps a node's data open while ``[data]`` stays the same, because verifying it again can take minutes."""

    def __init__(self) -> None:
        self.feed: DataFeed | None = None
        self._stack = contextlib.AsyncExitStack()
        self._asked: DataConfig | None = None
        self.opened: DataConfig | None = None
        """The open data, with the paths to use."""
        self._feeding: asyncio.Task[None] | None = None

    async def open(self, session: Session, limit: int | None, *, is_quiet: bool = False) -> DataConfig:
        """Make ``session.data`` available with :func:`.session_phases.open_data`, and return it with its paths."""
        if self.opened is None or session.data != self._asked:
            await self.close()
            self._asked = session.data
            self.feed = await self._stack.enter_async_context(open_data(session, limit, is_quiet=is_quiet))
            self._feeding = None if self.feed is None else asyncio.create_task(self.feed.run())
            self.opened = session.data
        return self.opened

    async def watch(self) -> None:
        """Wait until the feed fails, and raise the reason."""
        if self._feeding is not None:
            await asyncio.shield(self._feeding)

    async def close(self) -> None:
        feeding, self._feeding, self.opened, self.feed = self._feeding, None, None, None
        if feeding is not None:
            feeding.cancel()
            await asyncio.gather(feeding, return_exceptions=True)
        await self._stack.aclose()
