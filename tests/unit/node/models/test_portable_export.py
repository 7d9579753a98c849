"""An export keeps its base's files, and means the same to transformers 4."""

import json
import os
import stat
import subprocess
import sys
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from atoll.__main__ import run
from atoll.node.data.tokens.tokenizer import ByteTokenizer
from atoll.node.models.catalog import spec_of
from atoll.organiser.exports.model_export import export_model
from atoll.organiser.exports.modelfile import modelfile
from tests.support import tiny_models

from ..data import chats
from .hf_models import TOKENS, checkpoint, edit, pinned

pytestmark = pytest.mark.slow

ROPE = {"rope_theta": 50.0, "rope_scaling": {"rope_type": "linear", "factor": 2.0}}
TEMPLATE = "{% for m in messages %}{{ m.content }}!{% endfor %}"
LOAD = """
import sys, torch, transformers
assert transformers.__version__.startswith("4.57")
for folder in sys.argv[1:]:
    tokens, text, expected = torch.load(folder + ".pt")
    assert transformers.AutoTokenizer.from_pretrained(folder).encode("the reef") == text, folder
    found = transformers.AutoModelForCausalLM.from_pretrained(folder)(tokens).logits
    assert (found - expected).abs().max() < 1e-4, (folder, (found - expected).abs().max())
"""


def read(folder, name):
    return json.loads((folder / name).read_text())


def write_as_version_4(folder, family="llama", **options):
    settings = read(tiny_models.write_model(folder, family, **options), "config.json")
    del settings["rope_parameters"]
    settings = {key.replace("num_local_experts", "num_experts"): value for key, value in settings.items()}
    (folder / "config.json").write_text(json.dumps(settings | ROPE | {"torch_dtype": settings.pop("dtype")}))
    own = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<|endoftext|>", "chat_template": "{{ 1 }}"}
    (folder / "tokenizer_config.json").write_text(json.dumps(own | {"additional_special_tokens": ["<|endoftext|>"]}))
    return folder


@pytest.mark.long_after(1)
@pytest.mark.parametrize("table", [{}, {"lora_rank": 2}])
def test_what_training_did_not_change_is_copied_with_the_usual_permissions(table, tmp_path):
    base, out, mask = write_as_version_4(tmp_path / "base"), tmp_path / "out", os.umask(0o027)
    config = pinned(base, **table)
    try:
        found = checkpoint(config, spec_of(config).initial(), data={"chat_template": TEMPLATE})
        export_model(found, out)
    finally:
        os.umask(mask)
    assert read(out / "base" if table else out, "config.json") == read(base, "config.json")
    assert read(out, "tokenizer_config.json") == read(base, "tokenizer_config.json") | {"chat_template": TEMPLATE}
    assert (out / "tokenizer.json").read_bytes() == (base / "tokenizer.json").read_bytes()
    assert {stat.S_IMODE(path.stat().st_mode) for path in out.rglob("*") if path.is_file()} == {0o640}


def test_an_adapter_has_the_tokenizer_that_transformers_chose_for_its_base(tmp_path):
    from transformers import AutoTokenizer

    base = tiny_models.write_model(tmp_path / "base", "phi3")
    edit(base, "tokenizer_config.json", tokenizer_class="GPT2Tokenizer")
    edit(
        base, "tokenizer.json", pre_tokenizer=read(base, "tokenizer.json")["pre_tokenizer"] | {"add_prefix_space": True}
    )
    config, data = pinned(base, lora_rank=2), {"chat_template": TEMPLATE}
    export_model(checkpoint(config, spec_of(config).initial(), data=data), tmp_path / "out")
    before, after = map(AutoTokenizer.from_pretrained, (base, tmp_path / "out"))
    assert (after.encode("the reef"), after.chat_template) == (before.encode("the reef"), TEMPLATE)


def test_the_byte_tokenizer_gives_the_bytes_of_any_text(tmp_path):
    from transformers import AutoTokenizer

    ByteTokenizer().save(tmp_path)
    tokenizer, text = AutoTokenizer.from_pretrained(tmp_path), " a  ▁b <0x41> <\n\té🦙 <0xE2>"
    assert tokenizer.encode(text) == list(text.encode())
    assert tokenizer.decode(list(text.encode())) == text


def test_the_card_lists_each_source_and_no_local_path(tmp_path):
    config, paths = pinned(), "hf://org/web|/home/me/clients/acme|clients/notes.txt"
    data = {"source": "files", "path": paths, "val_path": "~/clients/held", "weights": "6,3,1"}
    export_model(checkpoint(config, spec_of(config).initial(), data=data), tmp_path / "out")
    card = (tmp_path / "out/README.md").read_text()
    assert "| `hf://org/web` | 60.0% of" in card
    assert "| `acme` (the organiser's files) | 30.0% of" in card
    assert "clients" not in card + (tmp_path / "out/atoll.json").read_text()


def test_a_template_that_ollama_cannot_have_is_named(llama, tmp_path, capsys):
    numbered = "{% for m in messages %}{{ loop.index }} {{ m.content }}!{% endfor %}"
    config, data = pinned(llama), {"chat_template": numbered}
    export_model(checkpoint(config, spec_of(config).initial(), data=data), tmp_path / "out")
    assert "cannot be translated for Ollama" in capsys.readouterr().err
    assert (tmp_path / "out/Modelfile").read_text().splitlines()[1:] == ["FROM ./model.gguf"]


def test_ollama_gets_no_second_bos_whoever_speaks_first(tmp_path):
    template = "{{ bos_token }}{% for m in messages %}<turn>{{ m.role }} {{ m.content }}<end>{% endfor %}"
    template += "{% if add_generation_prompt %}<turn>assistant {% endif %}"
    text = modelfile(chats.make_tokenizer(tmp_path), chats.config(chat_template=template))
    for role in ("system", "user"):
        assert f'(eq $last "start") (eq .Role "{role}") }}}}{{{{ "<turn>{role} " }}}}' in text


def test_ollama_gets_the_converted_file_and_an_outdated_one_is_named(llama, tmp_path, capsys):
    config, out = pinned(llama), tmp_path / "out"
    data = {"chat_template": "{% for m in messages %}{{ m.role }}: {{ m.content }}{% endfor %}"}
    weights = checkpoint(config, spec_of(config).initial(), data=data)
    export_model(weights, out)
    assert "\nFROM ./model.gguf\nTEMPLATE " in (out / "Modelfile").read_text()
    assert "earlier weights" not in capsys.readouterr().err
    (out / "model.gguf").touch()
    export_model(weights, out, force=True)
    assert "model.gguf still has the earlier weights" in capsys.readouterr().err


@pytest.mark.long
def test_transformers_4_computes_the_same_logits(tmp_path):
    """The older libraries are installed beside the tested torch. ATOLL_TRANSFORMERS_4 names a folder that has them."""
    from atoll.node.data.tokens.tokenizer import load_tokenizer

    if not (older := os.environ.get("ATOLL_TRANSFORMERS_4")):
        wanted = ["transformers==4.57.*", "huggingface_hub<1", "tokenizers==0.22.*"]
        older = str(tmp_path / "older")
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", "--no-deps", "-t", older, *wanted], check=True)
    saved_by_5 = tiny_models.write_model(tmp_path / "new")
    edit(saved_by_5, "config.json", rope_parameters=ROPE["rope_scaling"] | {"rope_theta": 50.0})
    configs = {
        "full": pinned(write_as_version_4(tmp_path / "a")),
        "experts": pinned(write_as_version_4(tmp_path / "b", "qwen3_moe"), lora_rank=2),
        "untied": pinned(tmp_path / "a", lora_rank=2, lora_targets="q_proj,lm_head"),
        "rows": pinned(tmp_path / "a", lora_rank=2, lora_tokens="3,300", added_rows="0"),
        "saved-by-5": pinned(saved_by_5),
        "bytes": pinned(rope_theta=50.0),
        "builtin": pinned(rope_theta=50.0, tokenizer=str(saved_by_5)),
    }
    for name, config in configs.items():
        spec = spec_of(config)
        params = spec.initial() + np.random.default_rng(0).normal(0, 0.05, spec.parameters).astype(np.float32)
        export_model(checkpoint(config, params), tmp_path / name, merge=True)
        logits, text = spec.build(torch.from_numpy(params)).eval()(TOKENS), load_tokenizer(spec.tokenizer_folder())
        torch.save((TOKENS, text.encode("the reef"), logits.detach()), tmp_path / f"{name}.pt")
    folders = [tmp_path / name for name in configs]
    subprocess.run([sys.executable, "-c", LOAD, *folders], check=True, env=os.environ | {"PYTHONPATH": older})


def test_evaluate_names_what_is_missing(llama, tmp_path, monkeypatch, capsys):
    config, out = pinned(llama), tmp_path / "out"
    export_model(checkpoint(config, spec_of(config).initial()), out)
    monkeypatch.setitem(sys.modules, "lm_eval", None)
    for words, code, advice in (
        ([llama, "--tasks", "piqa"], 2, "atoll export"),
        ([out, "--questions", "absent.jsonl"], 2, "an existing file"),
        ([out, "--tasks", "piqa"], 7, "env install lm-eval 'python-dateutil<3'"),
    ):
        assert run(["evaluate", *map(str, words)]) == code
        assert advice in capsys.readouterr().err


@pytest.mark.long
def test_evaluate_scores_an_adapter_without_rounding_it_into_a_16_bit_base(tmp_path, monkeypatch):
    config = pinned(tiny_models.write_model(tmp_path / "base", dtype=torch.bfloat16), lora_rank=2, lora_tokens="3")
    export_model(checkpoint(config, spec_of(config).initial()), tmp_path / "out")
    harness = Mock(__spec__=Mock(), simple_evaluate=Mock(return_value={"results": {}}))
    harness.HFLM.side_effect = lambda model, **_: model.tie_weights()
    for name in ("lm_eval", "lm_eval.models.huggingface", "lm_eval.tasks"):
        monkeypatch.setitem(sys.modules, name, harness)
    assert run(["evaluate", str(tmp_path / "out"), "--tasks", "piqa"]) == 0
    assert any("lora_B" in name for name in harness.HFLM.call_args.args[0].state_dict())
