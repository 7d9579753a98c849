"""Selects the :class:`.spec.ModelSpec` for a ``[model]`` table."""

from __future__ import annotations

from .builtin import BuiltinSpec
from .config import AnyModelConfig, ModelConfig
from .huggingface.hf import HFSpec
from .huggingface.lora import LoraSpec
from .module import ModuleSpec
from .module_config import ModuleConfig
from .spec import ModelSpec
from .staged import StagedSpec


def spec_of(config: AnyModelConfig) -> ModelSpec:
    """Return the model that ``config`` describes. No file is read until the model is used."""
    if not isinstance(config, ModuleConfig) and config.cuts is not None:
        return StagedSpec(config)
    if isinstance(config, ModelConfig):
        return BuiltinSpec(config)
    if isinstance(config, ModuleConfig):
        return ModuleSpec(config)
    return HFSpec(config) if config.lora_rank is None else LoraSpec(config)
