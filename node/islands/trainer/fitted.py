"""Fits a trainer child's model, and its state for encoding, to the device."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray

from atoll.node.data.samples import Samples
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.node.models.spec import ModelSpec
from atoll.node.models.staged import StagedSpec
from atoll.node.sizing.device import DoesNotFit, Fit
from atoll.node.training.fitting import cap_allocator, fit_device
from atoll.node.training.schedule import progress_of_run
from atoll.node.training.stage_learner import StageLearner
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.pipeline.compute import StepShape
from atoll.protocol.rules.stages import Activations

from ..encoding.activations import ActivationCodec
from .channel import Setup


def fit_trainer(
    setup: Setup, spec: ModelSpec, device: torch.device, *, has_trained: bool, shards: int = 1, in_flight: int = 0
) -> tuple[Fit, str]:
    """Return the settings for a child, and why it must leave encoding to the host or else an empty string.

    Args:
        setup: The child's configuration.
        spec: The model.
        device: The child's device.
        has_trained: Whether an earlier child made steps, which shows that a shortage is another program's doing.
        shards: The number of devices that share the model.
        in_flight: For a stage, the most micro-batches in its lane. Their size is ``setup.micro_batch``.

    Raises:
        ResourceError: The model does not fit, and never has.
        torch.OutOfMemoryError: The model does not fit any more. The parent then waits for the memory to return.
    """
    coding, vectors = setup.coding, 0
    if coding is not None and (coding.must or device.type == "cuda"):
        vectors = 1 if coding.decay is None else 2
    try:
        fit = fit_device(
            spec,
            InnerConfig.from_table(setup.inner),
            device,
            micro_batch=setup.micro_batch,
            limit=setup.options.memory,
            shards=shards,
            encoding_vectors=vectors,
            snapshot_share=1 / setup.fragments if setup.frozen else 0.0,
            in_flight=in_flight,
            is_packed=DataConfig.from_table(setup.data).is_packed,
            precision=setup.options.precision,
            is_batch_variable=setup.options.is_batch_variable,
        )
    except DoesNotFit as error:
        if has_trained:
            raise torch.OutOfMemoryError(f"out of memory: {error}") from None
        raise ResourceError(str(error)) from None
    cap_allocator(device, fit.capacity)
    is_crowded = vectors > fit.settings.encoding_vectors
    return fit, f"{device} has no room for the {4 * vectors} bytes per parameter that it takes" if is_crowded else ""


def stage_learner(
    setup: Setup,
    device: torch.device,
    host: NDArray[np.float32],
    samples: Samples | None,
    *,
    shape: StepShape,
    activations: Activations,
    in_flight: int,
    has_trained: bool,
    on_notice: Callable[[str], None],
    recompute: bool = False,
    on_compile: Callable[[], None] = lambda: None,
) -> StageLearner:
    """Return the learner of the stage that ``setup`` names. This raises the errors of :func:`fit_trainer`.

    With ``recompute``, it keeps as few activations as it can, because an earlier child has died for lack of memory.
    """
    spec = spec_of(read_model_table(setup.model))
    assert isinstance(spec, StagedSpec)
    setup = msgspec.structs.replace(setup, micro_batch=shape.micro_batch)
    fit, _ = fit_trainer(setup, spec, device, has_trained=has_trained, in_flight=in_flight)
    if recompute:
        fit = replace(fit, settings=replace(fit.settings, checkpointing=True, recompute=fit.settings.in_flight > 1))
    progress = partial(progress_of_run, inner_steps=setup.inner_steps, rounds=setup.rounds, fragments=setup.fragments)
    return StageLearner(
        spec,
        InnerConfig.from_table(setup.inner),
        shape,
        ActivationCodec(activations),
        host,
        device=device,
        progress=progress,
        samples=samples,
        options=setup.options,
        fit=fit,
        on_notice=on_notice,
        on_compile=on_compile,
    )
