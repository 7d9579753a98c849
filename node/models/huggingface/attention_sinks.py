"""Gives gpt-oss memory-efficient attention. transformers stores all scores, which take 0.5 GB a copy at 2,048 tokens.

Each head of that model has a sink: a learned score that joins the softmax, and has no value. That is the same as one
more key with a value of zero. Every query gets a further coordinate of 1, in which only that key is not 0.
"""

from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

FAMILY = "gpt_oss"
NAME = "atoll_sinks"
FURTHER_COORDINATES = 8
"""torch's kernels need the size of a head to be a multiple of 8."""


def attend_with_sinks(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, mask: Tensor, *, s_aux: Tensor, **options: Any
) -> tuple[Tensor, None]:
    """Return the output [batch, time, heads, dim] for inputs [batch, heads, time, dim] and an additive mask."""
    batch, heads, _, size = query.shape
    scale = options["scaling"]
    query = F.pad(query, (0, FURTHER_COORDINATES), value=1.0)
    key, value = (part.repeat_interleave(heads // part.shape[1], dim=1) for part in (key, value))
    sink = F.pad((s_aux / scale).to(key.dtype).view(1, heads, 1, 1), (size, FURTHER_COORDINATES - 1))
    key = torch.cat([F.pad(key, (0, FURTHER_COORDINATES)), sink.expand(batch, -1, -1, -1)], dim=2)
    value = F.pad(value, (0, FURTHER_COORDINATES, 0, 1))
    output = F.scaled_dot_product_attention(query, key, value, F.pad(mask, (0, 1)), options["dropout"], scale=scale)
    return output[..., :size].transpose(1, 2).contiguous(), None


def use_sink_attention(model: Any, attend: Callable[..., Any]) -> None:
    """Make a model of that family call ``attend``, which wraps :func:`attend_with_sinks`. Others stay as they are."""
    from transformers import AttentionInterface, AttentionMaskInterface
    from transformers.masking_utils import eager_mask

    if model.config.model_type == FAMILY:
        AttentionInterface.register(NAME, attend)
        AttentionMaskInterface.register(NAME, eager_mask)
        model.config._attn_implementation = NAME
