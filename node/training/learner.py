"""Training on one device: the model, the optimizer and the samples, without processes or messages.

The trainer child, the hyperparameter sweep and the data-parallel baseline all use this module.
"""

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import cast

import numpy as np
import torch
from numpy.typing import NDArray

from atoll.node.data.samples import ArraySamples, Batch, Rehearsed, Samples
from atoll.node.data.tokens.token_mix import add_batch
from atoll.node.data.units import Units
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import AnyModelConfig, InnerConfig
from atoll.node.models.device_batch import DeviceBatch
from atoll.node.models.loss import Adapted, mixed_losses, next_token_loss
from atoll.node.models.spec import ModelSpec
from atoll.node.models.tensor_specs import ONE_THREAD_BELOW, longest
from atoll.node.sizing.device import Fit, device_memory
from atoll.node.sizing.passes import (
    CPU_PASS_TOKENS,
    GPU_PASS_TOKENS,
    SCAN_TOKENS,
    fixed_passes,
    grouped_passes,
    most_sequences,
)
from atoll.node.sizing.shape import ModelShape
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.base.host_limits import available_memory, pool_threads

from .base_states import BaseStates
from .device import choose_training_device
from .device_model import DeviceModel, lengths_of_passes, may_compile
from .fitting import fit_with_options
from .microbatch import FIRST_TRY, MicroBatch, PassCost, out_of_memory
from .options import DeviceOptions
from .passes.trial_passes import TrialPass, trial_passes
from .passes.trimming import has_several_examples, trim
from .passes.verdicts import Verdict
from .rehearsal import Conversation, MixedPass, Sequences, conversations_of
from .schedule import progress_of_run

LISTENS = 1.0
"""The target number of seconds between two points at which a step can be interrupted. A sequence is never split."""
EFFICIENT_TOKENS = 512
"""Fewer tokens than this in one pass use a CPU poorly, so a step is not cut finer than that unless it is very slow."""
LONGEST_PART = 6.0
"""The most seconds that a pass may take in order to be efficient."""
LONGEST_TIMEOUTS = 1.5
"""The same limit in failure timeouts. A coordinator waits two of them for a member whose steps are this slow."""
RETURN_OF_MEMORY = 1.0
"""Seconds to allow for the driver to free the memory of a process that was killed."""
ANY_SIZE = 2
"""Code that was compiled for a pass of at least so many sequences serves larger ones too."""


@dataclass(frozen=True)
class Loan:
    """Device memory that a learner leaves to another process, by making smaller passes."""

    micro_batch: int
    on_shortage: Callable[[], None]
    """Ends that process."""


class Learner(DeviceModel):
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
        micro_batch: The most full sequences in a forward pass at first. A pass may hold more short ones. A step's
            gradient always covers the whole batch.
        patience: Seconds before :meth:`grow` tries to double the micro-batch.
        fragments: The number of fragments that the model is split into.
        apart: Whether to train on a copy of ``host`` even on a CPU.
        options: Whether to compile, and how much memory to plan for.
        fit: The settings to start with, instead of those that ``micro_batch`` and the free memory lead to.
        on_notice: Receives a sentence for the user whenever the learner falls back to slower settings.
        on_compile: Called before the compiler starts, if ``options`` demand that. It may crash or hang.

    Raises:
        ResourceError: The device is absent, or the model does not fit it.
    """

    token_mix: NDArray[np.float64] | None = None
    """Where to keep a fingerprint of the recent batches, if anywhere."""
    loan: Loan | None = None
    _is_on_trial = False
    _may_grow = True
    """Whether a larger micro-batch may be tried."""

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
        on_compile: Callable[[], None] = lambda: None,
    ) -> None:
        options, spec = options or DeviceOptions(), spec_of(model)
        device = choose_training_device(device, had_gpu=options.had_gpu) if isinstance(device, str) else device
        fit = fit or fit_with_options(spec, inner, device, options, micro_batch)
        self.inner_steps, self.rounds, self.fragments = inner_steps, rounds, fragments
        self.samples = ArraySamples(text, text[:0], model.context, model.seed) if isinstance(text, np.ndarray) else text
        self._at_once = MicroBatch(fit.settings.micro_batch, inner.batch, patience)
        if options.memory is not None or device.type == "mps" or not self._may_grow:
            self._at_once.cap()
        self._compiled_size = self.micro_batch
        """The most full sequences in a trial pass."""
        # A given micro-batch follows a death for lack of memory, which a larger pass in the warm-up would repeat.
        if micro_batch is None and may_compile(options, spec, device) and self._may_reach_any_size(spec, fit, device):
            self._compiled_size = max(self.micro_batch, ANY_SIZE)
        self.tokens_per_step = inner.batch * model.context
        self.lengths = lengths_of_passes(options, spec, device)
        self._has_balancing_loss = bool(getattr(model, "router_aux_loss_coef", None))
        """That loss depends on which sequences share a pass, so they are then not grouped by length."""
        self._pace = longest(device.type, spec.total_parameters, model.context)
        """Seconds per full sequence in the last step. Before the first step, it is an upper estimate."""
        self._cost = PassCost()
        self._base = BaseStates()
        self._longest = min(LONGEST_PART, LONGEST_TIMEOUTS * options.silence)
        self.consecutive_skips = 0
        """The number of consecutive steps that were skipped because their gradients were not finite."""
        super().__init__(spec, inner, host, device, fit, options, on_notice, apart, on_compile)

    def begin_trial(self) -> None:
        """Fit the trial passes to the present micro-batch, which does not grow until :meth:`end_trial`."""
        self._is_on_trial = True
        has_shrunk = self.micro_batch < self.fit.settings.micro_batch
        self._compiled_size = self.micro_batch if has_shrunk else max(self.micro_batch, self._compiled_size)

    def end_trial(self, verdict: Verdict) -> None:
        super().end_trial(verdict)
        self._is_on_trial = False
        self.loan = None
        if self.blocks.is_compiled and self._compiled_size < ANY_SIZE:
            self._at_once.cap(self._compiled_size)  # A larger pass would run uncompiled.

    def _may_reach_any_size(self, spec: ModelSpec, fit: Fit, device: torch.device) -> bool:
        """Return whether the micro-batch may grow to ``ANY_SIZE``, and memory allows that now."""
        shape = replace(ModelShape.from_spec(spec), is_packed=fit.settings.is_packed)
        room = min(fit.capacity, available_memory()) if device.type == "cpu" else fit.capacity
        need = device_memory(shape, replace(fit.settings, micro_batch=ANY_SIZE)).total
        return self._at_once.limit >= ANY_SIZE and need <= room

    def trial_passes(self) -> list[TrialPass]:
        def sizes_at(length: int) -> tuple[int, ...]:
            """Compiled code holds for a range of sizes, so the ends of the range are tried."""
            most = most_sequences(length, self._compiled_size, self._spec.config.context)
            return most, min(most, ANY_SIZE), 1

        is_packed = self.fit.settings.is_packed
        return trial_passes(
            self._trial_lengths, sizes_at, is_packed=is_packed, keeps_positions=self._has_balancing_loss
        )

    def _trial_loss(self, trial: TrialPass) -> torch.Tensor:
        # The arrays must last until the device has copied them.
        self._trial = trim(trial.batch(self._spec.vocabulary or 1), trial.length, keeps_positions=True)
        with self._autocast():
            return self._loss(self._trial.to(self.device), "mean")

    def _loss(self, batch: DeviceBatch, reduction: str) -> torch.Tensor:
        return next_token_loss(self.model, batch, reduction)

    def _mixed_losses(self, batch: DeviceBatch, base_states: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return mixed_losses(cast(Adapted, self._network), batch, base_states)

    def _base_states(self, batch: DeviceBatch) -> torch.Tensor:
        return cast(Adapted, self._network).base_states(batch)

    def _hold_less(self) -> bool:
        if self.loan is None:
            return self._at_once.shrink()
        self.loan.on_shortage()
        self.loan = None
        time.sleep(RETURN_OF_MEMORY)
        return True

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
        return self._at_once.size

    @property
    def trying(self) -> bool:
        """Whether the micro-batch is on trial, being larger than any size known to fit."""
        return self._at_once.trying

    def grow(self, now: float) -> None:
        """Try a larger micro-batch when that is due. Call this before each step, with the time in seconds."""
        if not self._is_on_trial:
            self._at_once.grow(now)

    def change(
        self, inner: InnerConfig, inner_steps: int, rounds: int, fragments: int, samples: Samples | None, *, reset: bool
    ) -> None:
        """Continue with the settings of a new phase, whose optimizer is the same. ``reset`` drops its state."""
        if inner.batch != self.inner.batch:
            limit = self._at_once.limit
            self._at_once = MicroBatch(self.micro_batch, inner.batch)
            if limit < math.inf:
                self._at_once.cap(int(limit))
            self.tokens_per_step = inner.batch * self._spec.config.context
        self.inner, self.inner_steps, self.rounds, self.fragments = inner, inner_steps, rounds, fragments
        if samples is not None:
            self.samples = samples
        self.optimizer.configure(inner)
        if reset:
            self.optimizer.reset()

    def progress(self, outer_step: int, steps: int) -> float:
        """Return the run's progress, from 0 to 1, at ``steps`` inner steps after ``outer_step``."""
        return progress_of_run(outer_step, steps, self.inner_steps, self.rounds, self.fragments)

    def step(
        self, units: NDArray[np.int64], outer_step: int, steps: int, between: Callable[[], None] | None = None
    ) -> float:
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
        if self.token_mix is not None:
            add_batch(self.token_mix, batch, self._spec.vocabulary)
        self.tokens_per_step = len(batch.tokens) * self._spec.config.context
        self._at_once.allow(len(batch.tokens))
        while True:
            loss, norm = self._frugally(lambda: self._whole_gradient(batch, between))
            progress, scale = self.progress(outer_step, steps), self.loss_scale
            is_finite = self.optimizer.step(progress, 1.0 if scale is None else scale.value, norm)
            if scale is None:
                break
            if is_finite:
                scale.count_step()
                break
            if not scale.lower():
                self._leave_float16()
        self._has_stepped = True
        self.consecutive_skips = 0 if is_finite else self.consecutive_skips + 1
        return loss

    def _whole_gradient(self, batch: Batch, between: Callable[[], None] | None) -> tuple[float, float]:
        """Like :meth:`_gradient`, but leave no part of a gradient behind if that fails."""
        try:
            return self._gradient(batch, between)
        except BaseException:
            self._forget()
            raise

    def _gradient(self, batch: Batch, between: Callable[[], None] | None) -> tuple[float, float]:
        """Leave the gradient of the mean loss, times any loss scale, in the parameters' ``grad``.

        Return that loss and the gradient's norm. The mean is over the predictions that the batch's mask keeps. If it
        keeps none, the loss is NaN and the gradient is zero. What is rehearsed adds to the gradient, but not to the
        returned loss.
        """
        weight = 0.0 if batch.rehearsed is None else batch.rehearsed.weight
        return self._accumulate(self._groups(batch, between), weight, between)

    def _groups(self, batch: Batch, between: Callable[[], None] | None) -> list[Sequences]:
        """Return a step's sequences in the order of their passes. Only those of one group may share a pass."""
        trained = Sequences.of_trained(batch, self.lengths)
        conversations = [] if batch.rehearsed is None else conversations_of(batch.rehearsed.rows)
        if batch.rehearsed is None or not conversations:
            return [trained if self._has_balancing_loss else trained.longest_first()]
        # Not every model can keep examples apart, so conversations are packed only beside packed examples.
        is_packed = batch.input_positions is not None and has_several_examples(batch.input_positions)
        self._pass_through_base(conversations, batch.rehearsed, between, is_packed=is_packed)
        rehearsed = Sequences.of_rehearsed(conversations, self.lengths, batch.length, is_packed=is_packed)
        if self._has_balancing_loss:
            return [trained, rehearsed.longest_first()]
        both = trained.joined(rehearsed)
        self._at_once.allow(len(both.lengths))
        return [both.longest_first()]

    def _pass_through_base(
        self, due: list[Conversation], rehearsed: Rehearsed, between: Callable[[], None] | None, *, is_packed: bool
    ) -> None:
        """Compute the base's states of those conversations that lack them."""
        self._base.begin_step(self.dtype, has_bfloat16_base=self.settings.has_bfloat16_base)
        missing = self._base.missing(due)
        if not missing:
            return
        context = self._spec.config.context
        upcoming = None if self._is_pass_cheap else rehearsed.upcoming
        longest_row = rehearsed.rows.length if upcoming is None else max(rehearsed.rows.length, upcoming.length)
        at_once = 2 * self._uninterrupted(context)  # Without a backward pass, a row takes half the time.
        size = self._pass_size(at_once, context if is_packed else longest_row)
        if upcoming is not None:  # Fill the pass, to spare the next steps theirs.
            room = size if self._has_balancing_loss else most_sequences(longest_row, size, context)
            missing = self._base.missing([*missing, *conversations_of(upcoming)])[: max(room, len(missing))]
        sequences = Sequences.of_rehearsed(missing, self.lengths, context, is_packed=is_packed).longest_first()
        for number, (part, conversations) in enumerate(self._passes(sequences, size)):
            if number and between is not None:
                between()
            with self.blocks.eagerly(), self._autocast():
                states = self._base_states(part.to(self.device))
            self._base.keep(conversations, states)

    def _pass_size(self, at_once: int, length: int) -> int:
        """Return the size of a pass that fits into memory, and takes no longer than ``at_once`` full sequences."""
        if not (self._is_pass_cheap or self._has_balancing_loss):
            # In a size, a short sequence counts as SCAN_TOKENS. It takes less time, and a further pass is costly.
            at_once *= max(min(SCAN_TOKENS, self._spec.config.context) // length, 1)
        return min(at_once, self.micro_batch if self.loan is None else self.loan.micro_batch)

    @property
    def _is_pass_cheap(self) -> bool:
        return self.device.type == "cpu" and self.fit.settings.shards == 1

    def _passes(self, sequences: Sequences, size: int) -> list[MixedPass]:
        """Divide ordered sequences into passes with at most the tokens of ``size`` full sequences."""
        if self._has_balancing_loss:
            return sequences.split(fixed_passes(sequences.lengths, size), keeps_positions=True)
        pass_tokens = CPU_PASS_TOKENS if self._is_pass_cheap else GPU_PASS_TOKENS
        return sequences.split(grouped_passes(sequences.lengths, size, sequences.batch.length, pass_tokens))

    def _accumulate(
        self, groups: list[Sequences], weight: float, between: Callable[[], None] | None
    ) -> tuple[float, float]:
        """Like :meth:`_gradient`, for the result of :meth:`_groups` and the weight of the rehearsed predictions."""
        batch = groups[0].batch
        sequences, context = batch.inputs.shape
        # A lane cannot tell a mask that keeps everything from none, and must round in the same way.
        is_plain = not any(groups[-1].rehearsed) and (batch.mask is None or batch.mask.all())
        counted = None if is_plain else groups[0].trained_predictions
        reduction = "mean" if counted is None else "sum"
        total = torch.zeros((), device=self.device)
        at_once = self._uninterrupted(context) if between is not None else sequences
        at_once = math.ceil(sequences / math.ceil(sequences / at_once))  # Equal parts are as few, and shorter.
        size = self._pass_size(at_once, max(max(group.lengths) for group in groups))
        parts = [part for group in groups for part in self._passes(group, size)]
        # A copy between two passes could wait for the first one.
        copies = [(part.to(self.device), rehearsed) for part, rehearsed in parts]
        began = time.monotonic()
        done = listened = 0.0  # Both count full sequences.
        for copy, rehearsed in copies:
            rows, length = copy.inputs.shape
            if between is not None and math.ceil(done - listened) >= at_once:
                float(total)  # Wait for the device, which runs asynchronously.
                paused, listened = time.monotonic(), done
                between()
                began += time.monotonic() - paused
            with self._autocast():
                if rehearsed:
                    loss, rehearsed_loss = self._mixed_losses(copy, self._base.of(rehearsed).to(self.device))
                else:
                    loss = self._loss(copy, reduction)
            if counted is not None:
                loss = loss / max(counted, 1)
            elif rows != sequences:
                loss = loss * (rows / sequences)
            objective = loss + weight * rehearsed_loss if rehearsed else loss
            scaled = objective if self.loss_scale is None else objective * self.loss_scale.value
            scaled.backward()  # type: ignore[no-untyped-call]
            total += loss.detach()
            done += rows * length / context
        mean, norm = torch.stack([total, self.optimizer.norm()]).tolist()  # One wait for the device gives both.
        seconds = time.monotonic() - began
        self._pace = seconds / done
        if self._has_stepped:  # The first step also loads libraries and selects kernels.
            self._cost.note(done / len(parts), seconds / len(parts))
        return mean if counted != 0 else math.nan, norm

    def _uninterrupted(self, context: int) -> int:
        """Return the number of full sequences between two points at which a step can be interrupted."""
        efficient = max(-(-EFFICIENT_TOKENS // context), self._efficient_size())
        return max(int(LISTENS / self._pace), min(efficient, int(self._longest / self._pace)), 1)

    def _efficient_size(self) -> int:
        return min(self._cost.efficient_size(self._longest), self.micro_batch)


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


def default_threads(parameters: int) -> int:
    """Return the number of CPU threads for a model: one if it is small, and otherwise one per available core."""
    return 1 if parameters < ONE_THREAD_BELOW else pool_threads()
