"""Each kind of export has the same tokens, answer and stop in llama.cpp and Ollama as in transformers."""

import json
import os
import subprocess

import numpy as np
import pytest
import torch
import transformers

from atoll.cli.commands.generate import _opening
from atoll.node.data.loader import open_samples
from atoll.node.data.tokens import plain_template
from atoll.node.data.tokens.templates import chat_prompt
from atoll.node.data.tokens.tokenizer import load_tokenizer
from atoll.node.models.catalog import spec_of
from atoll.node.training.learner import Learner
from atoll.organiser.drafts.draft_to_manifest import model_table
from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.drafts.manifest_verify import verify
from atoll.organiser.drafts.model_pins import with_tokenizer_settings
from atoll.organiser.drafts.model_turns import new_run
from atoll.organiser.exports.model_export import export_model
from tests.support import tiny_models

from .hf_models import checkpoint
from .local_servers import converter, free_port, program, serving
from .preset_exports import PROMPT, exported, preset, scrambled, system, write_learned_tokenizer, write_llama_tokenizer

pytestmark = [pytest.mark.long, pytest.mark.hub, pytest.mark.timeout(900)]

CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
OWN_MARKERS = (
    '{% for m in messages %}<|{{ m.role }}|>"{{ m.content }}<|over|>{{ eos_token }}{% endfor %}'
    '{% if add_generation_prompt %}<|assistant|>"{% endif %}'
)
QUESTION, ANSWER = "Where is the reef", "Far up north."
TEXT = "Two  words,\n and 12345 <b>é</b> 🦙"
PUNCTUATED = "It's (maybe) far, isn't it?"
"""Ollama's own import of a folder splits this into more tokens."""
KINDS = {
    "bytes": {"preset": "demo"},
    "subwords": {"preset": "demo", "tokenizer": CHAT_MODEL, "chat_template": OWN_MARKERS},
    "full": {"model": "base", "chat_template": CHAT_MODEL},
    "lora": {"model": "base", "chat_template": CHAT_MODEL, "lora": 16},
    "added-tokens": {"model": "base", "chat_template": OWN_MARKERS},
}
STEPS = 120
FAMILIES = {
    "bytes": {},
    "bytes-padded": {"vocab": 320},
    "llama": {"tokenizer": write_llama_tokenizer},
    "llama-without-bos": {"tokenizer": write_llama_tokenizer},
    "llama-padded": {"tokenizer": write_llama_tokenizer, "vocab": 384},
    "learned": {"tokenizer": write_learned_tokenizer, "vocab": 512},
    "gpt2": {"tokenizer": "distilbert/distilgpt2"},
    "gpt2-padded": {"tokenizer": "distilbert/distilgpt2", "vocab": 50304},
    "smollm2": {"tokenizer": CHAT_MODEL},
    "smollm2-padded": {"tokenizer": CHAT_MODEL, "vocab": 49216},
}
NEW_RUNS = ("learned", "gpt2-padded", "smollm2-padded", "llama-padded")
"""The families that get the architecture of a new run."""
TEMPLATES = {"smollm2": None, "llama-without-bos": "{{ eos_token }}" + OWN_MARKERS}
"""The families with another template than the plain one. SmolLM2's own has a default system prompt."""


def write_base(folder):
    """Write a tiny model without a chat template. The converter accepts only tokenizers that it knows."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(CHAT_MODEL, eos_token="<|endoftext|>")
    tokenizer.chat_template = None
    tiny_models.write_model(folder, vocab=len(tokenizer), tied=False)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    model.lm_head.weight.data *= 10  # Adapters can then make a token likely.
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


@pytest.fixture(scope="module")
def llama_cpp(tmp_path_factory):
    """Return a function that converts an export, and returns the context in which llama.cpp serves it."""
    folder = tmp_path_factory.mktemp("tools")
    server, convert = program("llama-server", "llama.cpp=*=cpu*", folder / "llama"), converter(folder)

    def serve(out):
        port, gguf = free_port(), convert(out, out / "model.gguf")
        return serving([server, "-m", gguf, "--host", "127.0.0.1", "--port", port, "-t", 1], port, "/health")

    return serve


@pytest.fixture(scope="module")
def ollama(tmp_path_factory):
    return program("ollama", "ollama=*=cpu*", tmp_path_factory.mktemp("tools") / "ollama")


def trained_export(flags, folder):
    rows = [{"question": QUESTION, "answer": ANSWER}] * 200
    (folder / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    flags = flags | ({"model": write_base(folder / "base")} if "model" in flags else {})
    flags |= {"data": [str(folder / "rows.jsonl")], "context": 64, "batch": 1, "optimizer": "adamw", "lr": 5e-3}
    given = read_flags(flags)
    tables = verify(manifest := new_run(given, model_table(given)))
    samples, params = open_samples(tables.data, spec := spec_of(tables.model)), spec.initial()
    learner = Learner(tables.model, tables.inner, STEPS, 1, samples, params, device="cpu")
    for step in range(STEPS):
        learner.step(np.array([step]), 0, step)
    export_model(checkpoint(tables.model, params, data=dict(manifest.data)), folder / "out", merge=True)
    return folder / "out"


@pytest.mark.parametrize("kind", KINDS)
def test_the_tokens_the_answer_and_the_stop_are_those_of_transformers(kind, llama_cpp, ollama, tmp_path):
    out = trained_export(KINDS[kind], tmp_path)
    tokenizer = transformers.AutoTokenizer.from_pretrained(out)
    question, is_chat = [{"role": "user", "content": QUESTION}], kind != "bytes"
    dialogue = [{"role": "system", "content": "Be brief"}, *question, {"role": "assistant", "content": "No"}, *question]

    def rendered(messages):
        return tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)

    prompt = rendered(question) if is_chat else f"{QUESTION}\n"
    ids = tokenizer.encode(prompt)
    model = transformers.AutoModelForCausalLM.from_pretrained(out)
    *answer, stop = model.generate(torch.tensor([ids]), max_new_tokens=24, do_sample=False)[0, len(ids) :].tolist()
    assert (tokenizer.decode(answer), stop) == (ANSWER, tokenizer.eos_token_id)

    with llama_cpp(out) as post:
        for text in (prompt, TEXT):
            assert post("/tokenize", content=text, add_special=True)["tokens"] == tokenizer.encode(text)
        found = post("/completion", prompt=prompt, temperature=0, n_predict=24, return_tokens=True)
        assert (found["tokens"], found["stop_type"]) == ([*answer, stop], "eos")
        if is_chat:
            assert post("/apply-template", messages=dialogue)["prompt"] == rendered(dialogue)

    port = free_port()
    env = os.environ | {"HOME": str(tmp_path), "OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_NO_CLOUD": "1"}
    with serving([ollama, "serve"], port, "/", env) as post:
        subprocess.run([ollama, "create", "reef", "-f", out / "Modelfile"], check=True, env=env)
        settings = {"model": "reef", "stream": False, "options": {"temperature": 0, "num_predict": 24, "num_thread": 1}}
        found = post("/api/chat", messages=question if is_chat else [{"role": "user", "content": prompt}], **settings)
        assert (found["message"]["content"], found["done_reason"]) == (ANSWER, "stop")
        assert found["prompt_eval_count"] == len(ids)
        found = post("/api/generate", prompt=PUNCTUATED, raw=True, **settings)
        assert found["prompt_eval_count"] == len(tokenizer.encode(PUNCTUATED))
        for messages in (dialogue, dialogue[1:]) if is_chat else ():
            found = post("/api/chat", messages=messages, _debug_render_only=True, **settings)
            assert found["_debug_info"]["rendered_template"] == rendered(messages)


def preset_of(family, folder):
    table = dict(FAMILIES[family])
    if callable(table.get("tokenizer")):
        table["tokenizer"] = table["tokenizer"](folder / "tokenizer")
    return preset(**with_tokenizer_settings(table) if family in NEW_RUNS else table)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_conversation_has_one_prompt_in_generate_transformers_and_llama_cpp(family, llama_cpp, tmp_path):
    out = tmp_path / "out"
    found = exported(preset_of(family, tmp_path), out, chat_template=TEMPLATES.get(family, plain_template.TEXT))
    trained = load_tokenizer(spec_of(found.model).tokenizer_folder())
    tokenizer = transformers.AutoTokenizer.from_pretrained(out)
    assert tokenizer.encode(TEXT) == trained.start + trained.encode(TEXT)
    question = {"role": "user", "content": QUESTION}
    with llama_cpp(out) as post:
        for given in (None, "", "Be brief", PROMPT):
            messages = [question] if given is None else [system(given), question]
            ids = chat_prompt(trained, [*_opening(found, given), question], found.data)
            assert tokenizer.apply_chat_template(messages, add_generation_prompt=True)["input_ids"] == ids
            prompt = post("/apply-template", messages=messages)["prompt"]
            assert post("/tokenize", content=prompt, add_special=True)["tokens"] == ids
            reply = post("/v1/chat/completions", messages=messages, max_tokens=1, grammar='root ::= "a"')
            assert reply["usage"]["prompt_tokens"] == len(ids)


@pytest.mark.parametrize("family", ["llama-padded", "gpt2-padded", "learned"])
def test_a_text_has_the_tokens_of_its_training_in_llama_cpp(family, llama_cpp, tmp_path):
    config = preset_of(family, tmp_path)
    exported(config, tmp_path / "out", chat_template=None, system_prompt=None)
    trained = load_tokenizer(spec_of(config).tokenizer_folder())
    with llama_cpp(tmp_path / "out") as post:
        for text in (TEXT, PUNCTUATED, tiny_models.sentences(20)):
            assert post("/tokenize", content=text, add_special=True)["tokens"] == trained.start + trained.encode(text)


@pytest.mark.parametrize(
    "table", [{"architecture": "qwen3"}, {"architecture": "qwen3", "tied": True, "kv_heads": 1}, {}]
)
def test_llama_cpp_gives_the_probabilities_of_the_built_in_model(table, llama_cpp, tmp_path):
    config = preset(layers=2, tokenizer="distilbert/distilgpt2", **table)
    weights = scrambled(config)
    export_model(checkpoint(config, weights), tmp_path / "out")
    prompt = load_tokenizer(tmp_path / "out").encode(PUNCTUATED)
    expected = spec_of(config).build(torch.from_numpy(weights)).predictor()(prompt).log_softmax(-1).tolist()
    with llama_cpp(tmp_path / "out") as post:
        found = post("/completion", prompt=prompt, n_predict=1, n_probs=20, grammar='root ::= "a"')
    likeliest = {token["id"]: token["logprob"] for token in found["completion_probabilities"][0]["top_logprobs"]}
    assert len(likeliest) == 20
    assert likeliest == pytest.approx({token: expected[token] for token in likeliest}, abs=0.02)
