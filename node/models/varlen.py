"""Causal attention within the examples of one packed row. It needs no mask, so flash attention computes it."""

from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel


class Boundaries(NamedTuple):
    """Where the examples of a row begin. Padding counts as examples, because the kernel writes no other tokens."""

    starts: Tensor
    """The offset of each example as int32, and then the row's length, which is repeated up to a fixed size."""
    longest: int
    """No example has more tokens."""


def has_varlen(device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether a device has the kernel, which needs half precision and an RTX 30 or later."""
    if device.type != "cuda" or torch.version.hip or dtype is torch.float32:
        return False
    return torch.cuda.get_device_capability(device) >= (8, 0)


def attend_within(
    query: Tensor, key: Tensor, value: Tensor, boundaries: Boundaries, scale: float | None = None, window: int = 0
) -> Tensor:
    """Return the attention's output [1, time, heads, dim] for inputs [1, heads, time, dim], under autocast.

    With a ``window``, a token sees only so many, including itself.
    """
    from torch.nn.attention import varlen

    dtype = torch.get_autocast_dtype("cuda")  # Autocast does not know this operation.
    query, key, value = (part[0].transpose(0, 1).to(dtype) for part in (query, key, value))
    starts, longest = boundaries
    options: dict[str, Any] = {"scale": scale, "window_size": (window - 1, 0), "enable_gqa": True}
    # cuDNN's kernel is reported to give NaN for an example of one token (NVIDIA/cudnn-frontend#1072).
    with sdpa_kernel(SDPBackend.FLASH_ATTENTION):
        output = varlen.varlen_attn(query, key, value, starts, starts, longest, longest, **options)
    assert isinstance(output, Tensor)
    return output[None]
