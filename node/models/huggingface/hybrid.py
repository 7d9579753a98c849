"""The layers that hybrid models have beside attention: short convolutions, and linear attention (arXiv:2412.06464).

transformers would use the kernels of flash-linear-attention whenever they are installed, and keeps packed examples
apart only with those and with a further package. Here a pass uses them only if it asks to, so that a trainer can check
them first. Examples are kept apart by their positions alone, in the same way with and without the kernels.
"""

import functools
import importlib
import inspect
import sys
from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

POSITIONS = "example_positions"
"""The argument of a model's call that reaches these layers with :attr:`..device_batch.DeviceBatch.positions`."""
KERNELS = "use_linear_kernels"
"""The argument that asks for the kernels."""
RULES = {
    "torch_chunk_gated_delta_rule": ("fla.ops.gated_delta_rule", "chunk_gated_delta_rule"),
    "chunk_kimi_delta_attention": ("fla.ops.kda", "chunk_kda"),
}
"""The functions that compute linear attention in a model's source file, with the module and name of each kernel."""
DECODING_RULES = ("torch_recurrent_gated_delta_rule", "recurrent_kimi_delta_attention")
"""Those for a single new token, which training does not call."""
CONVOLUTION = "causal_conv1d_fn"
FORGET = -30.0
"""The logarithm of the state's decay at the start of an example. It leaves 1e-13 of what came before."""


def equip_hybrid(model: nn.Module) -> bool:
    """Make a model understand :data:`POSITIONS` and :data:`KERNELS`. Return whether it has linear attention."""
    sources = {type(module).__module__ for module in model.modules()}
    found = [_equip(source) for source in sources if source.startswith("transformers.models.")]
    return any(found)


@functools.cache
def _equip(source: str) -> bool:
    functions = vars(sys.modules[source])
    if CONVOLUTION in functions:
        functions[CONVOLUTION] = _with_positions(functions[CONVOLUTION])
    for name in functions.keys() & DECODING_RULES:
        functions[name] = _plain(functions[name])
    for name in functions.keys() & RULES:
        functions[name] = _rule(_plain(functions[name]), RULES[name])
    return bool(functions.keys() & RULES)


def _plain(function: Any) -> Callable[..., Any]:
    """Return the torch code within transformers' choice of an implementation."""
    return inspect.unwrap(function)


def _with_positions(original: Callable[..., Tensor]) -> Callable[..., Tensor]:
    def convolution(
        values: Tensor, weight: Tensor, bias: Tensor | None = None, activation: str | None = None, **options: Any
    ) -> Tensor:
        from transformers.activations import ACT2FN

        positions = options.pop(POSITIONS, None)
        if positions is None:
            return original(values, weight, bias, activation=activation, **options)
        mixed = _convolve_within(values.mT, weight, bias, positions).mT
        return mixed if activation is None else ACT2FN[activation](mixed)

    return convolution


def _convolve_within(values: Tensor, weight: Tensor, bias: Tensor | None, positions: Tensor) -> Tensor:
    """Mix each token of ``values`` [batch, time, channels] with those before it in its example.

    ``weight`` is [channels, taps], and its last tap is that of the token itself.
    """
    *earlier, own = weight.to(values.dtype).unbind(1)
    mixed = values * own
    padded = F.pad(values, (0, 0, len(earlier), 0))
    for start, tap in enumerate(earlier):
        is_within = positions >= len(earlier) - start
        mixed = mixed.addcmul(padded[:, start : start + values.shape[1]] * is_within[..., None], tap)
    return mixed if bias is None else mixed + bias.to(values.dtype)


def _rule(plain: Callable[..., Any], kernel: tuple[str, str]) -> Callable[..., Any]:
    # The compiler would unroll the loop over the chunks, again for each length.
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def compute(*tensors: Tensor, use_kernel: bool, **options: Any) -> Any:
        if use_kernel:
            return getattr(importlib.import_module(kernel[0]), kernel[1])(*tensors, **options)
        if tensors[0].is_cuda and torch.is_grad_enabled():  # It would keep several times as much as the kernel.
            return checkpoint(plain, *tensors, use_reentrant=False, preserve_rng_state=False, **options)
        return plain(*tensors, **options)

    def rule(query: Tensor, key: Tensor, value: Tensor, g: Tensor, beta: Tensor, **options: Any) -> Any:
        positions = options.get(POSITIONS)
        if positions is not None:
            g = g.masked_fill((positions == 0)[..., None], FORGET)
        known = ("initial_state", "output_final_state", "use_qk_l2norm_in_kernel")
        settings = {name: options[name] for name in known if name in options}
        return compute(query, key, value, g=g, beta=beta, use_kernel=options.get(KERNELS, False), **settings)

    return rule
