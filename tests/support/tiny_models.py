"""Tiny Hugging Face models and a tokenizer, built locally so that tests download nothing."""

import random

import torch

WORDS = ["reef", "tide", "lagoon", "sailor", "watches", "crosses", "finds", "quiet", "small", "island", "boat", "the"]
VOCAB = 300
POSITIONS = 64
HYBRID_LAYERS = ("linear_attention", "conv")


def sentences(count, seed=0):
    chance = random.Random(seed)
    return "".join(" ".join(chance.choices(WORDS, k=8)) + ".\n" for _ in range(count))


def write_tokenizer(folder, size=VOCAB - 10):
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
    from transformers import PreTrainedTokenizerFast

    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer, backend.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=size, special_tokens=["<|endoftext|>"], initial_alphabet=alphabet, show_progress=False
    )
    backend.train_from_iterator([sentences(200)], trainer)
    PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<|endoftext|>").save_pretrained(folder)
    return folder


def write_model(folder, family="llama", *, tied=True, vocab=VOCAB, dtype=torch.float32, layers=2, **saving):
    """Write a randomly initialised model of that family with a tokenizer, and return its folder."""
    import transformers

    transformers.utils.logging.disable_progress_bar()
    common = {"vocab_size": vocab, "tie_word_embeddings": tied, "bos_token_id": 0, "eos_token_id": 0}
    common |= {"pad_token_id": None} if family in ("phi3", "smollm3") else {}
    if family == "gpt2":
        sizes = {"n_embd": 64, "n_layer": layers, "n_head": 2, "n_positions": POSITIONS}
    else:
        sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": layers, "num_attention_heads": 4}
        sizes |= {"num_key_value_heads": 2, "max_position_embeddings": POSITIONS, "head_dim": 16}
    if family.endswith("moe"):
        sizes |= {"num_experts": 4, "num_experts_per_tok": 1, "moe_intermediate_size": 16}
    config = transformers.AutoConfig.for_model(family, **common, **sizes)
    torch.manual_seed(1)
    transformers.AutoModelForCausalLM.from_config(config).to(dtype).save_pretrained(folder, **saving)
    return write_tokenizer(folder)


def write_corpus(folder):
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "a.txt").write_text(sentences(1500))
    return folder


def any_config(family, **more):
    """Return a tiny configuration of almost any family, with a window of 5 tokens where it can have one."""
    import transformers

    from atoll.node.models.isolation import HYBRID

    kind = transformers.CONFIG_MAPPING[family]
    if "text_config" in kind.sub_configs:
        default = kind()
        text = any_config(default.text_config.model_type, pad_token_id=0, **more).to_dict()
        vision = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
        return kind(text_config=text, vision_config=default.vision_config and default.vision_config.to_dict() | vision)
    sizes = {"vocab_size": VOCAB, "vocab_size_per_layer_input": VOCAB, "max_position_embeddings": POSITIONS}
    sizes |= {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 2}
    sizes |= dict.fromkeys(("intermediate_size", "moe_intermediate_size", "shared_expert_intermediate_size"), 32)
    sizes |= dict.fromkeys(("head_dim", "kv_lora_rank", "q_lora_rank", "v_head_dim", "qk_nope_head_dim"), 16)
    sizes |= dict.fromkeys(("num_experts", "num_local_experts", "n_routed_experts"), 4)
    sizes |= {"num_experts_per_tok": 2, "n_group": 1, "topk_group": 1, "first_k_dense_replace": 1}
    sizes |= {"sliding_window": 5, "use_sliding_window": True, "max_window_layers": 1, "attention_chunk_size": 5}
    sizes |= {"qk_rope_head_dim": 16, "rotary_dim": 8, "pad_token_id": None, "bos_token_id": 0, "eos_token_id": 0}
    default = kind()
    fields = {*vars(default), *kind.attribute_map}
    if "sliding_attention" in (getattr(default, "layer_types", None) or ()) and "layer_types" in fields:
        kinds = ["sliding_attention", "full_attention"]
        sizes["layer_types"] = [kinds[number % 2] for number in range(more.get("num_hidden_layers", 2))]
    other = next((kind for kind in getattr(default, "layer_types", None) or () if kind in HYBRID_LAYERS), None)
    if "conv_L_cache" in fields:  # LFM2 has only attention by default.
        other = "conv"
    if other and family in HYBRID:
        kinds = [other, "full_attention"]
        sizes["layer_types"] = [kinds[number % 2] for number in range(more.get("num_hidden_layers", 2))]
        sizes |= {"linear_key_head_dim": 16, "linear_value_head_dim": 16}
        sizes |= {"linear_num_key_heads": 2, "linear_num_value_heads": 2, "num_dense_layers": 1}
    return kind(**{key: value for key, value in sizes.items() if key in fields} | more)


def write_any_model(folder, family, **more):
    """Like :func:`write_model`, with :func:`any_config`."""
    import transformers

    torch.manual_seed(1)
    transformers.AutoModelForCausalLM.from_config(any_config(family, **more)).save_pretrained(folder)
    return write_tokenizer(folder)
