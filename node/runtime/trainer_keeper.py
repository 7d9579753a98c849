"""Keeps a node's trainer, or at least its optimizer's state, and its data from one phase of a run to the next."""

import asyncio
import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, cast

from atoll.node.islands.trainer.lease_gate import Feed
from atoll.node.models.data_config import DataConfig
from atoll.protocol.base.errors import ResourceError

from .fetching.data_feed import DataFeed
from .session import Session
from .session_phases import open_data

if TYPE_CHECKING:
    from atoll.node.islands.process_island import TrainerProcess
    from atoll.node.islands.stages.stage_process import StageProcess

OPTIMIZER_FILE = "optimizer.state"

type Trainer = TrainerProcess | StageProcess
"""The child process that owns the device and takes the inner steps, for the whole model or for one stage."""


class TrainerKeeper:
    """Owns a node's :data:`Trainer`, and carries its optimizer's state over to the next one.

    Args:
        folder: The state folder, where the optimizer's state waits while there is no trainer.
    """

    def __init__(self, folder: Path) -> None:
        self.trainer: Trainer | None = None
        self._file = folder / OPTIMIZER_FILE
        self._fixed_settings: object = None
        self._optimizer_origin: object = None
        """The chain, optimizer and last rewind that the state in the trainer, or else in the file, belongs to."""
        self._freeing: asyncio.Task[None] | None = None
        self._discard()

    async def release_unless_compatible(self, fixed_settings: object) -> None:
        """End the trainer unless it was started with these settings, which a running trainer cannot change."""
        if fixed_settings != self._fixed_settings:
            await self.release()
        self._fixed_settings = fixed_settings

    async def reuse(self, chain: Session, feed: Feed | None) -> Trainer | None:
        """Give the running trainer the settings of ``chain``, and return it. After None, :meth:`adopt` a new one."""
        origin = chain.stage, chain.inner.optimizer, chain.phase.last_rewind
        is_same = origin == self._optimizer_origin
        if self.trainer is not None:
            try:
                await self.trainer.change(chain.manifest, chain.data, feed, reset=not is_same)
            except ResourceError as error:
                chain.event("warning", message=f"the trainer is replaced, because it could not continue: {error}")
                await self._end()
        if not is_same or self.trainer is not None:
            self._discard()
        self._optimizer_origin = origin
        return self.trainer

    async def adopt(self, trainer: Trainer) -> None:
        """Own a new trainer, and give it the optimizer's state that the previous one has saved."""
        self.trainer = trainer
        if self._file.exists():
            with contextlib.suppress(ResourceError):  # The supervisor reports a child that has ended.
                await trainer.load_optimizer(self._file)
        self._discard()

    def free_after_run(self) -> None:
        """Free the device when the run has finished, and save the optimizer's state in case the run is extended."""
        trainer = cast("TrainerProcess", self.trainer)

        async def save_and_free() -> None:
            await self._save(trainer)
            trainer.rest()

        self._fixed_settings = None
        self._freeing = self._freeing or asyncio.create_task(save_and_free())

    async def park(self) -> None:
        """Free the device, but keep a whole model's local weights for the next round to average."""
        await cast("TrainerProcess", self.trainer).park(self._file)

    async def release(self) -> None:
        """End the trainer, which frees its device, and keep its optimizer's state for the next one."""
        if self._freeing is not None:
            await asyncio.shield(self._freeing)
        elif self.trainer is not None:
            await self._save(self.trainer)
        await self._end()

    async def close(self) -> None:
        """End the trainer and forget its state."""
        await self._end()
        self._discard()

    async def _save(self, trainer: Trainer) -> None:
        with contextlib.suppress(ResourceError):  # The state has died with the child.
            await trainer.save_optimizer(self._file)

    async def _end(self) -> None:
        if self._freeing is not None:
            self._freeing.cancel()
        trainer = self.trainer
        self.trainer = self._freeing = None
        if trainer is not None:
            await trainer.close()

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
