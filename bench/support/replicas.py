"""Trains many copies of a tiny built-in model in one batched pass, with the node's inner optimizer.

Call overhead is most of the step of such a model, so eight stacked copies cost far less than eight learners.
"""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import cast
from unittest import mock

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.fx.experimental.proxy_tensor import make_fx
from torch.nn.attention import SDPBackend, sdpa_kernel

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, ModelConfig
from atoll.node.models.network import Network
from atoll.node.models.rms_norm import RMSNorm
from atoll.node.models.tensor_specs import count_parameters
from atoll.node.models.transformer import Transformer
from atoll.node.training.optim import InnerOptimizer
from atoll.protocol.diloco.outer_step import outer_step

Floats = NDArray[np.float32]
Gradients = Callable[[list[Tensor], Tensor], list[Tensor]]
COMPILED_FROM = 200
"""Runs of fewer steps, as in the tests, do not compile their pass."""


class Replicas:
    """Copies of a model that each have their own weights, samples and optimizer state.

    Args:
        model: The ``[model]`` table.
        inner: The ``[inner]`` table. Its ``batch`` is that of one copy.
        start: The flat weights from which all copies start.
        count: The number of copies.
        is_compiled: Whether to compile the pass, which pays after a few thousand steps.
        is_bfloat16: Whether to multiply matrices in bfloat16, which is faster only on a CPU that has it.
    """

    def __init__(
        self,
        model: ModelConfig,
        inner: InnerConfig,
        start: Floats,
        count: int,
        *,
        is_compiled: bool = False,
        is_bfloat16: bool = False,
    ) -> None:
        single = Transformer(model, torch.from_numpy(start))
        self._stacks = [weights.detach().expand(count, *weights.shape).clone() for weights in single.named.values()]
        # The optimizer sees the copies of a matrix as one tall matrix, whose parts Muon orthogonalises separately.
        named = {
            name: nn.Parameter(stack.flatten(0, 1)) for name, stack in zip(single.named, self._stacks, strict=True)
        }
        matrices = {name: rows * count for name, rows in single.matrices.items()}
        stacked = SimpleNamespace(named=named, matrices=matrices, decayed=single.decayed)
        # Each copy has clipped its own gradient already.
        self.optimizer = InnerOptimizer(cast(Network, stacked), inner.model_copy(update={"grad_clip": 0.0}))
        unseeded = model.model_copy(update={"seed": 0})  # All seeds share one compiled pass.
        self._gradients = _gradient_pass(unseeded, count, inner.batch, inner.grad_clip, is_compiled, is_bfloat16)
        if is_bfloat16 and self.optimizer.muon:
            self.optimizer.muon.dtype = torch.bfloat16

    def step(self, tokens: NDArray[np.int64], progress: float) -> None:
        """Take an inner step on ``tokens`` [copies, batch, context + 1], at ``progress`` (0 to 1) of the run."""
        gradients = self._gradients(self._stacks, torch.from_numpy(tokens))
        for parameter, gradient in zip(self.optimizer.parameters, gradients, strict=True):
            parameter.grad = gradient.reshape(parameter.shape).contiguous()
        self.optimizer.step(progress, norm=0.0)

    def weights(self) -> Floats:
        """Return the flat weights of all copies as a new array [copies, parameters]."""
        return torch.cat([stack.flatten(1) for stack in self._stacks], dim=1).numpy()

    def move(self, shift: Floats) -> None:
        """Add ``shift`` [copies, parameters] to the weights."""
        sizes = [stack[0].numel() for stack in self._stacks]
        for stack, part in zip(self._stacks, torch.from_numpy(shift).split(sizes, dim=1), strict=True):
            stack += part.view_as(stack)


@dataclass(frozen=True)
class Rounds:
    """The inner steps of a round, its outer step, and the steps that the nodes take until its average arrives."""

    inner_steps: int
    lr: float
    momentum: float
    delay: int = 0


@dataclass(frozen=True)
class Extension:
    """The settings of a run from ``step`` on. Until then, it was planned for only ``planned_steps``."""

    step: int
    planned_steps: int
    inner: InnerConfig
    rounds: Rounds


def train_replicas(
    model: ModelConfig,
    inner: InnerConfig,
    tokens: NDArray[np.int64],
    rounds: Rounds,
    extension: Extension | None = None,
    *,
    is_bfloat16: bool = False,
) -> Floats:
    """Return the weights after a run with exact averages on ``tokens`` [steps, copies, batch, context + 1]."""
    steps, count = tokens.shape[:2]
    planned_steps = extension.planned_steps if extension else steps
    weights = spec_of(model).initial()
    replicas = Replicas(model, inner, weights, count, is_compiled=steps >= COMPILED_FROM, is_bfloat16=is_bfloat16)
    momentum = np.zeros_like(weights)

    def commit(frozen: Floats) -> None:
        outer_step(weights, momentum, weights - frozen.mean(axis=0), rounds.lr, rounds.momentum)
        replicas.move(weights - frozen)  # Steps since the snapshot are carried over, as with round.merge = "carry".

    frozen = None
    for step, batches in enumerate(tokens, 1):
        if extension and step > extension.step and planned_steps != steps:
            replicas.optimizer.configure(extension.inner.model_copy(update={"grad_clip": 0.0}))
            if extension.step == planned_steps:  # The nodes had ended, and start again.
                replicas.optimizer.reset()
            rounds, planned_steps = extension.rounds, steps
        replicas.step(batches, (step - 1) / planned_steps)
        if step == steps:
            continue
        into_round = step % rounds.inner_steps
        if into_round == 0:
            if frozen is not None:  # Its average is a whole round late.
                commit(frozen)
            frozen = replicas.weights()
        if frozen is not None and into_round == rounds.delay:
            commit(frozen)
            frozen = None
    if frozen is not None:
        commit(frozen)
    commit(replicas.weights())
    return weights


@functools.cache
def _gradient_pass(
    model: ModelConfig, count: int, batch: int, clip: float, is_compiled: bool, is_bfloat16: bool
) -> Gradients:
    """Return a function from the stacked weights and tokens to the stacked, clipped gradients."""
    single = Transformer(model, torch.zeros(count_parameters(model)))
    paths = {id(parameter): path for path, parameter in single.named_parameters()}
    names = [paths[id(parameter)] for parameter in single.named.values()]

    def loss(weights: list[Tensor], tokens: Tensor) -> Tensor:
        logits = torch.func.functional_call(single, dict(zip(names, weights, strict=True)), tokens[:, :-1])
        return F.cross_entropy(logits.float().flatten(0, 1), tokens[:, 1:].flatten())

    def clipped(weights: list[Tensor], tokens: Tensor) -> list[Tensor]:
        gradients = torch.func.grad(loss)(weights, tokens)
        if not clip:
            return list(gradients)
        norm = torch.stack([gradient.square().sum() for gradient in gradients]).sum().sqrt()
        factor = (clip / (norm + 1e-6)).clamp(max=1.0)
        return [gradient * factor for gradient in gradients]

    def stacked(weights: list[Tensor], tokens: Tensor) -> list[Tensor]:
        # The fused attention and norm of a CPU cannot be batched over copies.
        with (
            sdpa_kernel(SDPBackend.MATH),
            mock.patch.object(RMSNorm, "forward", RMSNorm.with_torch),
            torch.autocast("cpu", torch.bfloat16, enabled=is_bfloat16),
        ):
            return list(torch.vmap(clipped)(weights, tokens))

    if not is_compiled:
        return stacked
    weights = [parameter.detach().expand(count, *parameter.shape).clone() for parameter in single.named.values()]
    tokens = torch.zeros(count, batch, model.context + 1, dtype=torch.int64)
    torch._dynamo.config.recompile_limit = 64  # It counts the passes of all shapes together.
    return torch.compile(make_fx(stacked)(weights, tokens), dynamic=False)
