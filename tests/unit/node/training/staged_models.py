"""Tiny pretrained models that can be cut into stages."""

import torch
import transformers

from atoll.node.models.config import read_model_table
from atoll.node.models.staged import FAMILIES
from atoll.organiser.drafts.model_pins import new_model_settings
from atoll.organiser.drafts.stage_drafts import cut_model
from tests.support import tiny_models

EXPERTS = {"router_aux_loss_coef": 0.5}
SETTINGS = {
    "gemma2": {"final_logit_softcapping": 0.5, "attn_logit_softcapping": 0.5},
    "gemma3_text": {"final_logit_softcapping": 0.5},
    "granitemoe": EXPERTS | {"embedding_multiplier": 3.0, "logits_scaling": 2.0},
    "qwen3_moe": EXPERTS | {"mlp_only_layers": [0, 3]},  # The first and the last stage have no experts.
    **dict.fromkeys(("mixtral", "qwen2_moe", "olmoe", "gpt_oss"), EXPERTS),
}


def write(folder, family, *, dtype=torch.float32, **more):
    """Write a model of four layers in several files. Every other family has tied embeddings."""
    more = {"tie_word_embeddings": FAMILIES.index(family) % 2 == 0, "initializer_range": 0.1} | more
    config = tiny_models.any_config(family, num_hidden_layers=4, **SETTINGS.get(family, {}) | more)
    torch.manual_seed(1)
    transformers.AutoModelForCausalLM.from_config(config).to(dtype).save_pretrained(folder, max_shard_size="60kB")
    return tiny_models.write_tokenizer(folder)


def cut(folder, **more):
    table = {"source": "hf", "name": str(folder), "context": 16, "cuts": "1,3"} | more
    return read_model_table(cut_model(new_model_settings(table) | table, 3))
