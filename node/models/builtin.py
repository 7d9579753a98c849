"""The built-in transformer as a :class:`.spec.ModelSpec`. It is exported as a Llama or a Qwen3."""

from functools import cached_property
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from atoll.protocol.base.units import several
from atoll.protocol.diloco.initial_weights import TensorSpec

from .config import ModelConfig
from .spec import Floats, ModelSpec
from .tensor_specs import EMBEDDINGS, layer_sizes, tensor_specs

if TYPE_CHECKING:
    import torch

    from .network import Network


class BuiltinSpec(ModelSpec):
    """The model of :mod:`.transformer`."""

    config: ModelConfig

    def __init__(self, config: ModelConfig) -> None:
        self.config = config

    @cached_property
    def layers(self) -> list[list[TensorSpec]]:
        tensors = iter(tensor_specs(self.config))
        return [list(islice(tensors, len(sizes))) for sizes in layer_sizes(self.config)]

    @property
    def embeddings(self) -> frozenset[str]:
        return EMBEDDINGS

    @property
    def vocabulary(self) -> int:
        return self.config.vocab

    @property
    def summary(self) -> str:
        config = self.config
        layers = several(config.layers, "layer")
        heads = several(config.heads, "head")
        return f"{layers} of width {config.width}, {heads}, context {config.context}"

    def build(self, flat: torch.Tensor, frozen_dtype: torch.dtype | None = None) -> Network:
        from .transformer import Transformer

        return Transformer(self.config, flat)

    def export(self, params: Floats, folder: Path, *, merge: bool = False, dtype: str = "float32") -> float:
        import torch
        from safetensors.torch import save_file
        from transformers import LlamaConfig, Qwen3Config

        config = self.config
        config_class = Qwen3Config if config.has_qk_norm else LlamaConfig
        config_class(
            architectures=["Qwen3ForCausalLM" if config.has_qk_norm else "LlamaForCausalLM"],
            vocab_size=config.vocab,
            hidden_size=config.width,
            intermediate_size=config.ffn,
            num_hidden_layers=config.layers,
            num_attention_heads=config.heads,
            num_key_value_heads=config.kv_heads,
            head_dim=config.width // config.heads,
            max_position_embeddings=config.context,
            rms_norm_eps=1e-5,
            rope_parameters={"rope_type": "default", "rope_theta": float(config.rope_theta)},
            tie_word_embeddings=config.tied,
            bos_token_id=None,
            eos_token_id=None,
            dtype=dtype,
        ).save_pretrained(folder)
        renamed = self._renamed(self.unflatten(params))
        rounded = {name: torch.from_numpy(values).to(getattr(torch, dtype)) for name, values in renamed.items()}
        save_file(rounded, folder / "model.safetensors", {"format": "pt"})
        return 0.0

    def _renamed(self, own: dict[str, Floats]) -> dict[str, Floats]:
        """Return the tensors with the names of transformers, and split the ones that stack several matrices."""
        config = self.config
        keys = config.width // config.heads * config.kv_heads
        renamed = {"model.embed_tokens.weight": own["embedding"], "model.norm.weight": own["norm"]}
        if not config.tied:
            renamed["lm_head.weight"] = own["head"]
        for i in range(config.layers):
            query, key, value = np.split(own[f"layers.{i}.qkv"], [config.width, config.width + keys])
            gate, up = np.split(own[f"layers.{i}.gate_up"], 2)
            layer = {
                "input_layernorm": own[f"layers.{i}.attention_norm"],
                "self_attn.q_proj": query,
                "self_attn.k_proj": key,
                "self_attn.v_proj": value,
                "self_attn.o_proj": own[f"layers.{i}.out"],
                "post_attention_layernorm": own[f"layers.{i}.ffn_norm"],
                "mlp.gate_proj": gate,
                "mlp.up_proj": up,
                "mlp.down_proj": own[f"layers.{i}.down"],
            }
            if config.has_qk_norm:
                layer["self_attn.q_norm"] = own[f"layers.{i}.query_norm"]
                layer["self_attn.k_norm"] = own[f"layers.{i}.key_norm"]
            renamed |= {f"model.layers.{i}.{name}.weight": tensor for name, tensor in layer.items()}
        return renamed
