"""Exports untrained presets with a chosen tokenizer, chat template and system prompt."""

import json

import numpy as np

from atoll.node.data.tokens import plain_template
from atoll.node.models.catalog import spec_of
from atoll.organiser.data.learned_tokenizer import learn_tokenizer
from atoll.organiser.exports.model_export import export_model
from tests.support.tiny_models import sentences

from .hf_models import checkpoint, pinned

PROMPT = (
    'Say "hi", it\'s C:\\new\\u0041 {{ 7 * 7 }} {% endif %} {# a #} %}\r\n\n\tBe a developer, é 🦙 </think> eos_token\\'
)
"""A system prompt that is changed by any missing escape, and has words for which tools search a template."""
QUESTION = {"role": "user", "content": "Where is the reef?"}


def system(text):
    return {"role": "system", "content": text}


def write_llama_tokenizer(folder):
    """Write a tokenizer of Llama's kind as transformers 5 saves it, which is without a ``tokenizer.model``."""
    from tokenizers import Tokenizer, models, pre_tokenizers, trainers
    from transformers import LlamaTokenizer

    backend = Tokenizer(models.BPE())
    backend.pre_tokenizer = pre_tokenizers.Metaspace()
    first = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256))]
    trainer = trainers.BpeTrainer(vocab_size=330, special_tokens=first, show_progress=False)
    backend.train_from_iterator([sentences(200)], trainer)
    model = json.loads(backend.to_str())["model"]
    merges = list(map(tuple, model["merges"]))
    LlamaTokenizer(vocab=model["vocab"], merges=merges, add_bos_token=True).save_pretrained(folder)
    return str(folder)


def write_learned_tokenizer(folder):
    folder.mkdir()
    learn_tokenizer([sentences(200)], 500, folder)
    return str(folder)


def scrambled(config):
    """Return initial weights in which no gain is one, so that a mix-up of two tensors shows."""
    weights = spec_of(config).initial()
    return weights + np.random.default_rng(0).normal(0, 0.1, weights.size).astype(np.float32)


def preset(**table):
    return pinned(**{"width": 64, "layers": 1, "heads": 2, "context": 256} | table)


def exported(config, folder, *, merge=False, **data):
    """Export the initial weights of a run on conversations, and return its checkpoint."""
    data = {"chat_template": plain_template.TEXT, "system_prompt": PROMPT} | data
    table = {key: value for key, value in data.items() if value is not None}
    found = checkpoint(config, spec_of(config).initial(), data=table)
    export_model(found, folder, merge=merge)
    return found
