"""The supervisor of a child that computes one stage of a lane, call by call."""

import asyncio
import contextlib
import time
from collections import deque
from typing import Any

from atoll.protocol.base.errors import error_named

from ..trainer.base_supervisor import CLOSE_TIMEOUT, BaseSupervisor, Method, TrainerLost
from ..trainer.channel import Call, Reply, ToParent
from ..trainer.watchdog import SLOWEST_COPY, Observation


class StageSupervisor(BaseSupervisor):
    """Supervises one child. Where a restart is due, it ends with :class:`TrainerLost`.

    A new child lacks the step that the lane is in, so the node leaves the lane and starts the stage again.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.unsaved = 0
        """The steps since the weights were last copied out for a round or a save."""
        self._waiting: deque[asyncio.Future[Reply | None]] = deque()
        """The calls that the child has yet to answer, in order. The first ones may have been cancelled."""
        self._asked = self._answered = 0
        self._longest_call = 0.0
        """The most seconds that one call has taken in the current step."""
        self._watchdog.copy_seconds = 4 * self.setup.parameters / SLOWEST_COPY

    async def call(self, method: str, *arguments: Any) -> Any:
        """Run a method of the child's learner and return its result."""
        if self._child is not None and self.is_connected:
            answer, began = asyncio.get_running_loop().create_future(), time.monotonic()
            self._waiting.append(answer)
            self._asked += 1
            self._child.send(Call(method, list(arguments)), is_binary=True)
            if (reply := await answer) is not None:
                self._longest_call = max(self._longest_call, time.monotonic() - began)
                if reply.error:
                    raise error_named(reply.error, reply.message)
                return reply.value
        # A child that is stuck in the kernel must not keep this node in its lane.
        with contextlib.suppress(TimeoutError):
            raise await asyncio.wait_for(self.given_up(), 0 if self._closing else CLOSE_TIMEOUT)
        raise TrainerLost(str(self.failure or "the trainer does not exit"))

    async def _perform(self, method: Method, arguments: list[Any], seconds: float) -> None:
        usual = self._watchdog.copy_seconds
        self._watchdog.copy_seconds += seconds
        try:
            await self.call(method, *arguments)
        finally:
            self._watchdog.copy_seconds, self._longest_call = usual, 0.0

    def count_step(self) -> None:
        """Record a finished step. To the watchdog, it took as long as its longest call, without the lane's waits."""
        counters = self._memory.read()
        counters.stepping, counters.took = counters.stepping + self._longest_call, self._longest_call
        self._memory.write(counters)
        self.unsaved, self._longest_call = self.unsaved + 1, 0.0

    async def _restart_loop(self) -> None:
        if await self._live_once():
            self._give_up(TrainerLost(str(self.failure)))

    def _on_answer(self, message: ToParent | Reply) -> None:
        assert isinstance(message, Reply)
        self._answered += 1
        if self._waiting and not (answer := self._waiting.popleft()).done():
            answer.set_result(message)

    def _kill(self) -> None:
        super()._kill()
        while self._waiting:
            if not (answer := self._waiting.popleft()).done():
                answer.set_result(None)

    def _observe(self) -> Observation:
        counters = self._memory.read()
        return Observation(self._answered, self._asked > self._answered, counters.stepping, counters.took)

    def _shrink(self, stepping: float) -> bool:
        """Make the next child repeat its forward passes, if this one was computing. The micro-batch is fixed."""
        # The kernel kills for lack of host memory, and a GPU's activations take none.
        may_help = self._asked > self._answered and (self._device.startswith("cpu") or not self._killed)
        if self._restarts.recompute or not may_help:
            return False
        self._restarts.recompute = True
        self._warn(
            f"to save memory on {self._device}, this stage now checkpoints activations and repeats its forward passes"
        )
        return True

    def _write_off(self) -> tuple[int, int, int]:
        units = self.unsaved * self._batch
        return self.unsaved, units * self.setup.context, units
