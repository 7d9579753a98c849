"""The precision that a device computes in where float32 is not required."""

from __future__ import annotations

import torch


def precision(device: torch.device) -> torch.dtype:
    """Return bfloat16 on GPUs with native support (Ampere and later), and float32 on other devices."""
    if device.type == "cuda" and torch.cuda.get_device_capability(device)[0] >= 8:
        return torch.bfloat16
    return torch.float32
