"""Training of one pipeline stage on one device, without processes or messages.

With float32 activations, the stages of a lane compute the same bits as a :class:`.learner.Learner` of the whole model
with the same micro-batch size. :class:`atoll.protocol.pipeline.compute.Compute` describes the methods.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from atoll.node.data.samples import Samples
from atoll.node.models.config import InnerConfig
from atoll.node.models.network import cross_entropy
from atoll.node.models.staged import StagedSpec
from atoll.protocol.pipeline.compute import StepShape
from atoll.protocol.pipeline.frames import IGNORED

from .device import precision
from .optim import InnerOptimizer


class Wire(Protocol):
    """Converts activations and gradients to and from the bytes that travel."""

    def encode(self, values: Tensor) -> bytes: ...

    def decode(self, payload: bytes, shape: Sequence[int], device: torch.device) -> Tensor: ...


class StageLearner:
    """Runs the passes and the optimizer of one stage. On a CPU, it updates ``host`` directly.

    Args:
        spec: The stage.
        inner: The ``[inner]`` table.
        shape: The sizes of a step.
        wire: The format of activations.
        host: The stage's weights as a float32 vector.
        device: The device to compute on.
        progress: Returns the run's progress from 0 to 1, given the outer steps and the inner steps since the last.
        samples: The run's samples, which only the first stage reads.
        recompute: Whether to keep only the input of a micro-batch, and repeat its forward pass when its gradient
        arrives.
    """

    def __init__(
        self, spec: StagedSpec, inner: InnerConfig, shape: StepShape, wire: Wire, host: NDArray[np.float32], *,
        device: torch.device, progress: Callable[[int, int], float], samples: Samples | None = None,
        recompute: bool = False,
    ) -> None:  # fmt: skip
        self.device, self.dtype = device, precision(device)
        self.host = torch.from_numpy(host)
        self.flat = self.host if device.type == "cpu" else torch.zeros_like(self.host, device=device)
        self.model = spec.build(self.flat)
        # The norm that clips the gradient is the whole model's, so the optimizer must not clip by the stage's own.
        self._optimizer = InnerOptimizer(self.model, inner.model_copy(update={"grad_clip": 0.0}))
        self._largest = inner.grad_clip or math.inf
        self._shape, self._wire, self._progress, self._samples = shape, wire, progress, samples
        self.recompute = recompute
        self._inputs: Sequence[Tensor] = ()
        self._passes: dict[int, tuple[Tensor, Tensor | None]] = {}
        """The input and the output of each micro-batch that awaits its backward pass."""
        self._losses: list[Tensor] = []

    def read(self, units: Sequence[int]) -> list[bytes]:
        assert self._samples is not None
        tokens, mask = self._samples.batch(np.array(units, np.int64))
        size = self._shape.micro_batch
        self._inputs = torch.from_numpy(tokens).to(self.device)[:, :-1].split(size)
        targets = (tokens[:, 1:] if mask is None else np.where(mask, tokens[:, 1:], IGNORED)).astype("<i4")
        return [targets[start : start + size].tobytes() for start in range(0, len(targets), size)]

    def forward(self, index: int, activations: bytes) -> bytes:
        given = self._input(index, activations)
        with self._autocast(), torch.set_grad_enabled(not self.recompute):
            output = self.model(given)
        self._passes[index] = given, None if self.recompute else output
        return self._wire.encode(output.detach())

    def score(self, index: int, activations: bytes, targets: bytes, counted: int) -> bytes:
        shape, given = self._shape, self._input(index, activations)
        wanted = torch.from_numpy(np.frombuffer(targets, "<i4").astype(np.int64)).view(len(given), -1).to(self.device)
        with self._autocast():
            logits = self.model(given)
            if counted == shape.batch * shape.context:
                loss = cross_entropy(logits, wanted, "mean", wanted != IGNORED) * (len(given) / shape.batch)
            else:
                loss = cross_entropy(logits, wanted, "sum", wanted != IGNORED) / max(counted, 1)
        del logits
        loss.backward()  # type: ignore[no-untyped-call]
        if counted:
            self._losses.append(loss.detach())
        return self._gradient_of(given)

    def backward(self, index: int, gradient: bytes) -> bytes:
        given, output = self._passes.pop(index)
        if output is None:
            with self._autocast():
                output = self.model(given)
        output.backward(self._wire.decode(gradient, output.shape, self.device).to(output.dtype))  # type: ignore[no-untyped-call]
        return self._gradient_of(given)

    def summarise(self) -> tuple[bytes, float | None]:
        parameters = self._optimizer.parameters
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in parameters]
        norms = torch.stack(torch._foreach_norm(gradients, 2.0)).cpu().numpy()
        return norms.astype("<f4").tobytes(), float(torch.stack(self._losses).sum()) if self._losses else None

    def total_norm(self, norms: bytes) -> float:
        return float(torch.linalg.vector_norm(torch.from_numpy(np.frombuffer(norms, "<f4").astype(np.float32))))

    def update(self, norm: float, outer_step: int, steps: int) -> None:
        total = torch.tensor(norm, dtype=torch.float32, device=self.device)
        torch.nn.utils.clip_grads_with_norm_(self._optimizer.parameters, self._largest, total)
        self._optimizer.step(self._progress(outer_step, steps))

    def load(self) -> None:
        if self.flat is not self.host:
            self.flat.copy_(self.host)

    def store(self) -> None:
        if self.flat is not self.host:
            self.host.copy_(self.flat)

    def _input(self, index: int, activations: bytes) -> Tensor:
        if index == 0:
            self._passes.clear()
            self._losses.clear()
            for parameter in self._optimizer.parameters:
                parameter.grad = None
        if not activations:
            return self._inputs[index]
        shape = self._shape.sequences(index), self._shape.context, self._shape.width
        return self._wire.decode(activations, shape, self.device).requires_grad_()

    def _gradient_of(self, given: Tensor) -> bytes:
        return b"" if given.grad is None else self._wire.encode(given.grad)

    def _autocast(self) -> torch.autocast:
        return torch.autocast(self.device.type, torch.bfloat16, enabled=self.dtype is torch.bfloat16)
