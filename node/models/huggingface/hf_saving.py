"""Saves a trained transformers model in the type that its export should have."""

import math
import re
from collections import Counter
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from atoll.protocol.base.errors import UsageError


def squared_norm(tensor: Tensor) -> float:
    """Return the sum of the squares of a tensor's values."""
    return float(torch.linalg.vector_norm(tensor.detach())) ** 2


def merged(model: Any) -> Any:
    """Return the base of a peft model with the adapters added. Adapted layers that were tied no longer are."""
    uses = Counter(id(parameter) for _, parameter in model.named_parameters(remove_duplicate=False))
    base = model.get_base_model()
    for layer in (module for module in model.modules() if hasattr(module, "base_layer")):
        if uses[id(getattr(layer.base_layer, "weight", None))] > 1:
            layer.base_layer.weight = torch.nn.Parameter(layer.base_layer.weight.detach().clone())
            if layer in (base.get_input_embeddings(), base.get_output_embeddings()):
                base.config.tie_word_embeddings = base.config.get_text_config().tie_word_embeddings = False
    return model.merge_and_unload()


def save_model(model: Any, folder: Path, dtype: str, change: float) -> float:
    """Round a float32 model to ``dtype`` and save it. Parameters that transformers keeps in float32 stay so.

    Args:
        model: The model, which is changed.
        folder: An existing folder.
        dtype: The name of a torch type.
        change: The squared norm of what training has added to the weights.

    Returns:
        The norm of the rounding error, relative to that of the trained change.
    """
    from transformers import GenerationConfig

    kept = [*(model._keep_in_fp32_modules_strict or ())]
    kept += model._keep_in_fp32_modules or () if dtype == "float16" else ()
    error = 0.0
    for name, parameter in model.named_parameters():
        if parameter.is_floating_point() and not any(re.search(part.replace("*", ".*"), name) for part in kept):
            rounded = parameter.data.to(getattr(torch, dtype))
            error += squared_norm(parameter - rounded)
            parameter.data = rounded
    if not math.isfinite(error) and dtype == "float16":
        raise UsageError("some weights are too large for float16; export with --dtype bfloat16 or --dtype float32")
    for key in model.config.sub_configs:
        if (part := getattr(model.config, key, None)) is not None:
            part.dtype = dtype
    # transformers refuses to save some sampling settings that it loads, so the caller copies the base's own file.
    model.generation_config = GenerationConfig.from_model_config(model.config)
    model.save_pretrained(folder)
    model.config.dtype = dtype  # save_pretrained() takes the type of the first parameter.
    model.config.save_pretrained(folder)
    return math.sqrt(error / change) if change else 0.0
