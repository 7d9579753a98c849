"""Checkpoints that are stored in FP8 or MXFP4."""

import json

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.organiser.drafts.model_pins import new_model_settings
from atoll.organiser.drafts.stage_drafts import cut_model
from atoll.organiser.exports.model_export import export_model
from atoll.protocol.base.errors import ConfigError
from tests.support import tiny_models

from .hf_models import TOKENS, checkpoint, edit, pinned

pytestmark = pytest.mark.slow

BLOCK = 12
"""It does not divide the matrices, as 128 does not divide some of DeepSeek-V3's."""
FP4 = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6, 0, -0.5, -1, -1.5, -2, -3, -4, -6])
SETTINGS = {
    "deepseek_v3": {"quant_method": "fp8", "fmt": "e4m3", "weight_block_size": [BLOCK, BLOCK]},
    "mistral3": {"quant_method": "fp8", "activation_scheme": "static", "weight_block_size": None},
    "gpt_oss": {"quant_method": "mxfp4", "modules_to_not_convert": ["lm_head"]},
}


def quantized(family, name, weight):
    """Return the tensors that stand for one in a quantized file, and the values that they mean."""
    if family == "gpt_oss" and name.endswith(("gate_up_proj", "down_proj")):
        experts, inputs, outputs = weight.shape
        blocks = torch.randint(256, (experts, outputs, inputs // 32, 16), dtype=torch.uint8)
        scales = torch.randint(121, 124, blocks.shape[:-1], dtype=torch.uint8)
        values = FP4[torch.stack([blocks % 16, blocks // 16], -1).flatten(-2).long()]
        meant = (values * 2 ** (scales[..., None] - 127.0)).flatten(-2).mT.contiguous()
        return {f"{name}_blocks": blocks, f"{name}_scales": scales}, meant
    if family == "gpt_oss" or not name.endswith("proj.weight") or "vision" in name:
        return {name: weight}, weight
    values, (rows, columns) = (weight * 100).to(torch.float8_e4m3fn), weight.shape
    if family == "mistral3":
        scale = torch.tensor(0.02)
        more = {f"{name}_scale_inv": scale, name.replace("weight", "activation_scale"): scale.clone()}
        return {name: values} | more, values.float() * scale
    scales = 0.01 + 0.05 * torch.rand(-(-rows // BLOCK), -(-columns // BLOCK))
    meant = values.float() * scales[torch.arange(rows) // BLOCK][:, torch.arange(columns) // BLOCK]
    return {name: values, f"{name}_scale_inv": scales}, meant


def write(folder, family):
    """Write a quantized model, and return the logits of the plain one that it stands for."""
    loader = transformers.AutoModelForMultimodalLM if family == "mistral3" else transformers.AutoModelForCausalLM
    torch.manual_seed(0)
    loader.from_config(tiny_models.any_config(family)).save_pretrained(folder / "plain")
    found = {name: quantized(family, name, one) for name, one in load_file(folder / "plain/model.safetensors").items()}
    save_file({name: meant for name, (_, meant) in found.items()}, folder / "plain/model.safetensors")
    save_file({k: v for stored, _ in found.values() for k, v in stored.items()}, folder / "model.safetensors")
    settings = json.loads((folder / "plain/config.json").read_text())
    settings.get("text_config", settings)["quantization_config"] = SETTINGS[family]
    (folder / "config.json").write_text(json.dumps(settings))
    tiny_models.write_tokenizer(folder)
    return loader, loader.from_pretrained(folder / "plain")(input_ids=TOKENS).logits


@pytest.mark.long_after(1)
@pytest.mark.parametrize(
    ("family", "table", "stages"),
    [("deepseek_v3", {}, 1), ("mistral3", {"lora_rank": 2}, 1), ("gpt_oss", {"lora_rank": 2}, 2), ("gpt_oss", {}, 2)],
)
def test_an_official_quantization_is_undone_on_loading_and_in_the_export(family, table, stages, tmp_path):
    loader, expected = write(base := tmp_path / "base", family)
    config = pinned(base, **table, **new_model_settings({"source": "hf", "name": str(base)}))
    config = read_model_table(cut_model(config.to_table(), 2)) if stages > 1 else config
    spec = spec_of(config)
    torch.testing.assert_close(spec.build(torch.from_numpy(spec.initial())).eval()(TOKENS), expected)
    export_model(checkpoint(config, spec.initial()), tmp_path / "out", merge=True)
    assert "quantization_config" not in (tmp_path / "out/config.json").read_text()
    torch.testing.assert_close(loader.from_pretrained(tmp_path / "out")(input_ids=TOKENS).logits, expected)


@pytest.mark.long_after(1)
@pytest.mark.parametrize("family", ["gpt_oss", "deepseek_v3", "mistral3"])
def test_a_quantized_checkpoint_gives_the_same_4_bits_as_its_plain_form(family, tmp_path):
    write(tmp_path, family)
    logits = []
    for folder in (tmp_path, tiny_models.write_tokenizer(tmp_path / "plain")):
        table = {"source": "hf", "name": str(folder), "lora_rank": 2, "base_dtype": "nf4"}
        spec = spec_of(pinned(**table, **new_model_settings(table)))
        network = spec.build(torch.from_numpy(spec.initial())).eval()
        packed = [name for name, parameter in network.named_parameters() if parameter.dtype is torch.uint8]
        assert any(".experts." in name for name in packed) == (family != "mistral3")
        assert any("o_proj" in name for name in packed)
        logits.append(network(TOKENS))
    torch.testing.assert_close(*logits, rtol=0, atol=0)


def test_other_quantizations_are_refused_with_a_remedy_except_from_scratch(tmp_path):
    write(tmp_path, "mistral3")
    text = json.loads((tmp_path / "config.json").read_text())["text_config"]
    edit(tmp_path, "config.json", text_config=text | {"quantization_config": {"quant_method": "awq"}})
    with pytest.raises(ConfigError, match=r"quantized with awq.*base_model"):
        pinned(tmp_path, multimodal=True)
    assert spec_of(pinned(tmp_path, multimodal=True, from_scratch=True)).initial().any()
