"""Training on one device: the model, the optimizer and the samples, without processes or messages.

The trainer child, the hyperparameter sweep and the data-parallel baseline all use this module.
"""

from __future__ import annotations

import contextlib
import functools
import math
import time
import warnings
from collections.abc import Callable, Iterator

import numpy as np
import torch
from numpy.typing import NDArray

from atoll.node.data.samples import ArraySamples, Batch, Samples
from atoll.node.data.units import Units
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig, InnerConfig
from atoll.node.models.tensor_specs import ONE_THREAD_BELOW, longest
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.host_limits import cores

from .device import precision
from .microbatch import FIRST_TRY, MicroBatch, out_of_memory
from .optim import InnerOptimizer, progress_of_run

LISTENS = 1.0
"""The target number of seconds between two points at which a step can be interrupted. A sequence is never split."""
EFFICIENT_TOKENS = 512
"""Fewer tokens than this in one pass use a CPU poorly, so a step is not cut finer than that unless it is very slow."""
LONGEST_PART = 3.0
"""The seconds that such a pass may take. A coordinator waits for a member for at least one failure timeout."""
MOVED_AT_ONCE = 1 << 24
"""The most elements of a shift that are copied to the device at a time."""


class Learner:
    """Runs inner steps on a flat vector of weights, in the precision that :func:`.device.precision` selects.

    On a CPU, every step updates ``host`` directly, unless ``apart`` is set. On CUDA, the weights live on the device,
    and :meth:`store` and :meth:`load` copy them.

    Args:
        model: The ``[model]`` table.
        inner: The ``[inner]`` table.
        inner_steps: The number of inner steps between two rounds of one fragment.
        rounds: The number of rounds of each fragment in the whole run.
        text: The run's samples, or an array of tokens.
        host: The trained weights as a float32 vector, which may be shared with another process.
        device: ``auto`` (CUDA if available, otherwise the CPU), ``cpu``, ``cuda`` or ``cuda:N``.
        micro_batch: The number of sequences in a forward pass. A step's gradient always covers the whole batch.
        patience: Seconds before :meth:`grow` tries to double the micro-batch.
        fragments: The number of fragments that the model is split into.
        apart: Whether to train on a copy of ``host`` even on a CPU.

    Raises:
        ResourceError: The device is absent.
    """

    def __init__(
        self,
        model: AnyModelConfig,
        inner: InnerConfig,
        inner_steps: int,
        rounds: int,
        text: NDArray[np.uint8] | Samples,
        host: NDArray[np.float32],
        *,
        device: str = "auto",
        micro_batch: int | None = None,
        patience: float = FIRST_TRY,
        fragments: int = 1,
        apart: bool = False,
    ) -> None:
        self.device = choose_device(device)
        self.inner, self.inner_steps, self.rounds, self.fragments = inner, inner_steps, rounds, fragments
        self.samples = ArraySamples(text, text[:0], model.context, model.seed) if isinstance(text, np.ndarray) else text
        self.host = torch.from_numpy(host)
        shared = self.device.type == "cpu" and not apart
        self.flat = self.host if shared else torch.empty_like(self.host, device=self.device)
        self.dtype = precision(self.device)
        spec = spec_of(model)
        self.model = spec.build(self.flat, self.dtype)
        self.optimizer = InnerOptimizer(self.model, inner)
        self._at_once = MicroBatch(micro_batch or inner.batch, inner.batch, patience)
        self.tokens_per_step = inner.batch * model.context
        self._pace = longest(self.device.type, spec.total_parameters, model.context)
        """Seconds per sequence in the last step. Before the first step, it is an upper estimate."""
        self.in_vain = 0
        """The number of consecutive steps that were skipped because their gradients were not finite."""

    @property
    def text(self) -> NDArray[np.integer]:
        """The training tokens of a learner that was given an array."""
        assert isinstance(self.samples, ArraySamples)
        return self.samples.train

    @property
    def units(self) -> Units:
        """The order in which a learner that was given an array visits it."""
        assert isinstance(self.samples, ArraySamples)
        return self.samples.units

    @property
    def micro_batch(self) -> int:
        """The number of sequences in a forward pass."""
        return self._at_once.size

    @property
    def trying(self) -> bool:
        """Whether the micro-batch is on trial, being larger than any size known to fit."""
        return self._at_once.trying

    def grow(self, now: float) -> None:
        """Try a larger micro-batch when that is due. Call this before each step, with the time in seconds."""
        self._at_once.grow(now)

    def load(self) -> None:
        """Copy the weights from ``host``. The optimizer's state is kept."""
        if self.flat is not self.host:
            with torch.no_grad():
                self.flat.copy_(self.host)

    def store(self) -> None:
        """Write the parameters into ``host``."""
        if self.flat is not self.host:
            self.host.copy_(self.flat)

    def snapshot(self, out: torch.Tensor, start: int, stop: int) -> None:
        """Copy the weights from ``start`` to ``stop`` into the same range of ``out``, a full-length float32 host
        vector."""
        out[start:stop].copy_(self.flat[start:stop])

    def move(self, shift: torch.Tensor, start: int, stop: int, keep: float) -> None:
        """Set the weights from ``start`` to ``stop`` to ``keep · weights + shift``. ``shift`` is a full-length host
        vector."""
        with torch.no_grad():
            for at in range(start, stop, MOVED_AT_ONCE):
                part = slice(at, min(at + MOVED_AT_ONCE, stop))
                mine, here = self.flat[part], shift[part].to(self.device)
                if keep == 0:
                    mine.copy_(here)
                else:
                    if keep != 1:
                        mine.mul_(keep)
                    mine.add_(here)

    def progress(self, outer_step: int, steps: int) -> float:
        """Return the run's progress, from 0 to 1, at ``steps`` inner steps after ``outer_step``."""
        return progress_of_run(outer_step, steps, self.inner_steps, self.rounds, self.fragments)

    def step(
        self, units: NDArray[np.int64], outer_step: int, steps: int, between: Callable[[], None] | None = None
    ) -> float:  # fmt: skip
        """Run one inner step and return its loss.

        If the device runs out of memory, the micro-batch is halved and the step starts again.

        Args:
            units: The sample units of the batch.
            outer_step: The number of outer steps so far, for the learning-rate schedule.
            steps: The number of inner steps since then.
            between: Called about every ``LISTENS`` seconds between forward passes, while the device is idle. It may
                block, and read or change the weights. If it raises, the step ends without an update.

        Raises:
            ResourceError: Not even one sequence fits into the device's memory.
        """
        batch = self.samples.batch(units)
        while True:
            try:
                loss = self._gradient(batch, between)
                break
            except torch.OutOfMemoryError as error:
                self._forget()
                if not self._at_once.shrink():
                    raise ResourceError(
                        f"one sequence does not fit into the memory of {self.device}: {str(error).splitlines()[0]}; "
                        "use a device with more memory, or a smaller model or context"
                    ) from None
            except BaseException:
                self._forget()
                raise
            # Free the cache outside the handler, whose traceback keeps the failed step's tensors alive.
            if self.device.type == "cuda":
                torch.cuda.empty_cache()
        self.in_vain = 0 if self.optimizer.step(self.progress(outer_step, steps)) else self.in_vain + 1
        return loss

    def _forget(self) -> None:
        for parameter in self.optimizer.parameters:
            parameter.grad = None

    def _gradient(self, batch: Batch, between: Callable[[], None] | None) -> float:
        """Leave the gradient of the mean loss in the parameters' ``grad``, and return that loss.

        The mean is over the predictions that the batch's mask keeps. If it keeps none, the loss is NaN and the gradient
        is zero.
        """
        tokens = torch.from_numpy(batch.tokens).to(self.device, non_blocking=True)
        mask = None if batch.mask is None else torch.from_numpy(batch.mask).to(self.device, non_blocking=True)
        counted = None if batch.mask is None else int(batch.mask.sum())
        total = torch.zeros((), device=self.device)
        at_once = self._uninterrupted(tokens.shape[1] - 1) if between is not None else len(tokens)
        began, done, listened = time.monotonic(), 0, 0
        for part in tokens.split(min(self.micro_batch, at_once)):
            if between is not None and done - listened >= at_once:
                float(total)  # Wait for the device, which runs asynchronously.
                paused, listened = time.monotonic(), done
                between()
                began += time.monotonic() - paused
            with self._autocast():
                loss = self.model.loss(part) if mask is None else self.model.loss(part, "sum", mask[done:][: len(part)])
            if counted is not None:
                loss = loss / max(counted, 1)
            elif len(part) != len(tokens):
                loss = loss * (len(part) / len(tokens))
            loss.backward()  # type: ignore[no-untyped-call]
            total += loss.detach()
            done += len(part)
        mean = float(total)
        self._pace = (time.monotonic() - began) / len(tokens)
        return mean if counted != 0 else math.nan

    def _uninterrupted(self, context: int) -> int:
        """Return the number of sequences between two points at which a step can be interrupted."""
        efficient = min(-(-EFFICIENT_TOKENS // context), int(LONGEST_PART / self._pace))
        return max(int(LISTENS / self._pace), efficient, 1)

    def _autocast(self) -> contextlib.AbstractContextManager[object]:
        if self.dtype is torch.float32:
            return contextlib.nullcontext()
        return torch.autocast(self.device.type, self.dtype)


@functools.cache
def unusable_gpu() -> str:
    """Return why a CUDA build of torch cannot use the GPU, such as an outdated driver.

    The result is empty if the GPU works or torch was built without CUDA.
    """
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        available = torch.cuda.is_available()
    if not available:
        return str(said[-1].message).splitlines()[0] if said else ""
    try:
        if torch.ones(2, device="cuda").sum().item() == 2:
            return ""
    except (RuntimeError, AssertionError) as error:
        # A full GPU still counts as usable. The shortage is reported where the memory is needed.
        return "" if out_of_memory(error) else str(error).splitlines()[0]
    return "it returned a wrong result for a test sum"


@contextlib.contextmanager
def within_memory(device: torch.device) -> Iterator[None]:
    """Turn running out of memory into a :class:`ResourceError`, for commands that share a GPU with a running node."""
    try:
        yield
    except RuntimeError as error:
        if not out_of_memory(error):
            raise
        raise ResourceError(
            f"the memory of {device} ran out, which a node may be using: {str(error).splitlines()[0]}; "
            "try again with --device cpu"
        ) from None


def choose_device(name: str) -> torch.device:
    """Return the named device, or raise :class:`ResourceError` if it is absent. ``auto`` prefers a working GPU."""
    if name == "auto":
        # The order matters, because torch warns about an unusable GPU only on the first call.
        return torch.device("cuda" if not unusable_gpu() and torch.cuda.is_available() else "cpu")
    try:
        device = torch.device(name)
    except RuntimeError:
        raise ResourceError(f"device {name!r} is unknown; use auto, cpu, cuda or cuda:N") from None
    if device.type == "cuda":
        count = torch.cuda.device_count() if torch.cuda.is_available() else 0
        if (device.index or 0) >= count:
            raise ResourceError(
                f"device {name!r} was asked for, but this machine has {count} usable CUDA devices "
                f"(torch {torch.__version__}); use --device auto or cpu, or install a CUDA build of torch"
            )
    elif device.type != "cpu":
        raise ResourceError(f"device {name!r} is not supported; use auto, cpu, cuda or cuda:N")
    return device


def default_threads(parameters: int) -> int:
    """Return the number of CPU threads for a model: one if it is small, and otherwise one per available core."""
    return 1 if parameters < ONE_THREAD_BELOW else cores()
