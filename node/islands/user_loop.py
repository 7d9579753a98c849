"""The :class:`Island` whose compute is a user's own training loop in another process.

The loop may stop at any time and for any length of time, so the peer never depends on it. This island keeps the local
weights itself. At an *exchange*, the loop hands over how its weights have changed since the previous exchange, the
island adds that to the local weights, and the loop reloads them if a commit has changed them. A round waits briefly
for an exchange and otherwise goes on with the weights of the last one. Steps that the loop has not handed over yet then
count for a later round, so every step still counts exactly once.

Because only changes cross over, the local weights stay in float32 and the rounding of a bfloat16 model never enters a
pseudo-gradient.
"""

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace

import msgspec
import numpy as np
from numpy.typing import NDArray

from atoll.protocol.averaging.island import Island, Progress
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.codecs import MAX_MAGNITUDE
from atoll.protocol.diloco.overlap import left
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Span

from .loop_channel import Drawn, Proceed, Sync
from .shared_memory import Counters, SavedProgress, SharedMemory

Floats = NDArray[np.float32]

PAUSE_STEPS = 4
"""A loop counts as paused after this many step times without a step, or half the failure timeout if that is longer."""
SLOWEST_COPY = 100e6
"""The bytes per second that a loop is assumed to reach at least when it hands over or loads its weights."""
LONGEST_STEP = 3600.0
"""The longest step time, in seconds, that a progress report can carry."""
UNLIMITED = 1 << 53
SHORTEST_ROUND = 2.0
"""Beyond a round's planned steps, a loop takes as many again in no less than this many seconds. A small model would
otherwise train many rounds' samples while one round forms, and use up its run in a handful of averages."""
BURSTS = 10
"""Such a loop takes a round's steps in so many bursts, and waits between them."""
BATCH_FACTOR = 1.75
"""In a run that counts samples, a loop is warned if its steps are this many times larger or smaller than planned."""


class LoopIsland(Island):
    """The peer's side of a user's training loop. A sample of the loop counts as one token.

    A loop that draws no sample units uses them up all the same, so that leases limit how far it can get ahead of the
    run, as they do for any node. A step takes ``inner.batch`` of them, or its samples in a run that counts those.

    Args:
        manifest: The run's manifest.
        memory: The memory that is shared with the loop.
        on_wanted: Asks the loop for an exchange after its current step.
        places: The parts of the run's flat vector that the shared memory holds, in order. The rest is padding.
        on_warning: Receives a message when the loop's steps were in vain.
    """

    def __init__(
        self,
        manifest: Manifest,
        memory: SharedMemory,
        on_wanted: Callable[[], None],
        places: Sequence[slice],
        on_warning: Callable[[str], None] = lambda message: None,
    ) -> None:
        size = manifest.state.parameters
        self.local = np.zeros(size, np.float32)
        self._global = np.zeros(size, np.float32)
        self._memory, self._on_wanted, self._on_warning = memory, on_wanted, on_warning
        self._warnings: list[str] = []
        self._have_buffers_moved = self._has_told_of_buffers = self._has_told_of_batch = False
        self._use(manifest)
        ends = np.cumsum([len(self.local[place]) for place in places])
        self._shared = list(zip(places, np.split(memory.array, ends[:-1]), strict=True))
        self._copy_time = 4 * size / SLOWEST_COPY
        self._lock = asyncio.Lock()
        """Held while the weights are read or written in a thread."""
        self._changed = asyncio.Event()

        # What ``local`` contains.
        self._steps = self._tokens = self._units = 0
        self._outer_step = 0
        self._advances = 0
        """The changes of the outer step that the loop has not seen. Skipped steps are no missed rounds."""
        self._is_training = False
        self._until: int | None = None
        self._is_finished = False

        self._spans: deque[Span] = deque()
        self._leased = 0
        self._drawn: int | None = None
        """The units drawn since the last exchange, or None if the loop has never drawn any."""
        self._generation = 0

        # What is known about the loop.
        self._seen_steps = self._seen_samples = 0
        """The loop's totals at the last exchange."""
        self._seen_outer_step = self._seen_generation = 0
        self._replied_at = time.monotonic()
        self._is_waiting = False
        """Whether the loop is blocked in a request."""
        self._is_stale = True
        """Whether the model has to load ``local``."""
        self._is_asked = self._is_held = self._is_gone = self._has_rejected = self._has_moved = False
        self._skipped = self._idle_steps = 0
        self._unsent = 0
        """The steps since the weights were last taken for a round."""
        self._is_resting = False
        self._tokens_per_sample = 0.0
        self._head_step = -1
        self._peers: dict[str, str] = {}
        self._phase = self._seen_phase = 0
        self._is_rewound = False

        self.is_parked = False
        """Whether a node has ended the loop in order to rest."""
        self.is_retired = False
        """Whether that node has no more work to hand in."""

    def _use(self, manifest: Manifest) -> None:
        self._manifest = manifest
        self.frozen = np.zeros(len(self.local), np.float32) if manifest.round.overlap else None
        self._batch = max(int(manifest.inner.get("batch", 1)), 1)
        """The units that a step uses up if the loop draws none."""
        self._planned = self._advised = self._batch
        self._patience = manifest.round.silence / 2

    async def change(self, manifest: Manifest, phase: int, *, is_rewind: bool) -> None:
        """Prepare for a new phase. The island is then as new, and the loop waits until a chain resumes it."""
        async with self._lock:
            self._use(manifest)
            self._phase, self._is_rewound = phase, self._is_rewound or is_rewind
            self._steps = self._tokens = self._units = self._skipped = 0
            self._drawn = None if self._drawn is None else 0
            self._is_training = self._is_finished = False
            self.revoke()

    def finish(self) -> None:
        """End the loop at the current global weights, because the run has been stopped."""
        self._is_finished = True
        self._ask()

    def warn(self, message: str) -> None:
        """Have the loop issue a warning after its current step."""
        self._warnings.append(message)
        self._ask()

    @property
    def is_finished(self) -> bool:
        """Whether the run has ended, so that the loop gets its final weights."""
        return self._is_finished

    def unpark(self) -> None:
        """Have the node start the loop again."""
        self.is_parked = self.is_retired = False

    # --- the peer's side

    @property
    def is_paused(self) -> bool:
        return self._is_gone or (not self._is_waiting and time.monotonic() >= self._pauses_at())

    @property
    def lacks(self) -> str:
        return "the end of its pause" if self.is_retired else ""

    def progress(self) -> Progress:
        totals = self._memory.read()
        steps = tokens = 0
        if self._can_absorb() and not self.is_paused:
            steps, tokens = totals.steps - self._seen_steps, totals.tokens - self._seen_samples
        used = min(steps * self._batch, self._leased) if self._drawn is None else 0
        rate = totals.rate if not self.is_paused else 0.0
        fields = {"tokens_per_s": rate, "skipped": self._skipped}
        if self._tokens_per_sample:
            fields["tokens_per_sample"] = self._tokens_per_sample
        return Progress(
            self._steps + steps,
            self._tokens + tokens,
            self._units + used,
            self._leased - used,
            min(totals.step_time, LONGEST_STEP),
            totals.loss if np.isfinite(totals.loss) else None,
            fields,
        )

    def set_batch(self, batch: float) -> None:
        self._advised = round(batch)

    def lease(self, spans: list[Span]) -> None:
        self._spans.extend(span for span in spans if span.count)
        self._leased += sum(span.count for span in spans)
        self._changed.set()

    def revoke(self) -> None:
        self._spans.clear()
        self._leased = 0
        self._generation += 1
        self._ask()

    def keep(self) -> str:
        spans = [(span.start, span.count) for span in self._spans]
        return msgspec.json.encode(SavedProgress(self._steps, self._tokens, self._units, spans)).decode()

    def restore(self, kept: str) -> None:
        try:
            saved = msgspec.json.decode(kept, type=SavedProgress)
        except msgspec.MsgspecError as error:
            raise ValueError(f"the saved counters are unreadable: {error}") from None
        self._steps, self._tokens, self._units = saved.steps, saved.tokens, saved.units
        self.lease([Span(start, count) for start, count in saved.spans])

    async def freeze(self) -> Snapshot:
        async with self.holding():
            self._is_training, self._until, self._unsent = False, None, 0
            return self._counters()

    async def snapshot(self, ahead: int, parts: Sequence[slice], until: int | None = None) -> Snapshot:
        def copy() -> None:
            assert self.frozen is not None
            for part in parts:
                self.frozen[part] = self.local[part]

        async with self.holding():
            began = time.monotonic()
            await asyncio.to_thread(copy)
            self._unsent = 0
            self._limit(self._steps, ahead, until)
            return replace(self._counters(), stopped=time.monotonic() - began)

    async def move(
        self, runs: list[slice], *, spent: float, outer_step: int, of: Snapshot | None, until: int | None = None
    ) -> Snapshot:
        def shift() -> None:
            assert self.frozen is not None
            for run in runs:
                self.local[run] += self.frozen[run]

        async with self.holding():
            began, before = time.monotonic(), self._counters()
            await asyncio.to_thread(shift)
            self._continue(True, spent, outer_step, of, None, until)
            return replace(before, stopped=time.monotonic() - began)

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
        async with self._lock:
            self._continue(reload, spent, outer_step, of, ahead, until)

    async def close(self) -> None:
        """Stop waiting for the loop, which has left."""
        self._is_gone = True
        self._changed.set()

    async def set_head(self, outer_step: int, params: Floats) -> None:
        """Record the global weights of a new head. The caller must not change ``params`` until this returns."""
        async with self._lock:
            await asyncio.to_thread(np.copyto, self._global, params)
            self._head_step = outer_step
            self._is_finished = outer_step >= self._manifest.outer_steps
            self._ask()

    def set_peers(self, peers: dict[str, str]) -> None:
        """Record the names of the other training peers, by peer id."""
        if peers != self._peers:
            self._peers = peers
            self._ask()

    def _continue(
        self, reload: bool, spent: float, outer_step: int, of: Snapshot | None, ahead: int | None, until: int | None
    ) -> None:
        before = self._steps
        self._steps = left(self._steps, spent, of.steps if of is not None else None)
        self._tokens = left(self._tokens, spent, of.tokens if of is not None else None)
        self._units = left(self._units, spent, of.units if of is not None else None)
        self._is_stale |= reload
        if outer_step != self._outer_step:
            self._advances += 1
        self._is_training, self._outer_step = True, outer_step
        self._limit(before, ahead, until)

    def _limit(self, before: int, ahead: int | None, until: int | None) -> None:
        """Set the step count at which the loop has to wait. ``until`` refers to a count that stood at ``before``."""
        limits = [self._steps + ahead] if ahead is not None else []
        limits += [until - (before - self._steps)] if until is not None else []
        self._until = min(limits, default=None)
        self._ask()

    def _counters(self) -> Snapshot:
        return Snapshot(self._steps, self._tokens, self._units, self._leased)

    def _ask(self) -> None:
        """Wake a waiting loop, or ask a running one for an exchange."""
        self._changed.set()
        if not self._is_asked:
            self._is_asked = True
            self._on_wanted()

    def _pauses_at(self) -> float:
        totals = self._memory.read()
        active = max(totals.begun, self._replied_at)
        return active + max(PAUSE_STEPS * totals.step_time, self._patience) + self._copy_time

    @contextlib.asynccontextmanager
    async def holding(self) -> AsyncIterator[None]:
        """Wait briefly for the loop to hand over its steps, and keep it waiting until the end of the block."""

        def is_settled() -> bool:
            return self._is_gone or not self._can_absorb() or self._memory.read().steps == self._seen_steps

        self._is_held = True
        try:
            self._ask()
            patience = self._patience + self._copy_time
            if not self._is_waiting:
                patience = min(patience, self._pauses_at() - time.monotonic())
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(patience):
                    await self._wait_for(is_settled)
            async with self._lock:
                yield
        finally:
            self._is_held = False
            self._changed.set()

    async def _wait_for(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._changed.clear()
            await self._changed.wait()

    # --- the loop's side

    async def attach(self) -> Proceed:
        """Give the loop its first weights."""
        async with self._when(lambda: self._is_training or self._is_finished):
            self._is_gone = False
            return await self._proceed()

    def detach(self) -> None:
        """Forget a loop that has left. The steps that it has handed over stay, and the next loop counts from zero."""
        self._memory.write(Counters())
        self._seen_steps = self._seen_samples = 0
        self._is_gone = self._is_stale = True
        self._changed.set()

    def between_copies(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a block in which no weights are being copied, so that a request can be cancelled safely."""
        return self._lock

    async def absorb(self, request: Sync) -> None:
        """Add the loop's change of the weights to the local weights, as soon as no round is using them."""
        if request.steps == self._seen_steps and not request.discard:
            return
        async with self._when(lambda: self._can_absorb() or self._is_obsolete() or request.discard):
            steps, samples = request.steps - self._seen_steps, request.samples - self._seen_samples
            self._tokens_per_sample = request.tokens / max(request.samples, 1)
            if request.discard or self._is_obsolete():
                self._is_stale = True
                if not (request.discard or self._is_finished) and self._generation == self._seen_generation:
                    self._on_warning(
                        f"{steps} steps were dropped, because several rounds ended before the loop handed them over "
                        "and the run drops stale work (round.stale); pause less, take shorter steps, or ask the "
                        "organiser for another rule"
                    )
            elif await asyncio.to_thread(self._add_change):
                self._count_idle(steps)
                self._note_buffers()
                self._steps += steps
                self._tokens += samples
                self._unsent += steps
                if self._manifest.budget.by == "tokens":
                    self._note_batch(samples / steps)
                if self._drawn is None:
                    self._units += sum(count for _, count in self._take(steps * self._batch))
                else:
                    self._units, self._drawn = self._units + self._drawn, 0
            else:
                self._is_stale = self._has_rejected = True
                self._skipped += steps
            self._seen_steps, self._seen_samples = request.steps, request.samples
            self._changed.set()

    async def proceed(self) -> Proceed:
        """Wait until the loop may take another step."""
        if self._is_racing():
            spare_time = SHORTEST_ROUND - self._memory.read().step_time * self._manifest.round.overlap
            asyncio.get_running_loop().call_later(spare_time / BURSTS, self._end_rest)
            self._is_resting = True
        async with self._when(lambda: self._is_finished or self._may_step()):
            return await self._proceed()

    async def draw(self, count: int, wait: bool) -> Drawn:
        """Take up to ``count`` leased sample units. If there are none and ``wait`` is true, wait for a lease."""
        self._drawn = self._drawn or 0
        rules = self._manifest.round
        if wait and not self._leased and rules.by == "steps" and self._outer_step < rules.fragments and self._steps:
            # The first lease was too small. A peer asks for twice what it has used, which is then a round's worth.
            self._units = max(self._units, self._units * rules.inner_steps // (2 * self._steps))
        async with self._when(lambda: self._leased > 0 or self._is_finished or not wait):
            spans = self._take(count)
            self._drawn += sum(count for _, count in spans)
            return Drawn(spans=spans, generation=self._generation, finished=self._is_finished)

    async def read_global(self) -> None:
        """Copy the global weights into shared memory."""
        async with self._when(lambda: True):
            await asyncio.to_thread(self._share, self._global)

    def interrupt(self) -> None:
        """Make a request that is still waiting raise :class:`Superseded`. Work that has begun is completed."""
        self._is_waiting = False
        self._changed.set()

    @contextlib.asynccontextmanager
    async def _when(self, condition: Callable[[], bool]) -> AsyncIterator[None]:
        """Serve a request of the loop: take the lock at a moment when ``condition`` holds."""
        self._is_waiting = True
        try:
            while True:
                await self._wait_for(lambda: condition() or not self._is_waiting)
                async with self._lock:
                    if condition():
                        yield
                        return
                if not self._is_waiting:
                    raise Superseded
        finally:
            self._is_waiting, self._replied_at = False, time.monotonic()

    def _can_absorb(self) -> bool:
        return self._is_training and not self._is_finished and (self._leased > 0 or self._drawn is not None)

    def _is_obsolete(self) -> bool:
        """Return whether the steps that the loop has not handed over belong to an abandoned chain or are too old."""
        outer_steps = self._outer_step - self._seen_outer_step
        if self._manifest.is_elastic:  # Such a chain may skip outer steps, and those are no missed rounds.
            outer_steps = self._advances
        missed = outer_steps // self._manifest.round.fragments
        return self._is_finished or self._generation != self._seen_generation or self._manifest.stale.drops(missed)

    def _may_step(self) -> bool:
        # Waiting for the head lets the loop see a commit's event, global weights and local weights together.
        is_current = self._head_step == self._outer_step
        must_wait = self._is_held or (self._is_resting and self._is_racing())
        return self._can_absorb() and is_current and not must_wait and self._allowance() > 0

    def _planned_steps_left(self) -> int | None:
        """Return the steps that the next round still lacks, or None unless :data:`SHORTEST_ROUND` limits the loop."""
        rules = self._manifest.round
        if not self._manifest.trains_through or self._memory.read().step_time * rules.overlap >= SHORTEST_ROUND:
            return None
        return rules.overlap - self._unsent

    def _is_racing(self) -> bool:
        steps_left = self._planned_steps_left()
        return steps_left is not None and steps_left <= 0

    def _end_rest(self) -> None:
        self._is_resting = False
        self._changed.set()

    def _allowance(self) -> int:
        """Return the number of steps that the loop may take without another exchange."""
        steps = UNLIMITED if self._until is None else self._until - self._steps
        if self._drawn is None:
            steps = min(steps, -(-self._leased // self._batch))
        totals = self._memory.read()
        step_time = totals.step_time
        if step_time == 0:
            return min(steps, 1)
        if self._manifest.trains_through:
            # A loop may be far quicker than its last steps, above all its first one, so its pace is checked again soon.
            steps = min(steps, self._manifest.round.overlap, max(totals.steps, 1))
        if (steps_left := self._planned_steps_left()) is not None:
            burst = max(self._manifest.round.overlap // BURSTS, 1)
            steps = min(steps, steps_left if steps_left > 0 else burst)
        if 2 * step_time > self._patience:
            # A round cannot wait for the end of such a long step, so the steps are handed over before it begins.
            rules = self._manifest.round
            return min(steps, max(rules.inner_steps // rules.fragments - self._steps, 1) if rules.by == "steps" else 1)
        return steps

    async def _proceed(self) -> Proceed:
        load = self._is_stale or self._is_finished
        if load:
            await asyncio.to_thread(self._share, self._global if self._is_finished else self.local)
        reply = Proceed(
            load=load,
            steps=max(self._allowance(), 1) if self._is_training and not self._is_finished else 1,
            outer_step=self._head_step,
            finished=self._is_finished,
            generation=self._generation,
            peers=self._peers,
            rejected=self._has_rejected,
            phase=self._phase,
            is_rewound=self._is_rewound,
            warnings=tuple(self._warnings),
            manifest=self._manifest.to_toml() if self._phase != self._seen_phase else None,
            batch=self._advised,
        )
        self._warnings.clear()
        self._is_stale = self._is_asked = self._has_rejected = self._is_rewound = False
        self._advances = 0
        self._seen_outer_step, self._seen_generation, self._seen_phase = self._outer_step, self._generation, self._phase
        return reply

    def _add_change(self) -> bool:
        """Add the change in shared memory to the local weights, unless it is not finite or too large to encode."""
        change = self._memory.array
        if not (change.min() >= -MAX_MAGNITUDE and change.max() <= MAX_MAGNITUDE):
            return False
        for place, values in self._shared:
            self.local[place] += values
        parameters = self._shared[0][1]
        self._has_moved = bool(parameters[:4096].any() or parameters.any())  # The start usually tells.
        if self._manifest.has_lossy_buffers and not self._has_told_of_buffers:
            self._have_buffers_moved = bool(change[len(parameters) :].any())
        return True

    def _note_buffers(self) -> None:
        """Warn once if the codec can erase the changes of buffers. Constant ones, such as a mask, lose nothing."""
        if self._have_buffers_moved and not self._has_told_of_buffers:
            self._has_told_of_buffers = True
            self._warnings.append(_lossy_buffers(self._manifest))

    def _note_batch(self, samples: float) -> None:
        """Use up leases by the ``samples`` of a step, and warn once if the rounds become far longer or shorter."""
        self._batch = max(round(samples), 1)
        usual = self._tokens / self._steps  # A single step may be the short last batch of an epoch.
        expected = self._planned, self._advised
        is_planned = min(expected) / BATCH_FACTOR < usual < max(expected) * BATCH_FACTOR
        has_enough_steps = self._steps >= min(self._manifest.round.inner_steps // 4, 8)
        if has_enough_steps and not (is_planned or self._has_told_of_batch):
            self._has_told_of_batch = True
            self._warnings.append(_unplanned_batch(usual, self._planned))

    def _count_idle(self, steps: int) -> None:
        """Warn when the trained parameters have not moved for a whole round."""
        before, limit = self._idle_steps, self._manifest.round.inner_steps
        self._idle_steps = 0 if self._has_moved else before + steps
        if before <= limit < self._idle_steps:
            self._on_warning(
                f"the model's parameters have not changed in {self._idle_steps} steps, which only dilutes the others' "
                "updates; check that the optimizer holds the parameters of the model that was given to atoll.join()"
            )

    def _share(self, weights: Floats) -> None:
        for place, values in self._shared:
            values[:] = weights[place]

    def _take(self, count: int) -> list[tuple[int, int]]:
        taken = []
        while count and self._spans:
            span = self._spans.popleft()
            size = min(span.count, count)
            taken.append((span.start, size))
            count -= size
            self._leased -= size
            if size < span.count:
                self._spans.appendleft(Span(span.start + size, span.count - size))
        return taken


def _unplanned_batch(samples: float, planned: int) -> str:
    """Return the warning for a loop whose steps have other sizes than its run has planned."""
    outcome = "fewer" if samples > planned else "more"
    return (
        f"this loop reports {samples:.0f} samples in a step, but the run is planned for {planned}. Its rounds and its "
        f"length count samples, so if all nodes do that, they take far {outcome} steps than planned; pass each step's "
        "samples to run.step(), and give create_run the samples of all ranks in one optimizer step as batch_size"
    )


def _lossy_buffers(manifest: Manifest) -> str:
    """Return the warning for a run whose codec can erase the changes of small buffers."""
    remedy = "run `atoll run set ADDRESS codec.name=float32 --key owner.key`, or make a new run without state.exact = 0"
    return (
        f"this run sends the model's buffers as {manifest.codec.name}, which can erase small ones beside large ones, "
        f"such as the BatchNorm statistics of unscaled inputs, and then spoils results in eval mode; ask the organiser "
        f"to {remedy}"
    )


class Superseded(Exception):
    """The loop has stopped waiting for the reply to a request."""
