"""The time that a card takes for the parts of a step, from their operations and the bytes that they move.

Matrix products wait for the card's arithmetic, and everything between them for its memory, so the two times add up.
The products grow with the square of the width and the bytes with the width. A narrow model therefore reaches less of a
card's peak, above all on an H100, whose arithmetic is fast beside its memory.

``python -m bench.plan speeds`` compares the result with published measurements.
"""

import math
from dataclasses import replace

from atoll.node.sizing.shape import ModelShape
from atoll.node.sizing.step_time import computed_tokens
from atoll.protocol.rules.inner_optimizers import inner_optimizer

from .gpus import Gpu

SLOWEST, FASTEST = 0.75, 1.25
"""The range of a card's real speed, as a multiple of the calculated one. It covers the published measurements."""
REACHED_BANDWIDTH = 0.8
"""The assumed share of a memory's bandwidth that a kernel reaches."""
BLOCK_TRAFFIC = 400
"""The bytes that a token moves in device memory outside the matrix products, for each unit of width in each layer.

Counted for the uncompiled forward and backward pass by ``python -m bench.plan traffic``.
"""
NORM_TRAFFIC = 20
"""The same for each value of a further norm, such as QK-norm."""
FUSED = 0.5
"""The share of those bytes that a compiled block still moves. It is fitted to the published measurements."""
LOGIT_TRAFFIC = 8
"""The bytes for each logit. A compiled loss writes and reads it in 16 bits, and then its gradient."""
TRAINED_TRAFFIC = 16
"""The bytes for each trained weight in a pass: 6 to cast it to 16 bits, and 10 to add to its float32 gradient."""
UNPACKING_TRAFFIC = 2.5
"""The further bytes for each use of a weight in ``nf4``, which is read in 4 bits and written in 16."""
UPDATE_TRAFFIC = 28
"""The bytes for each trained weight in an update: AdamW reads four float32 values, and writes three."""


def passes(shape: ModelShape, repeats: int) -> int:
    """Return the cost of training on a sequence, in forward passes. Frozen weights need no gradients."""
    return (2 if shape.frozen else 3) + repeats


def forward_operations(whole: ModelShape, stage: ModelShape) -> float:
    """Return the floating-point operations of one sequence's forward pass through a stage or the whole model."""
    weights = stage.total - stage.embeddings  # The input embedding is only looked up, and the head counts below.
    if whole.experts:  # A token meets only its own experts, whose widths add up to ``ffn``.
        weights -= stage.layers * max(whole.experts // whole.layers - 3 * whole.width * whole.ffn, 0)
    tokens = computed_tokens(stage)
    return (2 * weights + 2 * stage.layers * stage.width * tokens) * tokens + 2 * stage.width * _logits(stage)


def sequence_seconds(whole: ModelShape, stage: ModelShape, gpu: Gpu, repeats: int) -> float:
    """Return what a sequence adds to a pass through ``stage``, whose forward pass is repeated so many times."""
    operations = passes(stage, repeats) * forward_operations(whole, stage)
    in_block = FUSED * (BLOCK_TRAFFIC * stage.width + NORM_TRAFFIC * stage.extra_norms) * (1 + repeats / 3)
    traffic = in_block * stage.layers * computed_tokens(stage) + LOGIT_TRAFFIC * _logits(stage)
    return _seconds(gpu, operations, traffic)


def weights_seconds(stage: ModelShape, gpu: Gpu, repeats: int) -> float:
    """Return what a pass takes for the weights, however few tokens it has."""
    for_each_use = 2 + UNPACKING_TRAFFIC if stage.frozen_dtype == "nf4" else 2
    return _seconds(gpu, 0, TRAINED_TRAFFIC * stage.trained + for_each_use * (2 + repeats) * stage.frozen)


def update_seconds(stage: ModelShape, gpu: Gpu, optimizer: str) -> float:
    """Return the time of the optimizer's update. Adapters are too narrow for Muon's products to count."""
    operations = 0 if stage.frozen else inner_optimizer(optimizer).operations * stage.width * stage.trained
    return _seconds(gpu, operations, UPDATE_TRAFFIC * stage.trained)


def tokens_per_second(
    shape: ModelShape, gpu: Gpu, *, batch: int, micro_batch: int, optimizer: str, repeats: int
) -> float:
    """Return the speed of one card with known settings, for comparing it with a measurement."""
    seconds = batch * sequence_seconds(shape, shape, gpu, repeats)
    seconds += math.ceil(batch / micro_batch) * weights_seconds(shape, gpu, repeats)
    seconds += update_seconds(shape, gpu, optimizer)
    return batch * shape.context / seconds


def with_speed(gpu: Gpu, factor: float) -> Gpu:
    """Return a card that does everything ``factor`` times as fast."""
    return replace(gpu, sustained=factor * gpu.sustained, bandwidth=factor * gpu.bandwidth)


def _seconds(gpu: Gpu, operations: float, traffic: float) -> float:
    return operations / (gpu.sustained * gpu.tflops * 1e12) + traffic / (REACHED_BANDWIDTH * gpu.bandwidth)


def _logits(stage: ModelShape) -> float:
    """Return the mean number of logits of a sequence."""
    return stage.vocab * stage.context * stage.fill * stage.scored
