"""Tiny models of the Hugging Face model families."""

import torch
import transformers

from tests.support import tiny_models

TEXT = {"vocab_size": 300, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "head_dim": 16}
VISION = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
MAMBA2 = {"mamba_n_heads": 4, "mamba_d_head": 16, "mamba_d_state": 4, "mamba_chunk_size": 8}
LINEAR = {"layer_types": ["linear_attention", "full_attention"], "linear_key_head_dim": 8, "linear_value_head_dim": 8}
FAMILIES = {
    "mamba": {"vocab_size": 300, "hidden_size": 32, "num_hidden_layers": 2, "state_size": 4},
    "falcon_h1": TEXT | MAMBA2 | {"mamba_d_ssm": 64},
    "jamba": TEXT | {"attn_layer_period": 2, "attn_layer_offset": 1, "num_experts": 2, "mamba_d_state": 4},
    "mixtral": TEXT | {"num_local_experts": 4},
    "mistral3": {
        "text_config": TEXT | {"model_type": "mistral"},
        "vision_config": VISION | {"model_type": "pixtral", "head_dim": 8},
    },
    "gemma3": {"text_config": TEXT, "vision_config": VISION, "mm_tokens_per_image": 4},
    "qwen3_5": {
        "text_config": TEXT | LINEAR,
        "vision_config": {
            "depth": 1,
            "hidden_size": 16,
            "intermediate_size": 32,
            "num_heads": 2,
            "out_hidden_size": 32,
        },
    },
}


def write(folder, family):
    config = transformers.AutoConfig.for_model(family, **FAMILIES[family])
    has_towers = "text_config" in FAMILIES[family]
    torch.manual_seed(1)
    loader = transformers.AutoModelForMultimodalLM if has_towers else transformers.AutoModelForCausalLM
    loader.from_config(config).save_pretrained(folder)
    if has_towers:
        (folder / "preprocessor_config.json").write_text('{"image_processor_type": "Gemma3ImageProcessor"}')
    return tiny_models.write_tokenizer(folder)
