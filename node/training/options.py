"""A node's own choices about its device. This module does not import torch."""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

COMPILE_TIMEOUT = 900.0
"""Seconds that compiling the model may add to the start of a trainer."""
GPU_FILE = "trained-on-gpu"
"""An empty file in the state folder of a node whose last start used a GPU."""


class DeviceOptions(msgspec.Struct, frozen=True):
    """How a trainer uses its device. Nodes of one run may differ in all of these."""

    compile: bool = False
    """Whether to compile the model's blocks with ``torch.compile``."""
    memory: int | None = None
    """The bytes of device memory to plan for. None means all that is free on a GPU, and no limit on a CPU."""
    had_gpu: bool = False
    """Whether the node has trained on a GPU, so that ``auto`` must not fall back to the CPU."""


def had_gpu(folder: Path) -> bool:
    """Return whether the node with this state folder used a GPU when it last started."""
    return (folder / GPU_FILE).exists()


def remember_device(folder: Path, device: str) -> None:
    """Record the kind of ``device`` for :func:`had_gpu`, so that a service that restarts keeps insisting on its GPU."""
    with contextlib.suppress(OSError):  # A full disk is reported where the node writes its state.
        if device.startswith("cpu"):
            (folder / GPU_FILE).unlink(missing_ok=True)
        else:
            (folder / GPU_FILE).touch()
