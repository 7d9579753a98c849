"""The load-balancing loss of a mixture of experts (arXiv:2101.03961), as transformers computes it for each model."""

import contextlib
import sys
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

FUNCTION = "load_balancing_loss_func"
"""The function in a model's source file that computes the loss. Its last argument says which tokens count."""


def has_balancing_loss(model: Any) -> bool:
    """Return whether transformers defines the loss for the architecture of a transformers or peft model."""
    return FUNCTION in _namespace(model)


@contextlib.contextmanager
def balancing_losses(model: Any, is_text: Tensor) -> Iterator[list[Tensor]]:
    """Collect the loss of each forward pass with ``output_router_logits``. A model without experts has none.

    transformers learns of padding only from ``attention_mask``, with which it would not isolate packed examples. Its
    function is therefore given ``is_text`` [batch, time] in place of that mask.
    """
    namespace = _namespace(model)
    original = namespace[FUNCTION]
    found: list[Tensor] = []

    def without_padding(router_logits: Any, *arguments: Any) -> Tensor | None:
        if not router_logits:
            return None
        # A micro-batch of only padding has no weight, but must not divide by zero.
        found.append(original(router_logits, *arguments[:-1], is_text | ~is_text.any()))
        return found[-1]

    namespace[FUNCTION] = without_padding
    try:
        yield found
    finally:
        namespace[FUNCTION] = original


def add_routing(sums: Tensor, router_logits: Sequence[Tensor], chosen: int, is_text: Tensor) -> Tensor:
    """Add the layers of one pipeline stage to the sums from which :func:`loss_of_routing` computes the loss.

    The loss multiplies two means over all layers of the model, so it is not a sum of the losses of stages.

    Args:
        sums: With shape [2, experts], how often each expert was chosen, and the sum of its probabilities.
        router_logits: For each layer, with shape [tokens, experts].
        chosen: The number of experts for each token.
        is_text: Which tokens count.
    """
    weights = is_text.reshape(-1, 1).float()
    for logits in router_logits:
        probabilities = logits.softmax(dim=-1).float()
        choices = torch.zeros_like(probabilities).scatter_(1, probabilities.topk(chosen).indices, 1.0)
        sums = sums + (torch.stack([choices, probabilities]) * weights).sum(dim=1)
    return sums


def loss_of_routing(sums: Tensor, chosen: int) -> Tensor:
    """Return the loss of transformers from the result of :func:`add_routing` for all layers."""
    choices, probabilities = sums[0].detach(), sums[1]
    rows = (choices.sum() / chosen).clamp(min=1)
    return len(choices) * ((choices / rows) * (probabilities / rows)).sum()


def _namespace(model: Any) -> dict[str, Any]:
    base = model.get_base_model() if hasattr(model, "get_base_model") else model
    return vars(sys.modules[type(base).__module__])
