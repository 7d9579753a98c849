"""What a device computes in where float32 is not needed."""

from __future__ import annotations

import torch


def precision(device: torch.device) -> torch.dtype:
    """bfloat16 where the device does, float32 where it would only pretend to: before Ampere, and on a CPU."""
    if device.type == "cuda" and torch.cuda.get_device_capability(device)[0] >= 8:
        return torch.bfloat16
    return torch.float32
