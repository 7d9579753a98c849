"""A lane member as an :class:`Island`, so that the engine averages its stage like any other model.

The weights change only between steps. A freeze waits for the current call of the device and no longer, because the
rest of the step depends on other members, which may be frozen too. If a commit then changes the weights, the lane
repeats that step. A lane that is too slow to finish it before the next commit completes it with the new weights.
"""

import asyncio
import statistics
from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Annotated

import msgspec

from atoll.protocol.averaging.island import Island, Progress
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base.aio import Wakeup
from atoll.protocol.diloco.overlap import left
from atoll.protocol.rules.manifest import StageManifest
from atoll.protocol.wire.messages import Span
from atoll.protocol.wire.transport import Transport

from .compute import Compute, Spans
from .frames import Backward, Beat, Forward, Frame, Mate, check_values
from .lane import Lane, Side
from .link import LaneStream
from .steps import Steps, Work

SMOOTHING = 0.1
"""The weight of the newest step in the moving average of the loss."""
TIMED_STEPS = 5
"""The step time is the median of so many steps, which ignores those that waited for a round of another stage."""
INLINE_BYTES = 1 << 18
"""Frames up to this size are checked in the event loop, which is faster than handing them to a thread."""

_Count = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]


class _Counters(msgspec.Struct, forbid_unknown_fields=True):
    """The uncommitted work, and in the first stage the unused sample units."""

    steps: _Count = 0
    tokens: _Count = 0
    units: _Count = 0
    spans: list[tuple[_Count, _Count]] = []


class LaneMember(Island):
    """One stage of a lane. :meth:`run` must be running while the engine uses it.

    Args:
        transport: The clock and the worker threads.
        manifest: The stage's manifest.
        compute: The stage of the model.
    """

    def __init__(self, transport: Transport, manifest: StageManifest, compute: Compute) -> None:
        stages = manifest.whole.stages
        self.compute, self.local, self.frozen = compute, compute.local, compute.frozen
        self.lane = Lane(transport.peer_id, manifest.index, stages.count)
        self.has_begun = False
        """Whether the engine has loaded the weights."""
        self.on_step: Callable[[], None] = lambda: None
        """Called after each step that counts."""
        self._transport, self._manifest, self._activations = transport, manifest, stages.activations
        self._batch = compute.shape.batch
        """In the first stage, the sequences of the next step."""
        if compute.shape.is_divided:
            self.set_batch(int(manifest.inner["batch"]))
        self._is_first = manifest.index == 0
        self._steps = Steps(self.lane, compute, stages.in_flight, transport.now, self._on_decided)
        self._counters = _Counters()
        self._device = asyncio.Lock()
        self._wake = Wakeup()
        self._is_frozen = True
        self._is_finished = False
        self._has_stepped = False
        """Whether a step has been completed since the weights were last replaced."""
        self._until: int | None = None
        """The step count at which no further step begins."""
        self._outer_step = self._skipped = 0
        self._slots: list[int] = []
        self._durations: deque[float] = deque(maxlen=TIMED_STEPS)
        self._loss: float | None = None
        self.lane.observers.append(self._on_lane_changed)

    async def run(self) -> None:
        """Compute whatever the lane needs, until cancelled. Raises :class:`ResourceError` if the device fails."""
        while True:
            self._wake.clear()
            async with self._device:
                if (work := self._next_work()) is not None:
                    await work()
                    continue
            await self._wake.wait(self._manifest.round.silence)

    async def receive(self, side: Side, link: LaneStream, frame: Frame) -> None:
        """Take in a neighbour's frame. Raises :class:`PeerMisbehaved` if it is invalid."""
        if isinstance(frame, Forward | Backward):
            if len(frame.activations if isinstance(frame, Forward) else frame.gradient) <= INLINE_BYTES:
                check_values(frame, self._activations, self.compute.shape)
            else:
                await self._transport.offload(check_values, frame, self._activations, self.compute.shape)
        if self.lane.links.get(side) is not link:
            return
        if isinstance(frame, Beat):
            self.lane.hear(side, frame)
        else:
            self._steps.receive(side, frame)
            self._wake.set()

    def note_rounds(self, slots: list[int]) -> None:
        """Record the outer-step slots of this peer's rounds in flight."""
        self._slots = slots
        self._tell_lane()

    async def note_head(self, outer_step: int) -> None:
        """Record the stage's new head. After its last outer step, the member computes on, but updates nothing."""
        self._is_finished = outer_step >= self._manifest.outer_steps
        if self._is_finished and self.has_begun:
            await self.resume(reload=self._is_frozen, spent=1.0, outer_step=outer_step)

    # --- the lane's steps

    def _next_work(self) -> Work | None:
        if self._is_frozen:
            return None
        if self._steps.decision is not None:
            return self._apply
        may_begin = self._until is None or self._counters.steps < self._until
        if self._is_first and may_begin and not self._steps.is_running and self._can_begin():
            return self._begin
        return self._steps.next_work(may_begin=may_begin)

    def _can_begin(self) -> bool:
        lane = self.lane
        if not lane.is_complete or lane.awaits_round:
            return False
        if self._is_finished:
            if all(mate.target >= lane.own.target for mate in lane.members):
                return False
            if self._leased < self._batch:  # A finished stage gets no leases, so the others see early samples again.
                self.lease([Span(0, max(self._manifest.round.first_lease, self._batch))])
        return self._leased >= self._batch and self.compute.has_data(self._counters.spans, self._wake.set)

    async def _begin(self) -> None:
        units = (unit for start, count in self._counters.spans for unit in range(start, start + count))
        await self._steps.begin(list(islice(units, self._batch)))

    def _on_decided(self) -> None:
        """Remove a step's units from the lease. Those of a step that is given up stay there, and are used again."""
        if self._is_first:
            self._counters.spans = _without_first(self._counters.spans, self._steps.batch)
        self._wake.set()

    async def _apply(self) -> None:
        decision, counters = self._steps.decision, self._counters
        assert decision is not None
        if not self._is_finished:
            if decision.norm is not None:
                await self.compute.update(decision.norm, self._outer_step, counters.steps)
                counters.tokens += self._steps.batch * self.compute.shape.context
            counters.steps += 1
            counters.units += self._steps.batch
        self._steps.decision, self._has_stepped = None, True
        self._skipped += decision.norm is None
        self._durations.append(decision.seconds)
        if decision.loss is not None:
            self._loss = decision.loss if self._loss is None else self._loss + SMOOTHING * (decision.loss - self._loss)
        self._tell_lane()
        self.on_step()

    def _on_new_weights(self) -> None:
        if self._has_stepped:
            self._steps.on_new_weights()
        self._has_stepped = False

    def _tell_lane(self) -> None:
        rounds = sum(slot >= self._outer_step for slot in self._slots)
        self.lane.set_own(Mate(self.lane.own.peer, self._outer_step, rounds, self._counters.tokens > 0))

    def _on_lane_changed(self) -> None:
        self._steps.on_lane_changed()
        if not self.lane.is_complete:
            self._durations.clear()
        self._wake.set()

    # --- the Island interface

    @property
    def is_paused(self) -> bool:
        return not self.lane.is_complete

    @property
    def _leased(self) -> int:
        return sum(count for _, count in self._counters.spans) // self._batch * self._batch

    @property
    def _is_due(self) -> bool:
        return self._counters.tokens > 0 and self.lane.is_behind

    def progress(self) -> Progress:
        counters = self._counters
        step_time = statistics.median_low(self._durations) if self._durations and not self.is_paused else 0.0
        speed = self._steps.batch * self.compute.shape.context / step_time if step_time else 0.0
        # A peer with tokens but no samples is ready for a round, which is how a member that is behind asks for one.
        leased = 0 if self._is_due else self._snapshot().leased
        fields = {"tokens_per_s": speed, "skipped": self._skipped}
        return Progress(counters.steps, counters.tokens, counters.units, leased, step_time, self._loss, fields)

    def _snapshot(self, stopped: float = 0.0) -> Snapshot:
        # Later stages get their samples from the lane. They claim a full lease, so that they never ask for one.
        leased = self._leased if self._is_first else 0 if self._is_due else self._manifest.round.max_lease
        return Snapshot(self._counters.steps, self._counters.tokens, self._counters.units, leased, stopped)

    def set_batch(self, batch: float) -> None:
        shape = self.compute.shape
        micro_batches = max(round(batch / shape.micro_batch), 1)
        self._batch = min(micro_batches * shape.micro_batch, shape.batch)

    def lease(self, spans: list[Span]) -> None:
        if self._is_first and (granted := [(span.start, span.count) for span in spans if span.count]):
            self._counters.spans = self._counters.spans + self.compute.assign(granted)
            self._wake.set()

    def revoke(self) -> None:
        if self._is_first:
            self._counters.spans = []
            self._steps.abandon()

    def keep(self) -> str:
        return msgspec.json.encode(self._counters).decode()

    def restore(self, kept: str) -> None:
        try:
            self._counters = msgspec.json.decode(kept, type=_Counters)
        except msgspec.MsgspecError as error:
            raise ValueError(f"the stage's saved progress is unreadable: {error}") from None

    async def freeze(self) -> Snapshot:
        self._is_frozen = True
        async with self._device:
            if self.has_begun:
                await self.compute.store()
            return self._snapshot()

    async def resume(
        self,
        *,
        reload: bool,
        spent: float,
        outer_step: int,
        of: Snapshot | None = None,
        ahead: int | None = None,
        until: int | None = None,
    ) -> None:
        async with self._device:
            if reload:
                await self.compute.load()
                self._on_new_weights()
            self._go_on(spent, of, outer_step, ahead, until)

    async def snapshot(self, ahead: int, parts: Sequence[slice], until: int | None = None) -> Snapshot:
        async with self._device:
            began = self._transport.now()
            await self.compute.snapshot(parts)
            self._go_on(0.0, None, self._outer_step, ahead, until)
            return self._snapshot(self._transport.now() - began)

    async def move(
        self, runs: list[slice], *, spent: float, outer_step: int, of: Snapshot | None, until: int | None = None
    ) -> Snapshot:
        async with self._device:
            began = self._transport.now()
            await self.compute.move(runs)
            self._on_new_weights()
            moved = self._snapshot(self._transport.now() - began)
            self._go_on(spent, of, outer_step, None, until)
            return moved

    def _go_on(self, spent: float, of: Snapshot | None, outer_step: int, ahead: int | None, until: int | None) -> None:
        counters, before = self._counters, self._counters.steps
        counters.steps = left(counters.steps, spent, of.steps if of else None)
        counters.tokens = left(counters.tokens, spent, of.tokens if of else None)
        counters.units = left(counters.units, spent, of.units if of else None)
        limits = [counters.steps + ahead] if ahead is not None else []
        limits += [until - (before - counters.steps)] if until is not None else []
        self._until = min(limits, default=None)
        self._outer_step, self._is_frozen, self.has_begun = outer_step, False, True
        self._tell_lane()
        self._wake.set()

    async def close(self) -> None:
        """Do nothing, because the owner of the compute closes it."""


def _without_first(spans: Spans, count: int) -> Spans:
    rest = []
    for start, length in spans:
        taken = min(count, length)
        count -= taken
        if taken < length:
            rest.append((start + taken, length - taken))
    return rest
