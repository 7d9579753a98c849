"""How a trainer handles a lack of device memory: it shrinks the micro-batch, waits, and grows it again."""

import asyncio
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from atoll.node.islands.process_island import TrainerProcess
from atoll.node.islands.trainer import base_supervisor, restarts
from atoll.node.islands.trainer import supervisor as module
from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.node.models.data_config import DataConfig
from atoll.node.training.microbatch import FIRST_TRY, LAST_TRY, NEVER, PASSED, MicroBatch, longer, out_of_memory
from atoll.protocol.base.errors import AtollError, ResourceError
from atoll.protocol.wire.messages import Span

MODEL = ModelConfig.from_table({"width": 32, "heads": 2, "kv_heads": 2, "ffn": 64, "layers": 1, "context": 32})
FULL = ResourceError("one sequence does not fit into the memory of cuda:0")


class Lives:
    """A trainer whose children all run out of memory, until ``enough`` returns True.

    Args:
        fits: The largest micro-batch that fits, so that a child lives until it tries more. 0 means that none fits.
        steps: Whether a child starts its first step.
        smallest: The size to which a child had reduced the micro-batch itself, or 0 if it did not.
        killed: Whether the kernel kills the children.
    """

    def __init__(
        self,
        monkeypatch: pytest.MonkeyPatch,
        enough: Callable[[Lives], bool],
        *,
        trained: bool,
        fits: int = 0,
        steps: bool = True,
        smallest: int = 0,
        killed: bool = False,
    ) -> None:
        self.sizes: list[int] = []
        self.patience: list[float] = []
        self.delays: list[float] = []
        self.said: list[str] = []
        self.gave_up = False
        self.enough = enough
        self.fits, self.steps, self.smallest, self.killed = fits, steps, smallest, killed
        monkeypatch.setattr(base_supervisor, "time", SimpleNamespace(monotonic=lambda: float(len(self.sizes))))
        asyncio.run(self._run(monkeypatch, trained))

    async def _run(self, monkeypatch: pytest.MonkeyPatch, trained: bool) -> None:
        island = TrainerProcess(
            MODEL,
            DataConfig(),
            InnerConfig.from_table({"batch": 64}),
            10,
            10,
            device="cpu",
            log=lambda event, fields: self.said.append(fields.get("message", "")),
        )
        island._supervisor._ready.set_result(None)
        if trained:
            counters = island._memory.read()
            counters.stepping = 1.0
            island._memory.write(counters)

        async def life() -> tuple[AtollError, bool]:
            self.sizes.append(island._supervisor.setup.micro_batch or 64)
            self.patience.append(island._supervisor.setup.patience)
            counters = island._memory.read()
            counters.trying = int(self.sizes[-1] <= self.fits)
            counters.micro_batch = self.smallest or self.sizes[-1] * (1 + counters.trying)
            counters.begun = float(self.steps)
            island._memory.write(counters)
            island._supervisor._killed = self.killed
            island._supervisor._closing = self.enough(self)
            return FULL, True

        async def sleep(seconds: float) -> None:
            self.delays.append(seconds)

        monkeypatch.setattr(island._supervisor, "_run_child", life)
        with monkeypatch.context() as patch:
            patch.setattr(module.asyncio, "sleep", sleep)
            await island._supervisor._restart_loop()
        self.gave_up = island._supervisor._end.done()
        island._memory.close()


def test_all_sizes_are_tried_before_it_gives_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restarts that halve the micro-batch do not count towards the restart limit."""
    lives = Lives(monkeypatch, lambda lives: len(lives.sizes) > 50, trained=False)
    assert lives.sizes == [64, 32, 16, 8, 4, 2] + [1] * (1 + restarts.MAX_RESTARTS)
    assert lives.gave_up, "it never worked"


def test_memory_that_was_there_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another program that fills the device must not stop the node."""
    lives = Lives(monkeypatch, lambda lives: sum(lives.delays) > 3600, trained=True)
    assert not lives.gave_up
    pauses = lives.delays[6:]
    assert pauses[:3] == [1.0, 2.0, 4.0]
    assert pauses[-1] == restarts.LONGEST_DELAY
    told = [message for message in lives.said if "no memory for the trainer on cpu any more" in message]
    assert len(told) == len(pauses)
    assert "tries again in 300 s" in told[-1]


@pytest.mark.parametrize("case", [{"steps": False}, {"smallest": 1}], ids=["no-step", "down-to-one"])
def test_where_less_at_once_would_not_help_it_stays_what_it_was(
    case: dict[str, bool | int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A shortage in which the model or a single sequence does not fit must not leave the micro-batch at 1."""
    lives = Lives(monkeypatch, lambda lives: len(lives.sizes) == 10, trained=True, **case)  # type: ignore[arg-type]
    assert lives.sizes == [64] * 10
    assert set(lives.patience) == {FIRST_TRY}


def test_a_child_that_died_of_trying_more_is_followed_by_one_that_waits_longer(monkeypatch: pytest.MonkeyPatch) -> None:
    lives = Lives(monkeypatch, lambda lives: len(lives.sizes) == 6, trained=True, fits=16)
    assert lives.sizes == [64, 32, 16, 16, 16, 16]
    assert lives.patience == [FIRST_TRY * times for times in (1, 1, 1, 2, 4, 8)]
    assert longer(LAST_TRY) == LAST_TRY


def test_after_the_kernel_has_killed_one_on_a_cpu_no_more_is_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Growing would trigger the out-of-memory killer again, which may pick the node or another program."""
    lives = Lives(monkeypatch, lambda lives: len(lives.sizes) == 9, trained=True, killed=True)
    assert lives.sizes == [64, 32, 16, 8, 4, 2, 1, 1, 1]
    assert lives.patience == [FIRST_TRY] + 8 * [NEVER]


def test_while_there_is_no_memory_it_does_not_look_like_training(monkeypatch: pytest.MonkeyPatch) -> None:
    """If it reported its old speed, other peers would wait for it."""

    async def whole() -> None:
        island = TrainerProcess(MODEL, DataConfig(), InnerConfig.from_table({"batch": 4}), 10, 10, device="cpu")
        counters = island._memory.read()
        counters.stepping, counters.step_time, counters.micro_batch = 1.0, 0.5, 1
        island._memory.write(counters)
        island._supervisor._ready.set_result(None)
        island.lease([Span(0, 40)])
        island._orders.is_training = True
        assert not island.lacks
        assert island.progress().fields["tokens_per_s"] == 4 * 32 / 0.5

        async def life() -> tuple[AtollError, bool]:
            island._supervisor.failure = FULL
            return FULL, True

        async def sleep(seconds: float) -> None:
            island._supervisor._closing = True

        monkeypatch.setattr(island._supervisor, "_run_child", life)
        with monkeypatch.context() as patch:
            patch.setattr(module.asyncio, "sleep", sleep)
            await island._supervisor._restart_loop()

        def waits() -> bool:
            progress = island.progress()
            assert (island.lacks == "memory") == (progress.step_time == 0) == (progress.fields["tokens_per_s"] == 0)
            return bool(island.lacks)

        assert waits()
        island._supervisor.failure = None
        assert waits(), "there is a child, which has yet to show that it can train"
        island.revoke()
        assert not waits(), "it has nothing to train on, and gets that in a round"
        island.lease([Span(40, 40)])
        assert waits()
        counters = island._memory.read()
        counters.stepping += 0.5
        island._memory.write(counters)
        assert not waits()
        island._memory.close()

    asyncio.run(whole())


def grown(size: MicroBatch, now: float, *, step: float = 10.0) -> float:
    """Return the time at which the micro-batch grows, in a trainer that makes a step every ``step`` seconds."""
    before = size.size
    while size.size == before:
        size.grow(now)
        now += step
    return now


def test_a_shortage_that_is_over_is_soon_forgotten() -> None:
    """Successful trials follow each other at once, so recovery does not take hours."""
    size, now = MicroBatch(64, 64), 0.0
    for _ in range(6):
        assert size.shrink()
    assert size.size == 1
    assert not size.shrink()
    for _ in range(10):
        assert not size.trying
        before, now = now, grown(size, now)
        assert now - before == pytest.approx(FIRST_TRY, abs=20), "a try that failed has cost one step"
        assert size.size == 2
        assert size.trying
        size.shrink()
    before = now
    while size.size < 64:
        now = grown(size, now)
    assert now - before <= FIRST_TRY + 10 * (2 + 5 * PASSED), "once it fits again it is at once what it was"
    for _ in range(PASSED):
        assert size.trying
        size.grow(now)
    assert not size.trying
    size.grow(now + 1e6)
    assert size.size == 64


def test_after_tries_that_ended_the_trainer_it_waits_as_long_as_it_is_told() -> None:
    size = MicroBatch(8, 64, LAST_TRY)
    now = grown(size, 0.0)
    assert now == pytest.approx(LAST_TRY, abs=20)
    size.shrink()
    before, now = now, grown(size, now)
    assert now - before == pytest.approx(LAST_TRY, abs=20)
    now = grown(size, now)
    size.shrink()
    before, now = now, grown(size, now)
    assert now - before == pytest.approx(FIRST_TRY, abs=20), "one has succeeded since"
    size = MicroBatch(8, 64, NEVER)
    for day in range(1000):
        size.grow(86400.0 * day)
    assert size.size == 8


@pytest.mark.parametrize(
    ("error", "memory"),
    [
        (MemoryError(), True),
        (RuntimeError("CUDA error: out of memory"), True),
        (
            RuntimeError("[enforce fail] DefaultCPUAllocator: can't allocate memory: you tried to allocate 8 bytes"),
            True,
        ),
        (RuntimeError("CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`"), True),
        (RuntimeError("CUDA error: an illegal memory access was encountered"), False),
        (ValueError("out of memory"), False),
    ],
)
def test_what_counts_as_a_shortage(error: Exception, memory: bool) -> None:
    assert out_of_memory(error) == memory
