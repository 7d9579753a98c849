"""Finds the language model within a multimodal transformers model, which also has towers for images or sound."""

import inspect
import re
from typing import Any

from torch import nn


def is_multimodal(config: Any) -> bool:
    """Return whether a transformers configuration describes a causal language model with towers that it can omit."""
    import transformers

    classes = transformers.MODEL_FOR_MULTIMODAL_LM_MAPPING
    if "text_config" not in config.sub_configs or type(config) not in classes:
        return False
    text = config.get_text_config()
    if config.is_encoder_decoder or text.is_encoder_decoder:
        return False
    if getattr(text, "use_bidirectional_attention", None) in (True, "all"):
        return False
    kind = classes[type(config)]
    if not issubclass(kind, transformers.GenerationMixin) or kind.main_input_name != "input_ids":
        return False
    inputs = inspect.signature(kind.forward).parameters
    required = {key for key, p in inputs.items() if p.default is p.empty and p.kind is p.POSITIONAL_OR_KEYWORD}
    return "input_ids" in inputs and required <= {"self", "input_ids"}


def language_modules(model: Any) -> tuple[str, str]:
    """Return the names of the language model's body and of its output head."""
    names = {module: name for name, module in model.named_modules()}
    embedding = names[model.get_input_embeddings()]
    body = max((name for name in _submodels(model) if embedding.startswith(f"{name}.")), key=len)
    return body, names[model.get_output_embeddings()]


def outside_language_model(model: Any) -> str:
    """Return a regular expression for the names of the modules and parameters that are not the language model's."""
    return rf"(?!({'|'.join(map(re.escape, language_modules(model)))})(\.|$)).*"


def remove_towers(model: Any) -> None:
    """Free the memory of the towers, which text does not pass through."""
    body = language_modules(model)[0]
    outside = outside_language_model(model)
    for name in reversed(_submodels(model)):
        if re.fullmatch(outside, name) and not body.startswith(f"{name}."):
            model.set_submodule(name, nn.Identity())


def name_in_whole(name: str, own: tuple[str, str], whole: tuple[str, str]) -> str:
    """Translate a name in a text-only class to the multimodal class, given the :func:`language_modules` of both."""
    for old, new in zip(own, whole, strict=True):
        if f"{name}.".startswith(f"{old}."):
            return new + name.removeprefix(old)
    return name


def _submodels(model: Any) -> list[str]:
    from transformers import PreTrainedModel

    return [name for name, module in model.named_modules() if name and isinstance(module, PreTrainedModel)]
