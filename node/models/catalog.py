"""Selects the :class:`.spec.ModelSpec` for a ``[model]`` table."""

from __future__ import annotations

from .builtin import BuiltinSpec
from .config import AnyModelConfig, ModelConfig
from .hf import HFSpec
from .lora import LoraSpec
from .spec import ModelSpec


def spec_of(config: AnyModelConfig) -> ModelSpec:
    """Return the model that ``config`` describes. No file is read until the model is used."""
    if isinstance(config, ModelConfig):
        return BuiltinSpec(config)
    return HFSpec(config) if config.lora_rank is None else LoraSpec(config)
