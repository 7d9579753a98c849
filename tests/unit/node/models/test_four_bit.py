"""A base model in 4 bits has the bits of bitsandbytes, also in its experts, and is never whole in a larger type."""

import weakref

import pytest
import torch
import transformers

from atoll.node.models.catalog import spec_of
from atoll.node.models.huggingface.hf_loading import load_pretrained
from atoll.node.models.huggingface.tensor_kinds import expert_stacks
from atoll.organiser.drafts.model_choice import ModelChoice
from atoll.organiser.drafts.model_pins import new_model_settings
from atoll.organiser.exports.model_export import export_model
from atoll.protocol.base.errors import ConfigError
from tests.support import tiny_models

from .hf_models import TOKENS, checkpoint, pinned, trained

pytestmark = pytest.mark.slow

CPU = torch.device("cpu")
FOUR_BIT = "atoll.node.models.huggingface.four_bit"
EXPERT = 32 * 32
"""The values in a matrix of a tiny expert. Those of the gate and the up projection together are twice as many."""


def new_run(folder, **fields):
    table = {"source": "hf", "name": str(folder), "lora_rank": 2, "base_dtype": "nf4"} | fields
    return pinned(**new_model_settings(table) | table)


def of_transformers(folder):
    """Return the model in 4 bits, with experts that have the values which bitsandbytes gives them."""
    from bitsandbytes.functional import dequantize_4bit, quantize_4bit

    settings = {"bnb_4bit_quant_type": "nf4", "bnb_4bit_use_double_quant": True}
    quantization = transformers.BitsAndBytesConfig(load_in_4bit=True, **settings)
    model = transformers.AutoModelForCausalLM.from_pretrained(
        folder, quantization_config=quantization, device_map="cpu"
    )
    for module, name in expert_stacks(model):
        stack = getattr(module, name).data
        rows = stack.mT if module.is_transposed else stack
        for piece in rows.split(3 * EXPERT // rows[0].numel()):
            piece.copy_(dequantize_4bit(*quantize_4bit(piece.contiguous(), quant_type="nf4", compress_statistics=True)))
    return model.train()


def logits_and_gradient(model):
    inputs = torch.randn(2, 9, model.config.hidden_size, generator=torch.Generator().manual_seed(0)).requires_grad_()
    torch.manual_seed(0)
    logits = model.train()(inputs_embeds=inputs, use_cache=False).logits
    return logits, torch.autograd.grad(logits.square().sum(), inputs)


@pytest.mark.long_after(2)
@pytest.mark.parametrize("family", ["qwen3_moe", "gpt_oss", "gpt2", "llama", "mixtral", "deepseek_v3", "granitemoe"])
def test_the_logits_and_gradients_are_those_of_transformers_with_rounded_experts(family, tmp_path, monkeypatch):
    monkeypatch.setattr(f"{FOUR_BIT}.DEQUANTIZED_AT_ONCE", 3 * EXPERT)
    tiny_models.write_any_model(tmp_path, family, initializer_range=0.2)
    found = logits_and_gradient(load_pretrained(tmp_path, four_bit_on=CPU, quantize_experts=True))
    torch.testing.assert_close(found, logits_and_gradient(of_transformers(tmp_path)), rtol=1e-4, atol=1e-3)


def test_neither_loading_nor_a_pass_keeps_weights_in_full_precision(tmp_path, monkeypatch):
    from atoll.node.models.huggingface import four_bit

    seen = []

    def watched(function):
        def call(*arguments, **options):
            assert not any(earlier() for earlier in seen)
            values = function(*arguments, **options)
            seen.append(weakref.ref(values.untyped_storage()))
            return values

        return call

    merge = transformers.core_model_loading.Concatenate.convert

    def concatenate(*arguments, **options):
        merged = merge(*arguments, **options)
        watched(lambda: next(iter(merged.values())))()
        return merged

    monkeypatch.setattr(transformers.core_model_loading.Concatenate, "convert", concatenate)
    monkeypatch.setattr(four_bit, "dequantize_4bit", watched(four_bit.dequantize_4bit))
    model = load_pretrained(tiny_models.write_any_model(tmp_path, "qwen3_moe"), four_bit_on=CPU, quantize_experts=True)
    logits_and_gradient(model)
    assert len(seen) == 2 + 2 * 2 * 2, "two layers are loaded, and two passes go through their two stacks"


def test_a_mixture_trains_in_4_bits_and_is_merged_into_its_unquantized_base(tmp_path):
    base = tiny_models.write_any_model(tmp_path / "base", "qwen3_moe")
    config = new_run(base)
    params, network = trained(config)
    assert {one.dtype for name, one in network.named_parameters() if ".experts." in name} == {torch.uint8}
    export_model(checkpoint(config, params), tmp_path / "merged", merge=True, dtype="float32")
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "merged")
    unquantized = spec_of(new_run(base, base_dtype="float32")).build(torch.from_numpy(params)).eval()
    torch.testing.assert_close(merged(TOKENS).logits, unquantized(TOKENS), rtol=0, atol=1e-4)


def test_a_run_without_the_setting_keeps_its_experts(tmp_path):
    spec = spec_of(pinned(tiny_models.write_any_model(tmp_path, "qwen3_moe"), lora_rank=2, base_dtype="nf4"))
    assert {getattr(*stack).dtype for stack in expert_stacks(spec.load())} == {torch.float32}


def test_a_run_that_continues_an_export_keeps_its_choice_for_the_experts(tmp_path):
    config = new_run(tiny_models.write_any_model(tmp_path / "base", "qwen3_moe"), quantize_experts=False)
    export_model(checkpoint(config, spec_of(config).initial()), tmp_path / "adapter")
    table = ModelChoice(init_from=tmp_path / "adapter").table()
    assert (new_model_settings(table) | table)["quantize_experts"] is False


def test_experts_with_adapters_are_not_quantized(tmp_path):
    base = tiny_models.write_any_model(tmp_path, "qwen3_moe")
    assert new_run(base, lora_targets="q_proj,down_proj").quantize_experts is None
    with pytest.raises(ConfigError, match="remove quantize_experts"):
        new_run(base, lora_targets="q_proj,down_proj", quantize_experts=True)


def test_an_evaluation_changes_neither_the_logits_nor_the_gradients(tmp_path, monkeypatch):
    monkeypatch.setattr("bitsandbytes.nn.modules.has_avx512bf16", lambda: True)
    spec = spec_of(pinned(tiny_models.write_model(tmp_path / "model", "llama"), lora_rank=2, base_dtype="nf4"))
    network = spec.build(torch.from_numpy(spec.initial()))

    def step():
        network.train()
        logits = network(TOKENS)
        return [logits, *torch.autograd.grad(logits.square().sum(), list(network.named.values()))]

    before = step()
    network.eval()
    with torch.no_grad():
        network(TOKENS)
    torch.testing.assert_close(step(), before, rtol=0, atol=0)
