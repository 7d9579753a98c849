"""Holds a frozen model in NF4 (arXiv:2305.14314), with the kernels of bitsandbytes.

transformers quantizes only linear layers, and only from unquantized files. Here it loads a model as usual, undoing any
FP8 or MXFP4, and each weight is quantized at the moment at which it would enter the model. The RAM thus holds one
weight at a time. The linear layers get the same bits as with ``BitsAndBytesConfig``.
"""

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import torch
from bitsandbytes.functional import dequantize_4bit
from bitsandbytes.nn import Linear4bit, Params4bit
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from transformers import BitsAndBytesConfig
from transformers.integrations import moe
from transformers.quantizers.quantizer_bnb_4bit import Bnb4BitHfQuantizer

from ..spec import DEQUANTIZED_AT_ONCE
from .tensor_kinds import expert_stacks
from .tested_release import unsuitable_transformers


class Quantizer:
    """Quantizes one model. Call :meth:`choose` before its weights arrive, and :meth:`finish` afterwards.

    Args:
        device: Where the model will be.
        dtype: The type in which the linear layers compute.
        takes_experts: Whether the :func:`.tensor_kinds.expert_stacks` are quantized too.
    """

    def __init__(self, device: torch.device, dtype: torch.dtype, *, takes_experts: bool) -> None:
        self._device, self._takes_experts = device, takes_experts
        settings = BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=dtype, bnb_4bit_use_double_quant=True
        )
        self._of_transformers: Any = Bnb4BitHfQuantizer(settings, pre_quantized=False)
        self._modules: set[nn.Module] = set()
        self._layers: dict[nn.Module, Any] = {}
        """The 4-bit layer that will replace each linear one."""
        self._stacks: dict[tuple[nn.Module, str], PackedExperts | None] = {}

    def choose(self, model: Any) -> None:
        """Note what to quantize in a model that is still empty."""
        plain = dict(model.named_modules())
        self._of_transformers.preprocess_model(model, device_map=None)
        for name, layer in list(model.named_modules()):
            if isinstance(layer, Linear4bit):
                # On a CPU with AVX-512 BF16, bitsandbytes would repack the layer during the first evaluation. That
                # fails for some shapes, rounds the scales, and leaves a layer through which no gradient flows.
                layer.support_avx512bf16_for_cpu = False
                self._layers[plain[name]] = layer
                model.set_submodule(name, plain[name])  # transformers checks the files against this one's shape.
        self._modules = set(plain.values())
        if self._takes_experts:
            self._stacks = dict.fromkeys(expert_stacks(model))

    @contextlib.contextmanager
    def intercepting(self) -> Iterator[None]:
        """Move each parameter that the model gets to the device, and quantize it if it was chosen."""
        with register_module_parameter_registration_hook(self._take):  # type: ignore[arg-type]
            yield

    def _take(self, module: Any, name: str, values: nn.Parameter) -> nn.Parameter | None:
        if module not in self._modules or values.is_meta:
            return None
        if name == "weight" and module in self._layers:
            is_transposed = not isinstance(module, nn.Linear)  # GPT-2's layers are.
            self._layers[module].weight = _quantized(values, self._device, is_transposed=is_transposed)
        elif (module, name) in self._stacks:
            self._stacks[module, name] = PackedExperts(values, self._device, is_transposed=module.is_transposed)
        else:
            values.data = values.data.to(self._device)
            return None
        empty = getattr(module, name)
        empty._is_hf_initialized = True
        return empty

    def finish(self, model: Any) -> None:
        """Put the quantized weights into a model that has got all of its own."""
        for name, module in list(model.named_modules()):
            if module in self._layers:
                self._layers[module].bias = module.bias
                model.set_submodule(name, self._layers[module])
        for (module, name), packed in self._stacks.items():
            delattr(module, name)
            module.add_module(name, packed)
        if self._stacks:
            _let_stacks_multiply()
            model.set_experts_implementation("grouped_mm")
        model.to(self._device)
        self._of_transformers.postprocess_model(model)


def _quantized(values: Tensor, device: torch.device, *, is_transposed: bool) -> Params4bit:
    """Return matrices in 4 bits, with one row for each output."""
    values = values.detach().to(device)
    rows = values.mT if is_transposed else values
    return Params4bit(rows.contiguous(), requires_grad=False, compress_statistics=True, quant_type="nf4").to(device)


class PackedExperts(nn.Module):
    """One matrix of all experts of a layer, in pieces of whole experts. Only one piece is dequantized at a time.

    With the parametrization of bitsandbytes, autograd would keep all of them dequantized for the backward pass.
    """

    def __init__(self, values: Tensor, device: torch.device, *, is_transposed: bool) -> None:
        super().__init__()
        experts_in_piece = max(DEQUANTIZED_AT_ONCE // values[0].numel(), 1)
        pieces = values.detach().split(experts_in_piece)
        self.sizes = [len(piece) for piece in pieces]
        """The number of experts in each piece."""
        self.pieces = nn.ParameterList(_quantized(piece, device, is_transposed=is_transposed) for piece in pieces)

    # The rows of a piece depend on the routing.
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def forward(self, rows: Tensor, ends: Tensor) -> Tensor:
        """Apply each expert to its ``rows``, which are sorted by expert. ``ends`` says where those of each one end."""
        if torch.is_autocast_enabled(rows.device.type):
            rows = rows.to(torch.get_autocast_dtype(rows.device.type))
        return _Product.apply(rows, ends, self)  # type: ignore[no-untyped-call]

    def multiply(self, rows: Tensor, ends: Tensor, *, is_backward: bool) -> Tensor:
        """Return the product of the rows with their experts' matrices, or with the transposed ones."""
        products = []
        start = 0
        for piece, piece_ends in zip(self.pieces, ends.split(self.sizes), strict=True):
            stop = len(rows) if piece is self.pieces[-1] else int(piece_ends[-1])
            if stop > start:
                matrices = dequantize_4bit(piece.data, piece.quant_state).to(rows.dtype)
                matrices = matrices if is_backward else matrices.mT
                products.append(moe._grouped_mm(rows[start:stop], matrices, piece_ends - start))
                del matrices
            start = stop
        return torch.cat(products)


class _Product(torch.autograd.Function):
    """Dequantizes the experts again in the backward pass, and so keeps nothing but the routing."""

    @staticmethod
    def forward(context: Any, rows: Tensor, ends: Tensor, experts: PackedExperts) -> Tensor:
        context.ends, context.experts = ends, experts
        return experts.multiply(rows, ends, is_backward=False)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        return context.experts.multiply(gradient.contiguous(), context.ends, is_backward=True), None, None


@functools.cache
def _let_stacks_multiply() -> None:
    """Make transformers call a :class:`PackedExperts` that it finds in place of a tensor."""
    original = getattr(moe, "_grouped_linear", None)
    if original is None:
        raise unsuitable_transformers("hold experts in 4 bits")

    def linear(rows: Tensor, weight: Any, ends: Tensor, bias: Tensor | None = None, **options: Any) -> Tensor:
        if not isinstance(weight, PackedExperts):
            return original(rows, weight, ends, bias, **options)
        product = weight(rows, ends)
        return product if bias is None else product.add_(bias)

    vars(moe)["_grouped_linear"] = linear
