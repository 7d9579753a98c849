"""Applies the memory model of :mod:`atoll.node.sizing.device` to a real device."""

from __future__ import annotations

import importlib.util
import sys
from typing import cast

import torch

from atoll.node.models.config import InnerConfig
from atoll.node.models.spec import ModelSpec
from atoll.node.sizing.device import RUNTIME, Fit, Precision, Settings, fit
from atoll.node.sizing.shape import ModelShape

from .device import dtype_name, free_memory, training_precision

UNLIMITED = sys.maxsize
"""The capacity of a CPU for which the user has set no limit."""


def has_8bit_state(inner: InnerConfig, device: torch.device) -> bool:
    """Return whether the optimizer's state can be kept in 8 bits. For AdamW, that takes bitsandbytes."""
    return inner.optimizer == "muon" or (device.type != "mps" and importlib.util.find_spec("bitsandbytes") is not None)


def fit_device(
    spec: ModelSpec,
    inner: InnerConfig,
    device: torch.device,
    *,
    micro_batch: int | None = None,
    limit: int | None = None,
    shards: int = 1,
    encoding_vectors: int = 0,
    snapshot_share: float = 0.0,
) -> Fit:
    """Return the settings for training a model in the memory that is free on a device now.

    If only the estimated parts exceed that memory, the most frugal settings are returned, and the first step decides.
    ``shards``, ``encoding_vectors`` and ``snapshot_share`` are those of :class:`Settings`.

    Args:
        spec: The model.
        inner: The ``[inner]`` table.
        device: The device, on which the model is not loaded yet.
        micro_batch: The largest micro-batch to consider. None means the whole batch.
        limit: The most bytes to plan for.

    Raises:
        DoesNotFit: The weights, gradients and optimizer state alone exceed the memory, or the total exceeds ``limit``.
    """
    shape, free = ModelShape.from_spec(spec), free_memory(device)
    capacity = min(size for size in (free, limit, UNLIMITED) if size is not None)
    dtype = training_precision(device)
    if dtype is torch.float16 and shape.frozen_dtype == "bfloat16":
        dtype = torch.float32  # Autocast cannot mix the two half-precision types.
    wanted = Settings(
        micro_batch=min(micro_batch or inner.batch, inner.batch),
        optimizer=inner.optimizer,
        precision=cast(Precision, dtype_name(dtype)),
        shards=shards,
        encoding_vectors=encoding_vectors,
        snapshot_share=snapshot_share,
        chunked_loss=capacity != UNLIMITED,
        runtime=0 if free is None else RUNTIME // 2,  # The context exists already.
    )
    found = fit(shape, capacity, wanted, allow_8bit=has_8bit_state(inner, device))
    if found.memory.state > capacity or (capacity == limit and not found.fits):
        raise found.error(str(device))
    return found
