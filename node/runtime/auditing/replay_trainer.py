"""Repeats members' steps in a trainer process that lives for one audit."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import time
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from msgspec.structs import replace

from atoll.node.islands.process_island import TrainerProcess
from atoll.node.islands.ranks.world import World
from atoll.node.models.config import DataConfig, InnerConfig, read_model_table
from atoll.node.training.options import DeviceOptions
from atoll.protocol.base.errors import AtollError, DataError, ResourceError
from atoll.protocol.base.shutdown import aside
from atoll.protocol.base.vectors import Floats
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.statements import last_units, units_in
from atoll.protocol.wire.messages import Span

from ..fetching.data_feed import DataFeed
from ..fetching.replay_feed import ReplayFeed

STALL = 900.0
"""Seconds without a finished step after which an audit is given up. A download that it waits for goes on."""
STALLED_STEPS = 4
"""The same limit in the trainer's steps, for a device on which that is longer."""
ATTEMPTS = 8
"""How often a replay is begun. A child that runs out of memory is followed by one with half of the micro-batch."""
LOOK_EVERY = 0.05
ROUNDING = 1e-9
"""Added to a batch such as 10 / 3, or rounding could leave three steps with only 9 units."""


class Device(NamedTuple):
    """Where replays are trained. The fields are those of :class:`atoll.node.islands.trainer_config.TrainerConfig`."""

    name: str
    threads: int | None = None
    options: DeviceOptions = DeviceOptions()
    world: World | None = None
    offload: bool = False


class _Steps(NamedTuple):
    """The arguments of one call of :meth:`ReplayTrainer.train`."""

    weights: Floats | None
    spans: Sequence[Span]
    number: int
    outer_step: int


class _ChildLost(Exception):
    """The child has ended, and with it the optimizer's state and a step."""


class ReplayTrainer:
    """Implements :class:`atoll.protocol.audit.trainer.Trainer`. :func:`open_replay_trainer` creates it.

    A member's trainer goes on after the death of its child. A replay has to be exact, so it starts again.

    Args:
        manifest: The chain's manifest.
        data: Its data, with this machine's paths.
        feed: Prepares sharded data.
        check: Is called all along, and raises an :class:`AtollError` if the audit has to end.
    """

    def __init__(
        self, manifest: Manifest, data: DataConfig, feed: ReplayFeed | None, check: Callable[[], None]
    ) -> None:
        self._manifest = manifest
        self._data = data
        self._feed = feed
        self._check = check
        self._process: TrainerProcess | None = None
        self._watching: asyncio.Task[AtollError] | None = None
        self._since_fresh: list[_Steps] = []
        """The calls that have led to the optimizer's state."""
        self._child: int | None = None
        """The process id of the child that holds that state."""
        self._last_failure = "it has ended"

    async def start(self, device: Device, folder: Path) -> None:
        """Start the trainer. ``folder`` is the state folder. Raises like :meth:`TrainerProcess.start`."""
        manifest = self._manifest
        starting = asyncio.create_task(
            TrainerProcess.start(
                read_model_table(manifest.model),
                self._data,
                InnerConfig.from_table(manifest.inner),
                manifest.round.inner_steps,
                manifest.budget.rounds,
                device=device.name,
                threads=device.threads,
                fragments=manifest.round.fragments,
                folder=folder,
                log=self._note,
                feed=self._feed,
                options=replace(device.options, compile=False, is_batch_variable=manifest.batch > 0),
                world=device.world,
                offload=device.offload,
            )
        )
        try:
            await self._until(starting.done, STALL)
        finally:
            starting.cancel()
            await asyncio.wait([starting])
            if not starting.cancelled() and starting.exception() is None:
                self._process = starting.result()
        self._watching = asyncio.create_task(starting.result().given_up())

    async def close(self) -> None:
        """End the trainer, and give up the weights."""
        process, self._process = self._process, None
        watching, self._watching = self._watching, None
        self._since_fresh = []
        if watching is not None:
            watching.cancel()
        if process is not None:
            await process.close()
        if watching is not None:
            await asyncio.gather(watching, return_exceptions=True)

    async def train(self, weights: Floats | None, spans: Sequence[Span], steps: int, outer_step: int) -> Floats:
        process = self._process
        assert process is not None
        call = _Steps(weights, spans, steps, outer_step)
        self._since_fresh = [call] if weights is not None else [*self._since_fresh, call]
        for _ in range(ATTEMPTS):
            await self._until(lambda: process.failed is None and not process.is_paused, STALL)
            calls = [call] if process.pid == self._child else self._since_fresh
            self._child = process.pid
            with contextlib.suppress(_ChildLost):
                for each in calls:
                    await self._take(process, each)
                return process.local
            self._child = None
        raise ResourceError(f"the trainer of the audit has failed {ATTEMPTS} times: {self._last_failure}")

    async def _take(self, process: TrainerProcess, steps: _Steps) -> None:
        """Take some steps in the present child, and leave their result in ``process.local``."""
        try:
            await process.change(self._manifest, self._data, self._feed, reset=steps.weights is not None)
        except ResourceError:
            raise _ChildLost from None
        if steps.weights is not None:
            await aside(partial(np.copyto, process.local, steps.weights))
        units = units_in(steps.spans)
        process.set_batch(units / steps.number + (ROUNDING if units % steps.number else 0))
        # A step begins only with units for the larger of its two sizes. The step limit keeps the spare one unused.
        process.lease([*steps.spans, *last_units(steps.spans, 1)])
        await process.resume(reload=True, spent=0.0, outer_step=steps.outer_step, ahead=steps.number)
        await self._await_steps(process, steps.number)
        try:
            await process.freeze()
        except ResourceError:
            raise _ChildLost from None
        self._require_child(process)

    async def _await_steps(self, process: TrainerProcess, count: int) -> None:
        done = 0

        def has_stepped() -> bool:
            self._require_child(process)
            return process.progress().steps > done

        while done < count:
            await self._until(has_stepped, max(STALL, STALLED_STEPS * process.progress().step_time))
            done = process.progress().steps

    def _require_child(self, process: TrainerProcess) -> None:
        if process.failed is not None or process.pid != self._child:
            raise _ChildLost

    async def _until(self, condition: Callable[[], bool], seconds: float) -> None:
        """Wait for at most so many seconds, unless something shows earlier that the audit cannot go on."""
        deadline = time.monotonic() + seconds
        while not condition():
            self._raise_failure()
            if time.monotonic() > deadline:
                is_starved = self._feed is not None and self._feed.next_part() is not None
                if is_starved:
                    raise DataError(f"the audited samples have not arrived within {seconds:.0f} s")
                raise ResourceError(f"the trainer of the audit has made no step for {seconds:.0f} s")
            await asyncio.sleep(LOOK_EVERY)

    def _raise_failure(self) -> None:
        self._check()
        if self._feed is not None and self._feed.error is not None:
            raise DataError(f"the audited samples are not available: {self._feed.error}")
        if self._watching is not None and self._watching.done():
            raise self._watching.result()
        if self._process is not None and self._process.failed is not None and self._process.lacks == "memory":
            raise ResourceError(f"there is no memory for the trainer of the audit: {self._last_failure}")

    def _note(self, event: str, fields: dict[str, Any]) -> None:
        """Take the trainer's events. In the peer's log, they would seem to be about its own trainer."""
        if event == "ended":
            self._last_failure = fields["reason"]


@contextlib.asynccontextmanager
async def open_replay_trainer(
    manifest: Manifest,
    data: DataConfig,
    feed: DataFeed | None,
    device: Device,
    folder: Path,
    check: Callable[[], None] = lambda: None,
) -> AsyncIterator[ReplayTrainer]:
    """Yield a trainer, whose process and memory last only for the block. ``feed`` must be running."""
    with contextlib.nullcontext() if feed is None else feed.replaying() as replay_feed:
        trainer = ReplayTrainer(manifest, data, replay_feed, check)
        try:
            await trainer.start(device, folder)
            yield trainer
        finally:
            await trainer.close()
            if replay_feed is not None:
                replay_feed.on_ready = lambda: None
            # The process holds its weights in reference cycles, to which the event loop's present callback still leads.
            asyncio.get_running_loop().call_soon(gc.collect)
