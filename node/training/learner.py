"""Training on one device: model, optimizer and windows of text, without processes or messages.

The trainer child drives it, and so do the sweep and the data-parallel baseline.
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
"""Seconds of a step between two moments at which it can be interrupted. No sequence is cut in two for it."""
MOVED_AT_ONCE = 1 << 24
"""Parameters whose shift is on the device at one time."""


class Learner:
    """Inner steps on the parameters in ``host``, float32 [count_parameters(model)], memory that others see too.

    On the CPU ``host`` is the model, unless it is to be ``apart``: every step changes it. On CUDA the model lives on
    the device; :meth:`store` and :meth:`load` copy.

    device: ``auto`` (CUDA when there is one, else CPU), ``cpu``, ``cuda`` or ``cuda:N``; :class:`ResourceError` when
    it is absent. Steps run in what :func:`.device.precision` says. micro_batch: sequences that go through
    the model at once; the gradient of a step is always that of the whole batch. patience: seconds before twice as many
    are tried, of which only who calls :meth:`grow` makes use. inner_steps: H, between two rounds of
    one of the ``fragments``; rounds: of each of them in the whole run. text: the run's samples, or an array of tokens.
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
        """Seconds that a sequence takes: in the last step, and before the first at most."""
        self.in_vain = 0
        """Steps since the last update: they made none, because their gradients were not finite."""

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
        """Sequences that go through the model at once."""
        return self._at_once.size

    @property
    def trying(self) -> bool:
        """Whether these are more than were known to fit."""
        return self._at_once.trying

    def grow(self, now: float) -> None:
        """Before each step, at ``now`` seconds: a shortage of memory may be over (:class:`.microbatch.MicroBatch`)."""
        self._at_once.grow(now)

    def load(self) -> None:
        """Take the parameters from ``host``. The optimizer's state stays."""
        if self.flat is not self.host:
            with torch.no_grad():
                self.flat.copy_(self.host)

    def store(self) -> None:
        """Write the parameters into ``host``."""
        if self.flat is not self.host:
            self.host.copy_(self.flat)

    def snapshot(self, out: torch.Tensor, start: int, stop: int) -> None:
        """Copy the parameters ``start`` … ``stop`` to their place in ``out``, float32 in the host's memory, as long as
        all of them are."""
        out[start:stop].copy_(self.flat[start:stop])

    def move(self, shift: torch.Tensor, start: int, stop: int, keep: float) -> None:
        """θ ← keep·θ + shift for the parameters ``start`` … ``stop``; ``shift``: all of them, in the host's memory."""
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
        """The run's progress (0 … 1), ``steps`` inner steps after ``outer_step``."""
        return progress_of_run(outer_step, steps, self.inner_steps, self.rounds, self.fragments)

    def step(
        self, units: NDArray[np.int64], outer_step: int, steps: int, between: Callable[[], None] | None = None
    ) -> float:  # fmt: skip
        """One inner step on these sample units, ``steps`` steps into the round after ``outer_step``; returns the loss.

        between: called about every ``LISTENS`` seconds of the step, when the device has come to the end of some
        sequences. It may read the parameters and change them, and take its time; what it raises ends the step, with
        nothing changed.
        When the device's memory runs out, the micro-batch is halved and the step starts again with nothing changed.
        Raises :class:`ResourceError` when not even one sequence fits.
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
            # outside the handler, whose traceback keeps the failed step's tensors alive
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
        at_once = max(min(int(LISTENS / self._pace), len(tokens)), 1) if between is not None else len(tokens)
        began, done, listened = time.monotonic(), 0, 0
        for part in tokens.split(min(self.micro_batch, at_once)):
            if between is not None and done - listened >= at_once:
                float(total)  # the device works behind this thread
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

    def _autocast(self) -> contextlib.AbstractContextManager[object]:
        if self.dtype is torch.float32:
            return contextlib.nullcontext()
        return torch.autocast(self.device.type, self.dtype)


@functools.cache
def unusable_gpu() -> str:
    """Why CUDA cannot be used though this torch is built for it: a driver too old for it, or a GPU, say. Empty when it
    can, and without such a build."""
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        available = torch.cuda.is_available()
    if not available:
        return str(said[-1].message).splitlines()[0] if said else ""
    try:
        if torch.ones(2, device="cuda").sum().item() == 2:
            return ""
    except (RuntimeError, AssertionError) as error:
        # It is full: nothing to go without it for. More is said of that where the memory is needed.
        return "" if out_of_memory(error) else str(error).splitlines()[0]
    return "it adds wrongly"


@contextlib.contextmanager
def within_memory(device: torch.device) -> Iterator[None]:
    """For commands that a node may leave no room on its GPU. Raises :class:`ResourceError` when memory runs out."""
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
    """The device of that name; ``auto``: CUDA when there is one that works. Raises :class:`ResourceError` when it is
    absent."""
    if name == "auto":
        # In this order: torch gives its reason the first time only.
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
    """Threads that pay for a model of that size on a CPU: one for the small ones, else every core we may use."""
    return 1 if parameters < ONE_THREAD_BELOW else cores()
