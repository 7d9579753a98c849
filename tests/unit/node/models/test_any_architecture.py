"""A model that is signed can take a step, and its parameters are counted on the model itself."""

import json
import subprocess
import sys

import numpy as np
import peft
import pytest
import torch
import transformers
from safetensors.numpy import save_file
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from atoll.__main__ import run
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.models.huggingface import lora
from atoll.node.models.huggingface.hf_loading import from_config
from atoll.node.models.huggingface.multimodal import is_multimodal
from atoll.node.models.huggingface.trial import shrunk
from atoll.node.training.learner import Learner
from atoll.organiser.drafts import model_choice
from atoll.organiser.drafts.model_pins import new_model_settings, pin_model
from atoll.organiser.exports.saved_weights import read_initial
from atoll.organiser.planning.models import shape_of
from atoll.protocol.base.errors import ConfigError
from atoll.protocol.rules.manifest import Manifest
from tests.support import tiny_models
from tests.support.losses import loss_on

from .hf_models import TEXT, TOKENS, pinned

pytestmark = pytest.mark.slow

MUST_TRAIN = {"llama", "llama4", "llama4_text", "phimoe", "qwen3_moe", "gemma4", "gpt_oss", "deepseek_v3", "nemotron_h"}
MUST_TRAIN |= {"deepseek_v4", "laguna", "falcon", "gpt2", "mixtral", "qwen3_5", "lfm2"}
MISSING = {"head_dim": 16, "num_key_value_heads": 2, "num_experts_per_tok": 2, "n_routed_experts": 4}
"""Sizes that some default configurations leave to the checkpoint."""


def write_small(folder, family):
    default = transformers.CONFIG_MAPPING[family]()
    settings = shrunk(default.to_dict())
    settings |= {key: value for key, value in MISSING.items() if settings.get(key, 0) is None and family in NEEDY}
    config = type(default).from_dict(settings)
    with torch.device("meta"):
        assert sum(one.numel() for one in from_config(config, is_multimodal(config)).parameters()) < 3e7
    torch.manual_seed(0)
    from_config(config, is_multimodal(config)).save_pretrained(folder)
    return folder


NEEDY = ("deepseek_v2", "dots1", "hunyuan_v1_dense", "hunyuan_v1_moe", "ministral", "nemotron")


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("family", MODEL_FOR_CAUSAL_LM_MAPPING_NAMES)
def test_every_architecture_trains_and_exports_or_is_refused_by_name(family, llama, tmp_path, record_property):
    try:
        folder = write_small(tmp_path, family)
    except Exception as error:
        assert family not in MUST_TRAIN
        if "not a causal language model" in str(error):
            assert family in str(error)  # noqa: PT017
            return
        pytest.skip(f"it cannot be built small: {str(error)[:80]}")
    tokenizer = llama
    if family == "gemma4":  # It puts the padding token in place of images. Its own tokenizer has one.
        with pytest.raises(ConfigError, match="a tokenizer with a pad_token"):
            pinned(folder, tokenizer=str(llama))
        tokenizer = tmp_path / "padded"
        transformers.AutoTokenizer.from_pretrained(llama, pad_token="<pad>").save_pretrained(tokenizer)
    for adapters in ({}, {"lora_rank": 2}):
        table = {"source": "hf", "name": str(folder), "tokenizer": str(tokenizer), "context": 8} | adapters
        try:
            config = read_model_table(pin_model(new_model_settings(table) | table))
        except ConfigError as error:
            assert family not in MUST_TRAIN, error  # noqa: PT017
            assert family in str(error)  # noqa: PT017
            record_property("refused", str(error))
            continue
        params = spec_of(config).initial()
        before, inner = params.copy(), InnerConfig(optimizer="adamw", warmup=0, batch=1)
        assert np.isfinite(Learner(config, inner, 10, 1, TEXT, params, device="cpu").step(np.arange(1), 0, 1))
        assert np.isfinite(params).all()
        assert not np.array_equal(params, before)


@pytest.mark.parametrize("family", ["phimoe", pytest.param("llama4_text", marks=pytest.mark.long)])
def test_adapters_that_would_crash_are_no_default_and_are_refused_at_full_size(family, llama, tmp_path):
    transformers.CONFIG_MAPPING[family]().save_pretrained(tmp_path)
    save_file({}, tmp_path / "model.safetensors")
    table = {"tokenizer": str(llama), "lora_rank": 2}
    assert "router" not in pinned(tmp_path, **table).lora_targets
    with pytest.raises(ConfigError, match=f"a training step of the architecture '{family}' fails"):
        pinned(tmp_path, lora_targets="q_proj,router", **table)


def lora_run(folder, llama, family):
    table = {"source": "hf", "name": str(write_small(folder, family)), "tokenizer": str(llama), "lora_rank": 2}
    return spec_of(read_model_table(pin_model(new_model_settings(table) | table | {"context": 8})))


def test_a_tensor_that_peft_would_rename_wrongly_is_exported_and_read_again(llama, tmp_path):
    spec = lora_run(tmp_path / "base", llama, "laguna")
    assert any("shared_experts" in tensor.name for tensor in spec.tensors)
    params = np.random.default_rng(0).normal(0, 0.1, spec.parameters).astype(np.float32)
    spec.export(params, tmp_path / "adapter")
    loaded = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "adapter")
    trained = spec.build(torch.from_numpy(params)).eval()
    tokens = torch.arange(8)[None]
    torch.testing.assert_close(loaded(tokens).logits, trained(tokens))
    assert np.array_equal(spec.flatten(read_initial(tmp_path / "adapter", spec)), params)


def test_an_export_that_loses_a_tensor_is_refused_before_signing(llama, tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(lora, "_names_in_file", lambda _, names: {name: name for name in names})
    with pytest.raises(
        ConfigError, match=r"export of the architecture 'laguna' fails .* the adapter gives other logits"
    ):
        lora_run(tmp_path / "base", llama, "laguna")


@pytest.mark.long
def test_a_linear_layer_that_computes_in_groups_gets_no_adapter(llama, tmp_path):
    targets = lora_run(tmp_path, llama, "deepseek_v4").config.lora_targets.split(",")
    assert "o_b_proj" in targets
    assert "o_a_proj" not in targets


def test_the_default_targets_of_a_multimodal_mixture_leave_out_its_towers(tmp_path, llama):
    targets = lora_run(tmp_path, llama, "llama4").config.lora_targets.split(",")
    assert "q_proj" in targets
    assert "fc1" not in targets


@pytest.mark.parametrize(
    ("setting", "value"),
    [("init_lora_weights", "pissa"), ("init_lora_weights", "olora"), ("bias", "all"), ("of_a_later_peft", True)],
)
def test_an_adapter_is_continued_only_with_known_settings(setting, value, llama, tmp_path):
    peft.LoraConfig(
        r=2, target_modules=["q_proj"], lora_dropout=0.1, base_model_name_or_path=str(llama)
    ).save_pretrained(tmp_path)
    assert model_choice._adapter_table(tmp_path, {})["lora_rank"] == 2
    file = tmp_path / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {setting: value}))
    with pytest.raises(ConfigError, match=f"an adapter with {setting} that atoll cannot continue; merge it"):
        model_choice._adapter_table(tmp_path, {})


def test_a_model_that_sees_later_tokens_is_refused(llama, tmp_path):
    with pytest.raises(ConfigError, match=r"'bert-generation' fails .* depends on later tokens"):
        pinned(write_small(tmp_path, "bert-generation"), tokenizer=str(llama))


@pytest.mark.long_after(1)
@pytest.mark.parametrize("family", ["qwen3_moe", "deepseek_v3"])
def test_routers_and_routed_experts_get_adapters_only_if_asked(family, tmp_path):
    transformers.AutoModelForCausalLM.from_config(tiny_models.any_config(family)).save_pretrained(tmp_path)
    tiny_models.write_tokenizer(tmp_path)

    def adapted(**table):
        return " ".join(tensor.name for tensor in spec_of(pinned(tmp_path, lora_rank=2, **table)).tensors)

    for part in (".experts.", ".gate."):
        assert part not in adapted()
        assert part in adapted(lora_targets="all-linear")
    assert ("shared_experts.down_proj" in adapted()) == ("0.mlp.up_proj" in adapted()) == (family == "deepseek_v3")


@pytest.mark.long_after(1)
@pytest.mark.parametrize("family", ["qwen3_moe", "gemma4_text", "nemotron_h"])
def test_a_plan_has_the_parameters_that_transformers_counts(family, tmp_path):
    (config := transformers.CONFIG_MAPPING[family]()).save_pretrained(tmp_path)
    with torch.device("meta"):
        expected = transformers.AutoModelForCausalLM.from_config(config).num_parameters()
    unset = dict.fromkeys(("preset", "parameters", "context", "base_dtype"))
    assert shape_of(model=str(tmp_path), lora=None, **unset).trained == expected
    assert shape_of(model=str(tmp_path), lora=8, **unset).frozen == expected


@pytest.mark.long
@pytest.mark.parametrize("more", [[], ["--set", "model.lora_targets=all-linear"]])
def test_the_plan_and_a_node_without_torch_agree_with_the_signed_run(more, small_corpus, tmp_path, capsys, monkeypatch):
    base, file = tiny_models.write_model(tmp_path / "base", "qwen2_moe"), tmp_path / "run.toml"
    words = ["--model", base, "--lora", 2, "--data", small_corpus, "--tokens", "1M", "--up", "1Gbit", "-o", file, *more]
    assert run(["plan", *map(str, words), "--json"]) == 0
    planned = json.loads(capsys.readouterr().out)
    assert run(["manifest", "sign", str(file), "--key", str(tmp_path / "key")]) == 0
    spec = spec_of(read_model_table(Manifest.load(file).model))
    assert planned["parameters"] == spec.parameters
    if more:
        monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "node"))
    code = f"""
import sys, pathlib
from atoll.node.models.files import looking_in
from atoll.node.sizing.shape import Manifest, ModelShape
with looking_in(pathlib.Path({str(tmp_path / "run.files")!r})):
    print(ModelShape.from_manifest(Manifest.load({str(file)!r})).total, "torch" in sys.modules)"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == f"{spec.total_parameters} False\n"


@pytest.mark.long_after(1)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_trained_experts_compute_in_the_precision_of_autocast(dtype, tmp_path, monkeypatch):
    spec = spec_of(pinned(tiny_models.write_model(tmp_path, "qwen3_moe")))
    network, original, seen = spec.build(torch.from_numpy(spec.initial())), torch.nn.functional.grouped_mm, []

    def watched(values, weight, **options):
        seen.extend((values.dtype, weight.dtype))
        return original(values, weight, **options)

    monkeypatch.setattr(torch.nn.functional, "grouped_mm", watched)
    exact = loss_on(network, TOKENS)
    assert set(seen) == {torch.float32}
    seen.clear()
    with torch.autocast("cpu", dtype):
        loss = loss_on(network, TOKENS)
    loss.backward()
    assert set(seen) == {dtype}
    assert loss.item() == pytest.approx(exact.item(), abs=0.02)
    assert all(one.grad.dtype is torch.float32 and one.grad.any() for one in network.named.values() if one.dim() == 3)


def test_a_missing_package_is_named(tmp_path):
    if transformers.utils.is_timm_available():
        pytest.skip("timm is installed")
    (tmp_path / "config.json").write_text('{"model_type": "gemma3n"}')
    with pytest.raises(ConfigError, match=r"needs the package timm; run `.*atoll env install timm`"):
        pinned(tmp_path, from_scratch=True, multimodal=True)
