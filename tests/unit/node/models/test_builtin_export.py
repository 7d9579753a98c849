"""Both architectures of the built-in model are ordinary models of transformers, and which one a new run gets."""

import json

import pytest
import torch
import transformers

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import ModelConfig
from atoll.node.models.export import Metadata, save
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.drafts.draft_to_manifest import model_table
from atoll.organiser.drafts.from_flags import read_flags
from atoll.organiser.drafts.model_pins import with_tokenizer_settings
from atoll.protocol.rules.position import START
from tests.support import tiny_models
from tests.support.manifests import new_manifest

from .preset_exports import exported, preset, scrambled, write_learned_tokenizer, write_llama_tokenizer

TOKENS = torch.randint(256, (2, 40), generator=torch.Generator().manual_seed(0))


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["qwen3", "llama"])
@pytest.mark.parametrize("table", [{}, {"tied": True, "kv_heads": 1}, {"cuts": "1,2"}])
def test_transformers_gives_the_same_logits(architecture, table, tmp_path):
    config = preset(architecture=architecture, layers=3, **table)
    spec, weights = spec_of(config), scrambled(config)
    spec.export(weights, tmp_path)
    model, loading = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, output_loading_info=True)
    assert (model.config.model_type, any(loading.values())) == (architecture, False)
    with torch.no_grad():
        expected = spec.build(torch.from_numpy(weights))(TOKENS)
        torch.testing.assert_close(model(TOKENS).logits, expected, atol=1e-4, rtol=1e-4)


def test_qk_norm_keeps_growing_queries_and_keys_from_changing_the_attention():
    def change(architecture):
        spec = spec_of(preset(architecture=architecture))
        network = spec.build(torch.from_numpy(spec.initial()))
        with torch.no_grad():
            before = network(TOKENS)
            network.named["layers.0.qkv"][: 2 * spec.config.width] *= 10
            return (network(TOKENS) - before).abs().max()

    assert change("qwen3") < 1e-3 < 0.1 < change("llama")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("write", "architecture"),
    [(tiny_models.write_tokenizer, "qwen3"), (write_learned_tokenizer, None), (write_llama_tokenizer, None)],
)
def test_a_new_run_gets_qk_norm_if_llama_cpp_accepts_its_tokenizer_for_that(write, architecture, tmp_path):
    write(tmp_path / "tokenizer")
    table = {"tokenizer": str(tmp_path / "tokenizer")}
    assert with_tokenizer_settings(table).get("architecture") == architecture
    assert with_tokenizer_settings(table | {"vocab": 640}).get("architecture") == architecture
    assert with_tokenizer_settings(table | {"architecture": "llama"})["architecture"] == "llama"


@pytest.mark.slow
def test_bytes_get_qk_norm_only_on_request_and_their_export_then_says_what_cannot_run_it(tmp_path, capsys):
    assert "architecture" not in with_tokenizer_settings({"preset": "150m"})
    exported(preset(architecture="qwen3"), tmp_path / "out")
    assert "correctly only for a Llama" in capsys.readouterr().err


@pytest.mark.slow
def test_an_exported_qwen3_states_that_it_has_no_bos_because_ollama_would_add_one(tmp_path):
    tiny_models.write_tokenizer(tmp_path / "tokenizer")
    exported(preset(architecture="qwen3", tokenizer=str(tmp_path / "tokenizer")), tmp_path / "out")
    assert json.loads((tmp_path / "out/tokenizer_config.json").read_text())["add_bos_token"] is False


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["qwen3", None])
def test_a_continued_run_keeps_its_architecture(architecture, tmp_path):
    config = preset(tokenizer=write_learned_tokenizer(tmp_path / "tokenizer"), architecture=architecture)
    stored = new_manifest(model=config.to_table())
    saved = save(tmp_path / "checkpoint", spec_of(config).initial(), Metadata.at(stored, START, "0" * 64))
    continued = ModelConfig.from_table(with_tokenizer_settings(model_table(read_flags({"init_from": saved}))))
    assert spec_of(continued).tensors == spec_of(config).tensors


@pytest.mark.parametrize("name", ["150m", "400m", "1b"])
def test_qk_norm_adds_almost_nothing_to_the_traffic(name):
    llama = ModelShape.from_preset(name)
    assert llama.trained < ModelShape.from_preset(name, architecture="qwen3").trained < 1.0001 * llama.trained
