"""The supervisor of a child that trains the whole model by itself, on the sample units that it is granted.

It restores each new child's leases, counters and orders. After running out of memory, the child restarts with a smaller
micro-batch. A child that does not answer an order in time is killed and restarted.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

from atoll.protocol.base.errors import AtollError, ResourceError

from ..shared_memory import Counters, SharedMemory
from .base_supervisor import CLOSE_TIMEOUT, BaseSupervisor, Log, Method
from .channel import (
    ApplyCommit,
    Encoded,
    Freeze,
    Frozen,
    Move,
    Moved,
    Perform,
    Place,
    Placed,
    ReadResult,
    Ready,
    Reply,
    Resume,
    Setup,
    ToParent,
)
from .leases import Leases, Orders, Tally
from .restarts import Restarts
from .watchdog import Observation

Answer = Frozen | Moved | Placed

FREEZE_TIMEOUT = 10.0
"""Seconds that a freeze may take on top of ``FREEZE_STEPS`` inner steps. A freeze waits for a short step to end."""
FREEZE_STEPS = 4
SKIPS_BEFORE_WARNING = 20
"""The number of consecutive skipped inner steps that triggers a warning. An occasional one is normal."""


class Hooks(NamedTuple):
    """The callbacks through which the supervisor reports to its island."""

    on_starting: Callable[[Ready], Awaitable[None]]
    """A child is ready, and its part of the shared memory is about to be reserved."""
    on_ready: Callable[[Ready], None]
    """A child is about to receive its first orders."""
    on_reply: Callable[[Encoded | ReadResult], None]
    """The child's encoding thread has answered."""
    on_exit: Callable[[ResourceError], None]
    """A child has exited, so its pending requests will not be answered."""
    on_loss: Callable[[Counters], None]
    """Rolls the counters of a dead child back, in place, to match the weights that survived it."""


class Supervisor(BaseSupervisor):
    """Keeps the child of a whole model running. The other arguments are those of :class:`BaseSupervisor`.

    Args:
        leases: The sample units to grant to each child.
        tally: The parent's view of the counters.
        orders: What each new child is told to do.
        hooks: The island's callbacks.
    """

    def __init__(
        self,
        setup: Setup,
        memory: SharedMemory,
        leases: Leases,
        tally: Tally,
        orders: Orders,
        hooks: Hooks,
        *,
        batch: int,
        total_parameters: int,
        is_pretrained: bool,
        log: Log,
    ) -> None:
        super().__init__(
            setup,
            memory,
            Restarts(),
            batch=batch,
            total_parameters=total_parameters,
            is_pretrained=is_pretrained,
            log=log,
        )
        self._leases, self._tally, self._orders, self._hooks = leases, tally, orders, hooks
        self.wanted = asyncio.Event()
        """Cleared while no child should run (see :meth:`rest`)."""
        self.wanted.set()
        self.is_parked = False
        """Whether the island does without a child until the next one is ready."""
        self.optimizer: Path | None = None
        """The file from which the next child takes its optimizer's state."""
        self.ready_since = 0.0
        """The ``time.monotonic()`` at which the first child was ready, or 0 before that."""
        self.write_lock = asyncio.Lock()
        """Held while a thread of the parent writes the shared weights, so that a new child does not read them."""
        self._answer: asyncio.Future[Answer] | None = None
        self._asked = 0
        """The number of the last order that expects an answer."""
        self._settled = asyncio.Event()
        """Set once the leases and counters reflect what a killed child left behind."""
        self._stepped_before = 0.0
        """The ``stepping`` counter when the current child became ready."""
        self._has_warned = False
        """Whether the user has been warned of the current series of skipped steps."""

    @property
    def lacks_memory(self) -> bool:
        """Whether a memory shortage currently prevents training."""
        if self._short_since is None:
            return False
        counters = self._tally.read()
        if counters.stepping > self._short_since:
            return False  # A child has made a step since.
        # A child with no step to make is not stalled. It may need samples, which only a round provides.
        return self.failure is not None or self._observation(counters).should_step

    def rest(self) -> None:
        """Kill the child, and start no other until ``wanted`` is set again."""
        self.wanted.clear()
        if self.failure is None or (self._child is not None and self._ended_here is None):
            why = "the node has paused training" if self.is_parked else "the run is over"
            self._end_at_once(ResourceError(f"{why}, and the trainer has ended"), 0.0, 0.0)

    async def close(self) -> None:
        self._orders.is_training = False
        await super().close()

    async def ask(self, order: Freeze | Move | ApplyCommit | Place | Perform, more: float = 0.0) -> Answer:
        """Send an order and return the child's answer.

        Args:
            order: The order.
            more: Seconds that the order may take on top of the time allowed for a freeze.

        Raises:
            ResourceError: There is no child, it dies, or it does not answer in time and is killed.
        """
        if not self.is_parked:
            self.wanted.set()
        if self.failure is not None:
            await self.wait_settled()
            raise _gone(self.failure or ResourceError("it is being restarted"))
        counters = self._memory.read()
        step = counters.step_time
        kind = type(order).__name__.lower()
        running = time.monotonic() - counters.begun if counters.begun else 0.0
        if counters.stepping > self._stepped_before:
            limit = FREEZE_TIMEOUT + FREEZE_STEPS * step + self._watchdog.allowance + more
        else:
            # This child's step time is unknown. The previous child may have had a GPU.
            limit = max(self._watchdog.limit, FREEZE_TIMEOUT + running) + more
        self._answer, self._asked = asyncio.get_running_loop().create_future(), order.number
        self.send(order)
        try:
            return await self.answer(self._answer, kind, limit)
        except TimeoutError as late:
            limit = late.args[0]  # The watchdog may have doubled it.
            pace = f"a step takes {step:.2f} s" if step else "it has not finished a step yet"
            error = ResourceError(
                f"the trainer did not answer within {limit:.0f} s ({pace}); it is restarted with more time"
            )
            self._answer = None  # Nothing awaits this future any more.
            await self.stop_child(error, limit, limit)
            raise error from None
        finally:
            self._answer = None

    async def _perform(self, method: Method, arguments: list[Any], seconds: float) -> None:
        await self.ask(Perform(self._orders.next_number(), method, arguments), seconds)

    async def stop_child(self, why: ResourceError, hung: float = 0.0, limit: float = 0.0) -> None:
        """Kill the child so that it is restarted, and wait briefly until its losses are accounted for.

        The next child's orders depend on those losses. The arguments are those of :meth:`_end_at_once`.
        """
        self._end_at_once(why, hung, limit)
        await self.wait_settled()

    @property
    def is_unsettled(self) -> bool:
        """Whether a child was killed and the leases and counters do not reflect that yet."""
        return self._ended_here is not None and not self._settled.is_set()

    async def wait_settled(self) -> None:
        """Wait up to ``CLOSE_TIMEOUT`` seconds for the leases and counters to reflect a killed child."""
        if self.is_unsettled:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT):
                    await self._settled.wait()

    def _end_at_once(self, why: AtollError, hung: float, limit: float) -> None:
        self._settled.clear()
        super()._end_at_once(why, hung, limit)

    def _observation(self, counters: Counters) -> Observation:
        """Return the watchdog's view of the child. ``counters`` must include the pending deductions."""
        usable = self._leases.usable()
        should_step = (
            self._orders.is_training
            and not self.is_parked
            and self._answer is None
            and self.failure is None
            and (usable >= self._leases.batch or counters.begun + counters.ran > 0)
            and (self._orders.until is None or counters.steps < self._orders.until)
        )
        return Observation(self._memory.writes, should_step, counters.stepping, counters.took)

    def _warn_of_skipped_steps(self, steps: int) -> None:
        """Warn once per series when the child has skipped many consecutive ``steps``."""
        if steps >= SKIPS_BEFORE_WARNING and not self._has_warned:
            message = (
                f"the last {steps} inner steps have changed nothing because their gradients were not finite, so this "
                "node contributes nothing. If other nodes report this too, the run's learning rate is too high. "
                "Otherwise this device is faulty: restart the node, with --device cpu if that does not help"
            )
            self._warn(message)
        self._has_warned = steps >= SKIPS_BEFORE_WARNING

    def _observe(self) -> Observation:
        return self._observation(self._tally.read())

    def _check(self) -> None:
        if self.is_connected:
            self._leases.release()
            self._warn_of_skipped_steps(self._memory.read().consecutive_skips)
        super()._check()

    async def has_exited(self) -> bool:
        """Wait briefly for a killed child to exit. Return False if it may still write to the shared memory."""
        child = self._child
        if child is None or self._ended_here is None:
            return True
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT):
                await child.process.wait()
        except TimeoutError:
            return False
        return True

    async def _restart_loop(self) -> None:
        try:
            while await self.wanted.wait() and await self._live_once():
                if self.wanted.is_set():
                    await self._restarts.wait()
        finally:
            self._settled.set()

    def _is_needed(self) -> bool:
        return self.wanted.is_set()

    def _shrink(self, stepping: float) -> bool:
        """Halve the micro-batch, unless the child was down to one sequence or never began a step."""
        counters = self._memory.read()
        size = counters.micro_batch or self.setup.micro_batch or self._batch
        if size == 1 or not (counters.begun or counters.ran or counters.stepping > stepping):
            return False
        self._change(micro_batch=size // 2)
        # The next child may die before it publishes its micro-batch size.
        counters.micro_batch = size // 2
        self._memory.write(counters)
        return True

    async def _run_child(self) -> tuple[AtollError, bool]:
        failure, memory = await super()._run_child()
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(_gone(failure))
        self._hooks.on_exit(_gone(failure))
        return failure, memory

    def _on_answer(self, message: ToParent | Reply) -> None:
        if isinstance(message, Encoded | ReadResult):
            self._hooks.on_reply(message)
        elif isinstance(message, Answer):
            waiting = self._answer if message.number == self._asked else None
            if waiting is not None and not waiting.done():
                waiting.set_result(message)

    async def _on_ready(self, ready: Ready) -> None:
        """Send the current state to a child that has become ready, and resume training if it was running."""
        await self._hooks.on_starting(ready)
        await asyncio.to_thread(self._memory.reserve, encodes=ready.encodes)
        async with self.write_lock:
            self.ready_since = self.ready_since or time.monotonic()
            self._hooks.on_ready(ready)
            # The parent may still write the counters, because the child does not before its first order.
            self._tally.settle()
            counters = self._memory.read()
            # The child has missed any revocation that happened before it started.
            counters.epoch, counters.drawn = self._leases.epoch, 0
            counters.finished_before = counters.finished
            counters.micro_batch = ready.micro_batch
            self._memory.write(counters)
            self._tally.is_owned, self._stepped_before = False, counters.stepping
            await super()._on_ready(ready)
            if self.wanted.is_set():
                self.is_parked = False
            if self.optimizer is not None and self.optimizer.exists():
                self.send(Perform(-1, "load_optimizer", [str(self.optimizer)]))
            self.optimizer = None
            self._leases.grant_all()
            if self._orders.is_training:
                self.send(Resume(counters.spent, True, self._orders.outer_step, self._orders.until))
            if not self.wanted.is_set():
                self.rest()

    def _write_off(self) -> tuple[int, int, int]:
        """Update the leases and counters to match the weights that survived. No child is running."""
        before, counters = self._tally.read(), self._memory.read()
        self._hooks.on_loss(counters)
        self._leases.restart(counters.finished)
        counters.epoch, counters.drawn, counters.begun, counters.ran = self._leases.epoch, 0, 0.0, 0.0
        counters.end_hold()
        self._memory.write(counters)
        self._tally.settle()
        self._tally.is_owned = True
        self._settled.set()
        now = self._memory.read()
        # The interrupted step drew its samples but appears in no counter.
        cut = self._leases.last_batch if before.begun or before.ran else 0
        return before.steps - now.steps, before.tokens - now.tokens, before.units - now.units + cut


def _gone(failure: AtollError) -> ResourceError:
    """Return ``failure`` as a :class:`ResourceError`, which is the error that :meth:`Island.freeze` may raise."""
    return failure if isinstance(failure, ResourceError) else ResourceError(f"there is no trainer: {failure}")
