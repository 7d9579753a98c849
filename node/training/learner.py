"""Training on one device: the model, the optimizer and the samples, without processes or messages.

The trainer child, the hyperparameter sweep and the data-parallel baseline all use this module.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from atoll.node.data.samples import ArraySamples, Batch, Samples
from atoll.node.data.units import Units
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig, InnerConfig
from atoll.node.models.network import Network
from atoll.node.models.spec import ModelSpec
from atoll.node.models.tensor_specs import ONE_THREAD_BELOW, longest
from atoll.node.sizing.device import LOGITS_AT_ONCE, Fit, Settings, device_memory
from atoll.node.sizing.shape import ModelShape
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.host_limits import cores

from .blocks import Blocks
from .device import choose_device as choose_device
from .device import release_cache
from .device import unusable_gpu as unusable_gpu
from .fitting import UNLIMITED, fit_device, has_8bit_state
from .loss_scale import LossScale
from .microbatch import FIRST_TRY, MicroBatch, out_of_memory
from .optim import InnerOptimizer, progress_of_run
from .options import DeviceOptions

LISTENS = 1.0
"""The target number of seconds between two points at which a step can be interrupted. A sequence is never split."""
EFFICIENT_TOKENS = 512
"""Fewer tokens than this in one pass use a CPU poorly, so a step is not cut finer than that unless it is very slow."""
LONGEST_PART = 3.0
"""The seconds that such a pass may take. A coordinator waits for a member for at least one failure timeout."""
MOVED_AT_ONCE = 1 << 24
"""The most elements of a shift that are copied to the device at a time."""


class Learner:
    """Runs inner steps on a flat vector of weights, with settings that fit the device (see :mod:`.fitting`).

    On a CPU, every step updates ``host`` directly, unless ``apart`` is set. On a GPU, the weights live on the device,
    and :meth:`store` and :meth:`load` copy them.

    Args:
        model: The ``[model]`` table.
        inner: The ``[inner]`` table.
        inner_steps: The number of inner steps between two rounds of one fragment.
        rounds: The number of rounds of each fragment in the whole run.
        text: The run's samples, or an array of tokens.
        host: The trained weights as a float32 vector, which may be shared with another process.
        device: A name for :func:`.device.choose_device`, or a ``torch.device``, which is used unchecked.
        micro_batch: The most sequences in a forward pass at first. A step's gradient always covers the whole batch.
        patience: Seconds before :meth:`grow` tries to double the micro-batch.
        fragments: The number of fragments that the model is split into.
        apart: Whether to train on a copy of ``host`` even on a CPU.
        options: Whether to compile, and how much memory to plan for.
        fit: The settings to start with, instead of those that ``micro_batch`` and the free memory lead to.
        on_notice: Receives a sentence for the user whenever the learner falls back to slower settings.

    Raises:
        ResourceError: The device is absent, or the model does not fit it.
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
        device: str | torch.device = "auto",
        micro_batch: int | None = None,
        patience: float = FIRST_TRY,
        fragments: int = 1,
        apart: bool = False,
        options: DeviceOptions | None = None,
        fit: Fit | None = None,
        on_notice: Callable[[str], None] = lambda _: None,
    ) -> None:
        options, spec = options or DeviceOptions(), spec_of(model)
        self.device = choose_device(device, had_gpu=options.had_gpu) if isinstance(device, str) else device
        self.fit = fit or fit_device(spec, inner, self.device, micro_batch=micro_batch, limit=options.memory)
        """The settings that training started with, and the memory that they were calculated to take."""
        self._shape, self._on_notice = ModelShape.from_spec(spec), on_notice
        self.inner, self.inner_steps, self.rounds, self.fragments = inner, inner_steps, rounds, fragments
        self.samples = ArraySamples(text, text[:0], model.context, model.seed) if isinstance(text, np.ndarray) else text
        self.host = torch.from_numpy(host)
        settings = self.fit.settings
        self.dtype: torch.dtype = getattr(torch, settings.precision)
        self.loss_scale = LossScale() if self.dtype is torch.float16 else None
        self.model = self._build(spec, apart)
        self._bits = settings.optimizer_bits
        self.optimizer = self._new_optimizer(self._bits)
        self._has_stepped = False
        self._at_once = MicroBatch(settings.micro_batch, inner.batch, patience)
        if options.memory is not None or self.device.type == "mps":
            self._at_once.cap()
        self.tokens_per_step = inner.batch * model.context
        self._pace = longest(self.device.type, spec.total_parameters, model.context)
        """Seconds per sequence in the last step. Before the first step, it is an upper estimate."""
        self.in_vain = 0
        """The number of consecutive steps that were skipped because their gradients were not finite."""
        if options.compile and (why := self.blocks.compile(lambda: self._warm_up(model.context))):
            self._forget()
            on_notice(f"training without --compile, because the model could not be compiled: {why}")

    def _build(self, spec: ModelSpec, apart: bool) -> Network:
        """Set ``flat``, and return the model whose trained parameters are views into it."""
        shared = self.device.type == "cpu" and not apart
        self.flat = self.host if shared else torch.zeros_like(self.host, device=self.device)
        return self._equip(spec.build(self.flat, self.dtype))

    def _equip(self, network: Network) -> Network:
        """Apply the settings of ``fit`` to a model that :meth:`_build` has made, and return it."""
        network.logits_at_once = LOGITS_AT_ONCE if self.fit.settings.chunked_loss else None
        self._module = cast(nn.Module, network)
        self.blocks = Blocks(self._module)
        if self.fit.settings.checkpointing:
            self.blocks.checkpoint()
        return network

    def _new_optimizer(self, bits: int) -> InnerOptimizer:
        return InnerOptimizer(self.model, self.inner, bits)

    def _warm_up(self, context: int) -> None:
        """Compute and discard gradients. The second size makes torch compile for any batch, except a batch of one."""
        for sequences in range(min(self.micro_batch, 3), 0, -1):
            with self._autocast():
                loss = self.model.loss(torch.zeros(sequences, context + 1, dtype=torch.int64, device=self.device))
            loss.backward()  # type: ignore[no-untyped-call]
            self._forget()

    @property
    def settings(self) -> Settings:
        """The settings in use now."""
        return replace(
            self.fit.settings,
            micro_batch=self.micro_batch,
            checkpointing=self.blocks.is_checkpointed,
            optimizer_bits=self._bits,
            precision="float32" if self.dtype is torch.float32 else self.fit.settings.precision,
        )

    def describe(self) -> dict[str, object]:
        """Return the fields of the ``trainer`` event that say how the model was fitted to the device."""
        settings, capacity = self.settings, self.fit.capacity
        return {
            "checkpointing": settings.checkpointing,
            "optimizer_bits": 8 if settings.optimizer == "adamw8bit" else settings.optimizer_bits,
            "compiled": self.blocks.is_compiled,
            "memory_needed": self.fit.memory.total,
            "memory_free": None if capacity == UNLIMITED else capacity,
        }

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
        move_weights(self.flat, shift, start, stop, keep)

    def progress(self, outer_step: int, steps: int) -> float:
        """Return the run's progress, from 0 to 1, at ``steps`` inner steps after ``outer_step``."""
        return progress_of_run(outer_step, steps, self.inner_steps, self.rounds, self.fragments)

    def step(
        self, units: NDArray[np.int64], outer_step: int, steps: int, between: Callable[[], None] | None = None
    ) -> float:  # fmt: skip
        """Run one inner step and return its loss.

        If the device runs out of memory, the step starts again with more frugal settings. If float16 overflows, it
        starts again with a lower loss scale, and finally in float32.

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
            loss = self._fitted_gradient(batch, between)
            progress, scale = self.progress(outer_step, steps), self.loss_scale
            is_finite = self.optimizer.step(progress) if scale is None else self.optimizer.step(progress, scale.value)
            if scale is None:
                break
            if is_finite:
                scale.count_step()
                break
            if not scale.lower():
                self._leave_float16()
        self._has_stepped = True
        self.in_vain = 0 if is_finite else self.in_vain + 1
        return loss

    def _fitted_gradient(self, batch: Batch, between: Callable[[], None] | None) -> float:
        """Like :meth:`_gradient`, but economise and start again whenever memory runs out."""
        while True:
            try:
                with self.blocks.without_compiling():
                    return self._gradient(batch, between)
            except BaseException as error:
                self._forget()
                if not is_retryable(error):
                    raise
                reason = str(error).partition("\n")[0]
            # This happens outside the handler, whose traceback keeps the failed step's tensors alive.
            release_cache(self.device)
            if not self._economise():
                raise self._does_not_fit(reason)

    def _economise(self) -> bool:
        """Take the next measure that saves memory, in the order of :func:`atoll.node.sizing.device.fit`.

        Return False if none is left.
        """
        if self._at_once.shrink():
            return True
        if self.blocks.checkpoint():
            self._on_notice(f"the memory of {self.device} ran out, so activation checkpointing is now on")
            return True
        # After a first step, the shortage is another program's doing, and is no reason to discard the state.
        is_open = not self._has_stepped and self.fit.capacity != UNLIMITED and self.inner.optimizer != "adamw8bit"
        if is_open and self._bits != 8 and has_8bit_state(self.inner, self.device):
            del self.optimizer
            self._bits = 8
            self.optimizer = self._new_optimizer(self._bits)
            self._on_notice(f"the memory of {self.device} ran out, so the optimizer state now has 8 bits")
            return True
        return False

    def _does_not_fit(self, reason: str) -> ResourceError:
        return ResourceError(
            f"one sequence does not fit into the memory of {self.device}: with {self.settings} it was calculated to "
            f"need {device_memory(self._shape, self.settings)}, and torch reports: {reason}; use a device with more "
            "memory, or a smaller model or context"
        )

    def _leave_float16(self) -> None:
        """Continue in float32, as a model needs whose activations exceed the range of float16."""
        self.dtype, self.loss_scale = torch.float32, None
        for module in self._module.modules():
            if getattr(module, "compute_dtype", None) is torch.float16:  # The 4-bit layers of bitsandbytes have this.
                vars(module)["compute_dtype"] = torch.float32
            for parameter in module.parameters(recurse=False):
                if parameter.dtype is torch.float16:
                    parameter.data = parameter.data.float()
        self._on_notice("the model overflows in float16 even without loss scaling, so training continues in float32")

    def _forget(self) -> None:
        for parameter in self.optimizer.parameters:
            parameter.grad = None

    def _gradient(self, batch: Batch, between: Callable[[], None] | None) -> float:
        """Leave the gradient of the mean loss, times any loss scale, in the parameters' ``grad``. Return that loss.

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
            scaled = loss if self.loss_scale is None else loss * self.loss_scale.value
            scaled.backward()  # type: ignore[no-untyped-call]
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
        # The cache would keep a copy of every matrix until the forward pass ends, which defeats checkpointing.
        return torch.autocast(self.device.type, self.dtype, cache_enabled=False)


def is_retryable(error: BaseException) -> bool:
    """Return whether ``error`` is a failed allocation of a GPU's allocator, after which the device still works."""
    return isinstance(error, torch.OutOfMemoryError) or str(error).startswith("MPS backend out of memory")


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


@torch.no_grad()
def move_weights(flat: torch.Tensor, shift: torch.Tensor, start: int, stop: int, keep: float) -> None:
    """Apply :meth:`Learner.move` to a flat vector on any device."""
    for at in range(start, stop, MOVED_AT_ONCE):
        part = slice(at, min(at + MOVED_AT_ONCE, stop))
        mine, here = flat[part], shift[part].to(flat.device)
        if keep == 0:
            mine.copy_(here)
        else:
            if keep != 1:
                mine.mul_(keep)
            mine.add_(here)


def default_threads(parameters: int) -> int:
    """Return the number of CPU threads for a model: one if it is small, and otherwise one per available core."""
    return 1 if parameters < ONE_THREAD_BELOW else cores()
