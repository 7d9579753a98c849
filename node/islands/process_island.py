"""An :class:`Island` that trains in a child process, which owns the device.

The child can crash, run out of memory or hang without taking the peer down. :mod:`.trainer.supervisor` restarts it, and
:mod:`.trainer.leases` holds what the next child needs to continue. The parent process never imports torch.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Sequence
from functools import partial, wraps
from pathlib import Path
from typing import Any, cast

import msgspec
import numpy as np

from atoll.node.models.config import InnerConfig
from atoll.node.models.data_config import DataConfig
from atoll.protocol.averaging.island import Island, Progress
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base.errors import AtollError, ResourceError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Span

from .encoding.device_encoder import TrainerEncoder
from .ranks.world import WorldSupervisor
from .shared_memory import Counters, SavedProgress
from .trainer.channel import Encoded, Freeze, Frozen, Move, Moved, ReadResult, Ready, Resume
from .trainer.lease_gate import Feed
from .trainer.leases import Leases, Orders, Spending, Tally
from .trainer.supervisor import SKIPS_BEFORE_WARNING, Hooks, Supervisor
from .trainer_config import TrainerConfig, takes_config

COPY_EVERY = 10.0
"""The fewest seconds between two copies of a world's weights to the host."""
COPY_SHARE = 0.01
"""The largest share of a world's time that those copies take. A copy of 2 s is repeated after 200 s."""


def _in_turn[Order: Callable[..., Any]](order: Order) -> Order:
    """Keep the peer's orders apart from those with which a pause takes the weights off the device."""

    @wraps(order)
    async def locked(self: TrainerProcess, *arguments: Any, **more: Any) -> Any:
        async with self._turn:
            return await order(self, *arguments, **more)

    return cast(Order, locked)


class TrainerProcess(Island):
    """Trains in a child process. Create it with :meth:`start` and end it with :meth:`close`.

    When the child dies, ``local`` holds the last known weights, and the counters describe them. On a CPU, these are the
    weights after the last step, including a partial update if the child was killed during one. On CUDA or with
    several ranks, they are the weights at the last freeze or resume. If the child encodes on its device (``encoder`` is
    set), they are the global weights, and the counters are 0. Sample units that the child had drawn are never
    granted again.

    The next child continues training unless a freeze was requested in between. If :meth:`freeze` raised
    :class:`ResourceError`, the island stays frozen until :meth:`resume`. The caller may overwrite ``local`` first and
    resume with ``reload=True``, or freeze again to use the weights that survived.
    """

    @takes_config(TrainerConfig)
    def __init__(self, config: TrainerConfig) -> None:
        """Allocate the shared memory. Use :meth:`start`, which also starts the child."""
        self.config = config
        """What the trainer was started with."""
        self.device = config.device
        """The requested device until the child is ready, and then the one that it uses, such as ``cuda:0``."""
        self.threads = 0
        """The number of CPU threads that the trainer uses on this machine, once it is ready."""
        self.folder = config.folder
        self.encoder: TrainerEncoder | None = None
        self._world = config.world
        self._several = config.several
        setup, self._memory = config.allocate()
        self.local, self.frozen = self._memory.array, self._memory.frozen
        self.is_retired = False
        """Whether a parked island has nothing more to hand in, so that its peer joins no further round."""
        self._orders = Orders()
        self._turn = asyncio.Lock()
        """Held by the methods that are marked with :func:`_in_turn`."""
        self._orders_before = 0
        """The number of orders that preceded the current chain."""
        self._tally = Tally(self._memory)
        self._leases = Leases(
            self._memory,
            config.inner.batch,
            config.feed,
            lambda message: self._supervisor.send(message),
            lambda: self._supervisor.is_connected,
        )
        hooks = Hooks(self._on_starting, self._on_ready, self._on_reply, self._on_exit, self._on_loss)
        self._supervisor: Supervisor = (Supervisor if config.world is None else partial(WorldSupervisor, config.world))(
            setup, self._memory, self._leases, self._tally, self._orders, hooks, **config.supervision()
        )

    @classmethod
    @takes_config(TrainerConfig)
    async def start(cls: type[TrainerProcess], config: TrainerConfig) -> TrainerProcess:
        """Start a child and wait until it is ready, which takes 2 to 10 seconds because it imports torch.

        The arguments are those of :class:`.trainer_config.TrainerConfig`.

        Raises:
            DataError: The data is missing or differs from the pinned data.
            ResourceError: The device is absent, or there is not enough memory.
            NetworkError: The other machines of ``world`` did not arrive in time.
        """
        self = cls(**vars(config))
        try:
            await self._supervisor.start()
        except BaseException:
            await self.close()
            raise
        return self

    @property
    def pid(self) -> int | None:
        """The process id of the child, or None while there is no child."""
        return self._supervisor.pid

    @property
    def restarts(self) -> int:
        """The number of times that the child has been restarted."""
        return self._supervisor.restarts

    @restarts.setter
    def restarts(self, count: int) -> None:
        self._supervisor.restarts = count

    @property
    def failed(self) -> AtollError | None:
        """Why the island cannot train, or None while it can. After too many restarts, the failure is permanent."""
        return self._supervisor.failure

    @property
    def is_paused(self) -> bool:
        return self._supervisor.is_parked

    @property
    def lacks(self) -> str:
        if self.is_paused:
            return "the end of its pause" if self.is_retired else ""
        if self._leases.is_starved:
            return "data"
        if self._supervisor.is_compiling:
            return "the compiler"
        return "memory" if self._supervisor.lacks_memory else ""

    async def watch(self) -> None:
        """Wait until no further child will be started, and then raise the reason.

        Raises:
            ResourceError: The child was restarted too many times in a row.
            AtollError: The child reported an error that a restart cannot fix, such as missing data.
        """
        supervisor = self._supervisor
        pause = COPY_EVERY
        while isinstance(supervisor, WorldSupervisor):  # Meanwhile, a world's weights are copied to the host.
            with contextlib.suppress(TimeoutError):
                raise await asyncio.wait_for(supervisor.given_up(), pause)
            can_grow = await supervisor.can_grow()
            copy_seconds = await self._secure(regroup=can_grow)
            pause = max(COPY_EVERY, copy_seconds / COPY_SHARE)
        raise await self.given_up()

    async def given_up(self) -> AtollError:
        """Like :meth:`watch`, but return the reason, and give the child no orders meanwhile."""
        return await self._supervisor.given_up()

    @_in_turn
    async def _secure(self, *, regroup: bool) -> float:
        """Copy a world's weights to the host, where they survive a lost rank, and return the seconds that this took.

        With ``regroup``, new ranks then continue from them.
        """
        if self.is_paused or not self._supervisor.is_connected:
            return 0.0
        took = await self._store()
        orders = self._orders
        if regroup:
            self._supervisor.is_parked = True
            await self._end_child()
            self.unpark()
        elif orders.is_training:
            self._supervisor.send(Resume(orders.next_number(), False, orders.outer_step, orders.until))
        return took

    def progress(self) -> Progress:
        counters = self._tally.read()
        step_time = 0.0 if self.lacks or self.is_paused else counters.step_time
        tokens_per_s = 0.0
        if step_time:
            tokens_per_s = self._leases.share * self._supervisor.setup.context / step_time
        now = time.monotonic()
        trained = counters.stepping + counters.ran + (now - counters.begun if counters.begun else 0.0)
        held = counters.held + (now - counters.held_since if counters.held_since else 0.0)
        since = self._supervisor.ready_since
        has_loss = not math.isnan(counters.loss) and counters.consecutive_skips < SKIPS_BEFORE_WARNING
        return Progress(
            steps=counters.steps,
            tokens=counters.tokens,
            units=counters.units,
            leased=self._leases.remaining() // self._leases.batch * self._leases.batch,
            step_time=step_time,
            loss=counters.loss if has_loss else None,
            fields={
                "tokens_per_s": tokens_per_s,
                "rate": counters.rate,
                "micro_batch": counters.micro_batch,
                "skipped": counters.skipped,
                "restarts": self.restarts,
                "trained": trained,
                "held": held,
                "waited": max(now - since - trained - held, 0.0) if since else 0.0,
            },
            token_mix=tuple(self._memory.token_mix.tolist()),
        )

    def set_batch(self, batch: float) -> None:
        self._leases.resize(batch)

    def lease(self, spans: list[Span]) -> None:
        self._leases.add([(span.start, span.count) for span in spans if span.count])

    def revoke(self) -> None:
        self._leases.revoke()

    def keep(self) -> str:
        counters = self._tally.read()
        # A step that a freeze interrupted is not in the weights, so its samples are saved as unused.
        spans = self._leases.undrawn(self._leases.last_batch if counters.ran else 0)
        history = [(span.start, span.count) for span in self._leases.history(counters.finished)]
        saved = SavedProgress(counters.steps, counters.tokens, counters.units, spans, history)
        return msgspec.json.encode(saved).decode()

    def restore(self, kept: str) -> None:
        if self._orders.count > self._orders_before or self._leases.granted:
            raise ValueError("progress can be restored only before the trainer has received any orders")
        try:
            told = msgspec.json.decode(kept, type=SavedProgress)
        except msgspec.MsgspecError as error:
            raise ValueError(f"the trainer's saved progress is unreadable: {error}") from None
        # This is safe: the child writes no counters before its first order, and rereads them at each order.
        counters = self._memory.read()
        counters.steps, counters.tokens, counters.units = told.steps, told.tokens, told.units
        self._memory.write(counters)
        self._tally.base = counters
        self._leases.replace_history(told.history)
        self.lease([Span(start, count) for start, count in told.spans])

    async def _freeze(self, order: Freeze) -> Frozen:
        """Return the child's answer. While the island is parked, the weights are already in ``local``."""
        if self.is_paused:
            return Frozen.of(order.number, self._tally.read(), 0.0)
        answer = await self._supervisor.ask(order)
        assert isinstance(answer, Frozen)
        self._orders.last_freeze = (answer.number, self.life)
        return answer

    @_in_turn
    async def freeze(self) -> Snapshot:
        self._orders.is_training = False
        self._orders.limit(None, 0)
        answer = await self._freeze(Freeze(self._orders.next_number()))
        self._tally.base = self._tally.read()
        return self._snapshot(answer, 0.0)

    @_in_turn
    async def snapshot(self, ahead: int, parts: Sequence[slice], until: int | None = None) -> Snapshot:
        if self.frozen is None:
            raise ValueError("this trainer was started without room for snapshots")
        apart = self.encoder is not None
        self._orders.is_training = False
        self._orders.limit(None, 0)
        # Weights on a GPU are copied in full, so that ``local`` matches the counters. The copy goes through ``frozen``
        # while training continues, unless other rounds in flight are using parts of ``frozen``.
        store = self._several and not self._shares and not apart
        only = [(part.start, part.stop) for part in parts] if self._shares or apart or store else None
        is_parked = self.is_paused
        answer = await self._freeze(Freeze(self._orders.next_number(), ahead, only, until, store))
        self._orders.is_training = True
        self._orders.limit(answer.steps + ahead if until is None else min(answer.steps + ahead, until), answer.steps)
        if is_parked and not apart:
            async with self._supervisor.write_lock:
                for part in parts:
                    await asyncio.to_thread(np.copyto, self.frozen[part], self.local[part])
        elif not self._shares and not apart:
            counters = self._tally.read()
            counters.steps, counters.tokens, counters.units = answer.steps, answer.tokens, answer.units
            counters.finished = answer.finished
            self._tally.base = counters
            if not store:
                async with self._supervisor.write_lock:
                    await asyncio.to_thread(self.local.__setitem__, slice(None), self.frozen)
        return self._snapshot(answer, answer.stopped)

    @_in_turn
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
        self._orders.outer_step = outer_step
        if not self.is_paused:
            self._supervisor.wanted.set()
        before = self._tally.read().steps
        order = self._tally.spend(self._orders.next_number(), spent, of)
        if self._orders.is_training:
            # The child is already training, so only its step limit changes.
            assert not reload
            assert not spent
            self._orders.limit(until, before)
        else:
            if not self._supervisor.is_unsettled or self._shares:
                self._tally.base = self._tally.read()  # Otherwise they may count steps that die with the child.
            self._orders.is_training = True
            limits = [self._tally.base.steps + ahead] if ahead is not None else []
            limits += [until - (before - self._tally.base.steps)] if until is not None else []
            self._orders.limit(min(limits, default=None), self._tally.base.steps)
        if not self.is_paused:
            self._supervisor.send(Resume(order.number, reload, outer_step, self._orders.until, order.share, order.of))

    @_in_turn
    async def move(
        self, runs: list[slice], *, spent: float, outer_step: int, of: Snapshot | None, until: int | None = None
    ) -> Snapshot:
        self._orders.outer_step = outer_step
        self._orders.limit(None, 0)
        number = self._orders.next_number()
        spending = Spending.of_snapshot(number, spent, of)
        order = Move(number, [(run.start, run.stop) for run in runs], spent, spending.of, outer_step, until)
        try:
            if self.is_paused:
                raise ResourceError("the node has paused training")
            answer = await self._supervisor.ask(order)
        except ResourceError as error:
            # The child may have started the move and then been killed for being too slow.
            if not await self._supervisor.has_exited() or self._memory.read().moved == number:
                self._orders.is_training = False
                raise ResourceError(f"the trainer ended while its parameters were being moved: {error}") from None
            await self._move_here(runs)
            # Steps made on a GPU died with the child, even if the counters still show them.
            counters = self._tally.read() if self._shares or self.is_paused else self._tally.base
            moved = Snapshot(counters.steps, counters.tokens, counters.units, self._leases.remaining())
            # No child will receive this order again, so the parent applies its deduction.
            self._tally.spend(number, spent, of)
            self._orders.limit(until, counters.steps)
            self._orders.until = spending.lowered(until, counters.steps)
            return moved
        assert isinstance(answer, Moved)
        self._orders.limit(until, answer.steps)
        self._orders.until = spending.lowered(until, answer.steps)
        if not self._shares:
            self._tally.base.spend(number, spent, spending.of)
            await self._move_here(runs)
        return Snapshot(answer.steps, answer.tokens, answer.units, self._leases.remaining(), answer.stopped)

    async def change(self, manifest: Manifest, data: DataConfig, feed: Feed | None, *, reset: bool) -> None:
        """Prepare for the chain of a new phase. The island is then frozen, and has no leases and no counted steps.

        See :meth:`.trainer.base_supervisor.BaseSupervisor.change` for the arguments and errors.
        """
        self._orders.is_training = False
        self._orders.limit(None, 0)
        self.revoke()  # This also ends a step that a freeze has interrupted.
        await self._supervisor.change(manifest, data, is_fed=feed is not None, reset=reset)
        self._orders_before = self._orders.count
        self._leases.use(InnerConfig.from_table(manifest.inner).batch, feed)
        self._leases.replace_history([])
        counters = self._tally.read()  # The child writes no counters until its next order.
        counters.steps = counters.tokens = counters.units = counters.skipped = 0
        counters.end_hold()
        if reset:
            counters.loss, counters.consecutive_skips = float("nan"), 0
        self._memory.write(counters)
        self._tally.settle()

    async def save_optimizer(self, path: Path) -> None:
        """Write the inner optimizer's state into a file. Raises :class:`ResourceError` if there is no child."""
        await self._supervisor.transfer_optimizer("save_optimizer", path)

    async def load_optimizer(self, path: Path) -> None:
        """Continue from the state that another trainer has saved. Call this before the first :meth:`resume`."""
        await self._supervisor.transfer_optimizer("load_optimizer", path)
        self._orders_before = self._orders.count

    def rest(self) -> None:
        """Stop the child and free its device until it is needed again. This is for a run that has finished.

        A request that arrives before a new child is ready fails as if the child had died.
        """
        self._orders.is_training = False
        self._supervisor.rest()

    async def _store(self) -> float:
        """Stop a child that trains, without the peer's knowledge. Return the seconds that copying its weights took."""
        with contextlib.suppress(ResourceError):  # The weights that have survived the child are used instead.
            if self._orders.is_training:
                answer = await self._freeze(Freeze(self._orders.next_number()))
                self._tally.base = self._tally.read()
                return answer.stopped
        return 0.0

    @_in_turn
    async def _stop_stepping(self) -> None:
        await self._store()
        self._supervisor.is_parked = True

    async def _end_child(self) -> None:
        self._supervisor.rest()
        await self._supervisor.wait_settled()

    async def leave_encoder(self) -> None:
        """Move the local weights from a device that encodes into ``local``. No round may be using the encoder."""
        await self._stop_stepping()
        with contextlib.suppress(AtollError):
            if self.encoder is not None:
                await asyncio.to_thread(self._memory.reserve, encodes=False)
                await asyncio.to_thread(np.copyto, self.local, await self.encoder.theta())
                self.encoder.end()
                self.encoder = None
                self._supervisor.encode_on_host("")

    async def park(self, optimizer: Path) -> None:
        """End the child, whose optimizer's state goes into a file. Rounds can still average its steps."""
        await self._stop_stepping()
        with contextlib.suppress(ResourceError):
            await self.save_optimizer(optimizer)
        self._supervisor.optimizer = optimizer
        await self._end_child()

    def unpark(self) -> None:
        """Start a child that continues where :meth:`park` has stopped."""
        self.is_retired = False
        self._supervisor.wanted.set()

    async def close(self) -> None:
        """Kill the child, which holds nothing worth saving, and free the memory. Calling this twice is safe."""
        await self._supervisor.close()
        self._memory.close()

    @property
    def _shares(self) -> bool:
        """Whether the child trains directly in ``local``, so that the parent must not write it."""
        return self.device.startswith("cpu") and self.encoder is None and self._world is None

    def _snapshot(self, answer: Frozen, stopped: float) -> Snapshot:
        drawn = answer.drawn if answer.epoch == self._leases.epoch else 0
        history = self._leases.history(answer.finished)
        return Snapshot(answer.steps, answer.tokens, answer.units, self._leases.granted - drawn, stopped, history)

    async def _move_here(self, runs: list[slice]) -> None:
        """Apply a move to ``local`` in the parent, because the child has its own copy of the weights or is dead."""
        shift = self.frozen
        assert shift is not None

        def work() -> None:
            for run in runs:
                self.local[run] += shift[run]

        async with self._supervisor.write_lock:
            await asyncio.to_thread(work)

    async def _on_starting(self, ready: Ready) -> None:
        if self.encoder is not None and not ready.encodes:
            await asyncio.to_thread(self.encoder.end)

    def _on_ready(self, ready: Ready) -> None:
        self.device, self.threads = ready.device, ready.threads * (len(self._world.devices) if self._world else 1)
        if ready.encodes and self.encoder is None:
            self.encoder = TrainerEncoder(self)
        elif not ready.encodes:
            self.encoder = None

    def _on_reply(self, message: Encoded | ReadResult) -> None:
        if self.encoder is not None:
            self.encoder.answered(message)

    def _on_exit(self, failure: ResourceError) -> None:
        if self.encoder is not None:
            self.encoder.died(failure)

    def _on_loss(self, counters: Counters) -> None:
        if self.encoder is not None:
            # Everything that the device learned since the last commit is lost.
            counters.steps = counters.tokens = counters.units = 0
            self._tally.discard()
            self._leases.replace_history([])
            # The step limit restarts from zero, to bound how far the child runs ahead of a round in flight. A limit of
            # 0 steps ahead only protected the pending contribution, which is lost, so it is lifted.
            self._orders.until = self._orders.ahead or None
            self.life += 1
        elif not self._shares:
            # Everything that the device learned since the last freeze or resume is lost.
            counters.steps, counters.tokens, counters.units = (
                self._tally.base.steps,
                self._tally.base.tokens,
                self._tally.base.units,
            )
            counters.spent = self._tally.base.spent
            counters.finished = self._tally.base.finished
