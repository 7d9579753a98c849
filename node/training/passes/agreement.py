"""Compares two computations of one pass: a GPU's with the CPU's, or a fast one with a plain one.

The limits catch only gross errors, because rounding differs between cards and none has been measured.
"""

from collections.abc import Iterable
from typing import NamedTuple

import torch
from torch import Tensor

from atoll.node.models.config import ModelConfig
from atoll.node.models.device_batch import DeviceBatch
from atoll.node.models.loss import next_token_loss
from atoll.node.models.tensor_specs import count_parameters
from atoll.node.models.transformer import Transformer

MAX_LOSS_ERROR = 0.05
MAX_GRADIENT_ERROR = 0.25
"""The largest norm of the difference of two gradients, relative to the expected one. A gradient of zeros has 1."""
SAMPLED = 4096
"""About so many elements of each gradient are compared, because a second gradient may not fit into memory."""
TINY = {"architecture": "qwen3", "width": 64, "layers": 1, "heads": 1, "kv_heads": 1, "ffn": 64, "context": 32}


class Outcome(NamedTuple):
    """The loss of a pass and a sample of its gradient, on the host."""

    loss: float
    gradient: Tensor

    @classmethod
    def of(cls, loss: Tensor, parameters: Iterable[Tensor]) -> Outcome:
        """Read the outcome after a backward pass."""
        samples = []
        for parameter in parameters:
            gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            stride = (gradient.numel() // SAMPLED) | 1  # An even stride might meet only a few columns.
            samples.append(gradient.flatten()[::stride].clone())
        return cls(float(loss.detach()), torch.cat(samples).cpu().double())

    def difference_from(self, expected: Outcome) -> str:
        """Return how this outcome differs grossly, or else an empty string. NaN differs from everything."""
        if not abs(self.loss - expected.loss) <= MAX_LOSS_ERROR * abs(expected.loss):
            return f"the loss is {self.loss:.4g} instead of {expected.loss:.4g}"
        error = (self.gradient - expected.gradient).norm()
        size = expected.gradient.norm()
        if not error <= MAX_GRADIENT_ERROR * size:
            return f"the gradient is off by {float(error / size):.0%}"
        return ""


def difference_from_cpu(device: torch.device) -> str:
    """Return how the passes of a tiny transformer in float32 differ from the CPU's, or else an empty string."""
    return _tiny_step(device).difference_from(_tiny_step(torch.device("cpu")))


def _tiny_step(device: torch.device) -> Outcome:
    config = ModelConfig.from_table(TINY)
    generator = torch.Generator().manual_seed(0)
    with torch.inference_mode(False), torch.enable_grad():
        weights = 0.3 * torch.randn(count_parameters(config), generator=generator)
        tokens = torch.randint(config.vocab, (2, config.context + 1), generator=generator)
        model = Transformer(config, weights.to(device))
        loss = next_token_loss(model, DeviceBatch.from_tokens(tokens.to(device)))
        loss.backward()  # type: ignore[no-untyped-call]
    return Outcome.of(loss, model.named.values())
