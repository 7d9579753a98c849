"""Counts the bytes that the operations of a training step read and write, as an uncompiled step on a GPU would."""

from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import torch
from torch.nn import functional as F
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import ModelConfig
from atoll.node.models.device_batch import DeviceBatch
from atoll.node.models.loss import next_token_loss
from atoll.node.models.rms_norm import RMSNorm

PRODUCTS = ("mm", "attention")
"""Parts of the names of the operations that are limited by arithmetic, and so are not counted."""


class TrafficCounter(TorchDispatchMode):
    """Adds up the sizes of the arguments and results of every operation that is neither a view nor a product."""

    def __init__(self) -> None:
        super().__init__()
        self.bytes = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.__name__
        if not func.is_view and "view" not in name and not any(part in name for part in PRODUCTS):
            tensors = [leaf for leaf in tree_leaves((args, result)) if isinstance(leaf, torch.Tensor)]
            self.bytes += sum(tensor.numel() * tensor.element_size() for tensor in tensors)
        return result


def fused_norms() -> AbstractContextManager[object]:
    """Let LayerNorm stand in for the built-in model's RMSNorm, which is one kernel on a GPU and several on a CPU."""

    def forward(norm: RMSNorm, x: torch.Tensor) -> torch.Tensor:
        return F.layer_norm(x, norm.gain.shape, norm.gain.to(x.dtype))

    return mock.patch.object(RMSNorm, "forward", forward)


def bytes_per_token(preset: str, **sizes: Any) -> float:
    """Return the bytes that one more token adds to a forward and backward pass in mixed precision."""
    context = 16
    spec = spec_of(ModelConfig.from_table({"preset": preset, "context": context, **sizes}))
    network: Any = spec.build(torch.from_numpy(spec.initial()))
    totals = []
    for batch in (1, 2):
        network.zero_grad()
        tokens = torch.zeros(batch, context + 1, dtype=torch.long)
        with fused_norms(), TrafficCounter() as counter:
            with torch.autocast("cpu", torch.bfloat16):
                loss = next_token_loss(network, DeviceBatch.from_tokens(tokens))
            loss.backward()
        totals.append(counter.bytes)
    return (totals[1] - totals[0]) / context
