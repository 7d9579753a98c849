"""Which models can keep the examples of one sequence apart. This module does not import torch.

They are a tested list, because the answer is signed into the manifest. A probe would need torch, and would pass a
hybrid model whose test layers happen to be attention.
"""

from collections.abc import Mapping
from typing import Any

from .config import AnyModelConfig, HFModelConfig, ModelConfig
from .files import folder_of, read_settings

HYBRID = ("lara_mini", "lfm2", "lfm2_moe", "lfm3", "olmo_hybrid", "qwen3_5_moe_text", "qwen3_5_text", "qwen3_next")
"""The families whose convolutions and linear attention get the positions too (see :mod:`.huggingface.hybrid`)."""
ISOLATING = (
    "apertus", "arcee", "codegen", "cohere", "cohere2", "deepseek_v2", "deepseek_v3", "ernie4_5", "ernie4_5_moe",
    "exaone4", "falcon", "flex_olmo", "gemma", "gemma2", "gemma3_text", "gemma4_text", "glm", "glm4", "glm4_moe",
    "gpt2", "gpt_bigcode", "gpt_neox", "gpt_oss", "gptj", "granite", "granitemoe", "granitemoeshared", "helium",
    "hunyuan_v1_dense", "hunyuan_v1_moe", "jetmoe", "llama", "minimax_m2", "ministral", "ministral3", "mistral",
    "mixtral", "nemotron", "olmo", "olmo2", "olmo3", "olmoe", "opt", "persimmon", "phi", "phi3", "phimoe", "qwen2",
    "qwen2_moe", "qwen3", "qwen3_moe", "seed_oss", "smollm3", "stablelm", "starcoder2", "vaultgemma", *HYBRID,
)  # fmt: skip
"""The ``model_type`` values for which transformers derives both the positions and every attention mask from
``position_ids``, and in which nothing else mixes examples. A test compares each with separate examples."""
NEED_MASK = ("falcon", "nemotron", "phimoe", "qwen2_moe", "stablelm")
"""Those among them that call torch's attention, but tell it neither the boundaries of examples nor their sliding
window. The same test compares the others with ``varlen_attn``."""
MULTIMODAL = ("gemma3", "gemma4", "llava", "mistral3", "qwen3_5", "qwen3_5_moe")
"""The multimodal types that isolate examples if their language model does."""


def can_isolate(config: AnyModelConfig) -> bool:
    """Return whether a sequence may hold several examples. Only the pinned ``config.json`` is read."""
    if not isinstance(config, HFModelConfig):
        return isinstance(config, ModelConfig)
    return is_isolating(read_settings(folder_of(config.pins()["config"]) / "config.json", "the model's config.json"))


def is_isolating(settings: Mapping[str, Any]) -> bool:
    """Return :func:`can_isolate` for the contents of a ``config.json``."""
    if settings.get("model_type") in MULTIMODAL:
        text = settings.get("text_config")
        return isinstance(text, Mapping) and is_isolating(text)
    return settings.get("model_type") in ISOLATING and not settings.get("alibi")  # ALiBi ignores ``position_ids``.


def is_hybrid(settings: Mapping[str, Any]) -> bool:
    """Return whether the language model of a ``config.json`` is one of :data:`HYBRID`."""
    return (settings.get("text_config") or settings).get("model_type") in HYBRID
