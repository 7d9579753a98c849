"""Finds out which tensors of a transformers model get weight decay, which Muon updates, and which are experts.

The shape does not tell. Mamba's ``A_log``, the biases of gpt-oss's experts and Cohere's norms of the attention heads
have two dimensions too.
"""

import re
from collections.abc import Collection, Mapping
from typing import NamedTuple

from torch import nn

_NO_WEIGHT = re.compile(r"bias|layernorm|rmsnorm|(^|\.|_)norm($|\.)|(^|\.)a_log$")
"""The names that transformers' ``Trainer`` exempts from weight decay, and the rates at which a state space forgets,
which Mamba's authors exempt (arXiv:2312.00752). Decay would pull those to one value."""


class TensorKinds(NamedTuple):
    """The ``decayed`` and the ``matrices`` of a :class:`..network.Network`."""

    decayed: frozenset[str]
    matrices: dict[str, tuple[int, ...]]


def tensor_kinds(model: nn.Module, named: Mapping[str, nn.Parameter], embeddings: Collection[str]) -> TensorKinds:
    """Return the kinds of the trained parameters ``named`` of ``model``. ``embeddings`` are neither of the two."""
    paths = {parameter: path for path, parameter in model.named_parameters()}
    decayed = set()
    matrices: dict[str, tuple[int, ...]] = {}
    for name, parameter in named.items():
        if name in embeddings or parameter.dim() < 2:
            continue
        path, _, attribute = paths[parameter].rpartition(".")
        module = model.get_submodule(path)
        is_linear = isinstance(module, nn.Linear) and attribute == "weight"
        if is_linear or _is_weight(name, parameter, module):
            decayed.add(name)
            # GPT-2's layers and most routers are no nn.Linear. Convolutions and stacks of experts have more dimensions.
            if attribute == "weight" and parameter.dim() == 2:
                matrices[name] = (len(parameter),)
    return TensorKinds(frozenset(decayed), matrices)


def _is_weight(name: str, parameter: nn.Parameter, module: nn.Module) -> bool:
    """Return whether a parameter of ``module`` mixes its inputs, instead of scaling or shifting each of them."""
    is_norm = type(module).__name__.endswith("Norm")
    is_vector = max(parameter.shape) == parameter.numel()  # RWKV's shares of the previous token are [1, 1, width].
    return not (is_norm or is_vector or _NO_WEIGHT.search(name.lower()))


def expert_stacks(model: nn.Module) -> list[tuple[nn.Module, str]]:
    """Return the module and the name of each tensor of experts that transformers multiplies with ``grouped_mm``.

    A few families, such as Llama 4 and DBRX, have code of their own for their experts, and so none of these.
    """
    return [
        (module, name)
        for module in model.modules()
        if hasattr(module, "is_transposed") and hasattr(module, "has_gate")
        for name in ("gate_up_proj" if module.has_gate else "up_proj", "down_proj")
    ]
