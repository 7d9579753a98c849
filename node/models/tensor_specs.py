"""The names, shapes and initial distributions of the built-in model's tensors. This module does not import torch."""

import math

from atoll.protocol.diloco.initial_weights import TensorSpec, elements

from .config import ModelConfig

EMBEDDINGS = frozenset({"embedding", "head"})
"""The tensors that are indexed by token."""
ONE_THREAD_BELOW = 2_000_000
"""The parameter count below which one CPU thread is faster than several."""
SLOWEST = {"cpu": 5e9, "cuda": 5e11}
"""The lowest assumed speed of a device, in operations per second: a shared CPU core, or an old, shared GPU."""


def longest(device: str, parameters: int, tokens: int) -> float:
    """Return an upper estimate of the seconds that a gradient over ``tokens`` tokens takes.

    It assumes six operations per parameter and token (arXiv:2001.08361).
    """
    return 6 * parameters * tokens / SLOWEST.get(device.partition(":")[0], SLOWEST["cpu"])


def tensor_specs(config: ModelConfig) -> list[TensorSpec]:
    """Return the model's tensors in their order in the flat float32 vector.

    They are ordered by layer, so that a fragment or a stage is a contiguous range. Matrices have shape [out, in]. Norm
    gains start at one. Matrices start from a normal distribution with standard deviation 1/√in, which is divided by
    √(2·layers) for those that write into the residual stream.
    """
    width, dim = config.width, config.width // config.heads
    inner = config.heads * dim
    into_residual = 1.0 / math.sqrt(2 * config.layers)
    specs = [TensorSpec("embedding", (config.vocab, width), "normal", EMBEDDING_STD)]
    for i in range(config.layers):
        specs += [
            TensorSpec(f"layers.{i}.attention_norm", (width,), "ones"),
            TensorSpec(f"layers.{i}.qkv", ((config.heads + 2 * config.kv_heads) * dim, width), "normal", width**-0.5),
            TensorSpec(f"layers.{i}.out", (width, inner), "normal", inner**-0.5 * into_residual),
            TensorSpec(f"layers.{i}.ffn_norm", (width,), "ones"),
            TensorSpec(f"layers.{i}.gate_up", (2 * config.ffn, width), "normal", width**-0.5),
            TensorSpec(f"layers.{i}.down", (width, config.ffn), "normal", config.ffn**-0.5 * into_residual),
        ]
        if config.has_qk_norm:
            specs += [TensorSpec(f"layers.{i}.{name}", (dim,), "ones") for name in ("query_norm", "key_norm")]
    specs.append(TensorSpec("norm", (width,), "ones"))
    if not config.tied:
        specs.append(TensorSpec("head", (config.vocab, width), "normal", 0.5 * width**-0.5))
    return specs


def layer_sizes(config: ModelConfig) -> tuple[tuple[int, ...], ...]:
    """Return the tensor sizes of each layer. The embedding counts as one layer, and the final norm and head as
    another."""
    sizes: dict[str, list[int]] = {}
    for spec in tensor_specs(config):
        layer = ".".join(spec.name.split(".")[:2]) if spec.name.startswith("layers.") else spec.name
        sizes.setdefault("head" if layer == "norm" else layer, []).append(spec.size)
    return tuple(map(tuple, sizes.values()))


EMBEDDING_STD = 0.02
"""The standard deviation of the initial embedding. With RMSNorm, it matters only relative to what the blocks add."""


def count_parameters(config: ModelConfig) -> int:
    """Return the number of elements in the flat vector."""
    return elements(tensor_specs(config))


def matrices(config: ModelConfig) -> list[tuple[str, tuple[int, ...]]]:
    """Return the name of each tensor that Muon updates, with the row counts of the matrices stacked in it."""
    dim = config.width // config.heads
    found: list[tuple[str, tuple[int, ...]]] = []
    for i in range(config.layers):
        kv = config.kv_heads * dim
        found += [
            (f"layers.{i}.qkv", (config.heads * dim, kv, kv)),
            (f"layers.{i}.out", (config.width,)),
            (f"layers.{i}.gate_up", (config.ffn, config.ffn)),
            (f"layers.{i}.down", (config.width,)),
        ]
    return found
