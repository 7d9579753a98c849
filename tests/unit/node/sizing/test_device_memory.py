"""The model of device memory, compared with the tensors that a learner really holds."""

import json
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest
import torch

from atoll.node.models import files
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, ModelConfig, read_model_table
from atoll.node.models.huggingface.hf_loading import load_pretrained
from atoll.node.sizing.choice import Hardware, Workload, choose_fit
from atoll.node.sizing.device import Fit, activation_bytes, device_memory, fit
from atoll.node.sizing.settings import LOSSY, Saving, Settings
from atoll.node.sizing.shape import ModelShape
from atoll.node.training.learner import Learner
from atoll.organiser.drafts.model_pins import pin_model
from tests.support import tiny_models
from tests.support.engines import engine_of
from tests.support.manifests import new_manifest

from .model_sizes import GEMMA3_4B, QWEN3_30B

ONE_B = ModelShape.from_preset("1b")
LLAMA_8B = {
    "hidden_size": 4096, "num_hidden_layers": 32, "intermediate_size": 14336, "num_attention_heads": 32,
    "num_key_value_heads": 8, "vocab_size": 128256, "tie_word_embeddings": False, "rms_norm_eps": 1e-5,
}  # fmt: skip


@pytest.mark.slow
def test_sizing_does_not_import_torch():
    code = "import sys, atoll.node.sizing.device, atoll.node.devices.options; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.parametrize(("settings", "parameters"), [(LLAMA_8B, 8_030_261_248), ({"n_embd": 768}, 124_439_808)])
def test_a_configuration_gives_the_published_parameter_count(settings, parameters):
    assert ModelShape.from_hf_config(settings, 1024).total == pytest.approx(parameters, rel=0.01)


def test_a_configuration_that_relies_on_the_defaults_of_transformers_gives_the_size_of_its_model():
    import transformers

    config = transformers.AutoConfig.for_model(**GEMMA3_4B["text_config"])
    with torch.device("meta"):
        parameters = transformers.AutoModelForCausalLM.from_config(config).num_parameters()
    shape = ModelShape.from_hf_config(GEMMA3_4B, 1024)
    assert (shape.total, shape.vocab) == (pytest.approx(parameters, rel=0.01), config.vocab_size)


@pytest.mark.parametrize("family", ["cohere", "olmo", "stablelm"])
def test_a_gated_model_without_rms_norm_is_counted_in_full(family):
    import transformers

    config = transformers.AutoConfig.for_model(family, num_hidden_layers=4)
    with torch.device("meta"):
        parameters = transformers.AutoModelForCausalLM.from_config(config).num_parameters()
    assert ModelShape.from_hf_config(config.to_dict(), 1024).total == pytest.approx(parameters, rel=0.01)


@pytest.mark.parametrize(("context", "is_chunked"), [(2048, True), (64, False)])
def test_the_settings_name_the_chunked_loss_if_it_has_several_chunks(context, is_chunked):
    found = fit(ModelShape.from_hf_config(LLAMA_8B, context), 1, Settings(chunked_loss=False))
    assert found.settings.checkpointing
    assert ("chunked loss" in str(found.settings)) is is_chunked


def test_lora_is_advised_only_to_a_run_without_it():
    shapes = ONE_B, ONE_B.with_lora(8)
    assert ["LoRA" in str(fit(shape, 1, Settings()).error()) for shape in shapes] == [True, False]


@pytest.mark.parametrize("value", [None, 0, -1, "8", [8], True, 1.5, 10**400])
def test_an_unusable_size_in_a_configuration_is_ignored(value):
    settings = dict.fromkeys((*LLAMA_8B, "text_config", "head_dim", "model_type", "hidden_act"), value)
    assert 1e8 < device_memory(ModelShape.from_hf_config(settings, 1024), Settings()).total < 1e10


@pytest.mark.parametrize("parameters", [1, 10**6, 8 * 10**9, 10**13])
def test_a_bare_count_is_kept(parameters):
    memory = device_memory(ModelShape.from_parameters(parameters), Settings(optimizer="adamw"))
    assert memory.state == 16 * parameters


@pytest.mark.parametrize("table", [{}, {"lora_rank": 2, "base_dtype": "nf4"}])
def test_a_manifest_gives_the_shape_without_the_weights(llama, table):
    model = pin_model({"source": "hf", "name": str(llama), "context": 20} | table)
    manifest, exact = new_manifest("shape", model=model), ModelShape.from_spec(spec_of(read_model_table(model)))
    files.stored(model["weights_hash"]).unlink()
    found = ModelShape.from_manifest(manifest)
    assert found.frozen == pytest.approx(exact.frozen, rel=0.01)
    assert replace(found, frozen=exact.frozen) == exact
    assert (exact.layers, exact.width, exact.ffn, exact.frozen_dtype) == (2, 64, 128, table.get("base_dtype"))


def learner_with(settings):
    model = ModelConfig.from_table({"width": 128, "layers": 4, "heads": 2, "ffn": 352, "context": 64})
    shape, inner = ModelShape.from_spec(spec := spec_of(model)), InnerConfig(optimizer=settings.optimizer)
    planned = Fit(settings, device_memory(shape, settings), 1 << 40)
    return shape, Learner(model, inner, 1, 1, np.zeros(999, np.uint8), spec.initial(), device="cpu", fit=planned)


@pytest.mark.parametrize("precision", ["float32", "bfloat16"])
def test_the_activations_are_what_autograd_keeps(precision):
    settings = Settings(2, precision=precision, runtime=0)
    shape, learner = learner_with(settings)
    kept = {}

    def keep(tensor):
        kept[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage().nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor), engine_of(learner).autocast():
        logits = learner.model(torch.zeros(2, 64, dtype=torch.int64))
    assert logits.requires_grad
    del kept[learner.weights.flat.untyped_storage().data_ptr()]
    assert 0.95 <= activation_bytes(shape, settings) / sum(kept.values()) <= 1.2


@pytest.mark.parametrize(("optimizer", "bits"), [("adamw", 32), ("muon", 32), ("muon", 8)])
def test_the_optimizer_state_is_what_the_optimizer_holds(optimizer, bits):
    _, learner = learner_with(Settings(optimizer=optimizer, optimizer_bits=bits, precision="float32"))
    held = [tensor for group in learner.state.optimizer.adamw for tensor in (*group.averages, *group.squares)]
    for stack in learner.state.optimizer.muon.stacks if optimizer == "muon" else ():
        held += [stack.momentum.levels, stack.momentum.scales] if bits == 8 else [stack.momentum]
    assert learner.fit.memory.optimizer == pytest.approx(sum(tensor.nbytes for tensor in held), rel=0.01)


@pytest.mark.slow
def test_the_measures_come_in_order_as_the_device_shrinks():
    seen = []
    for megabytes in range(80_000, 8_000, -100):
        found = fit(ONE_B, megabytes * 10**6, Settings(8, encoding_vectors=2))
        chosen = found.settings
        stage = (chosen.encoding_vectors, chosen.checkpointing, chosen.optimizer_bits, found.fits)
        seen += [stage] * (stage not in seen[-1:])
        if found.fits and chosen.micro_batch < 8:
            assert device_memory(ONE_B, replace(chosen, micro_batch=2 * chosen.micro_batch)).total > found.capacity
    assert seen == [
        (2, False, 32, True),
        (0, False, 32, True),
        (0, True, 32, True),
        (0, True, 8, True),
        (0, True, 8, False),
    ]
    assert not fit(ONE_B, 12 * 10**9, Settings(8), savings=set(Saving) - LOSSY).fits


def test_shards_and_a_4_bit_base_make_8b_fit():
    shape, wanted = ModelShape.from_hf_config(LLAMA_8B, 2048), Settings(optimizer="adamw")
    assert not fit(shape, 40 * 10**9, wanted).fits
    assert fit(shape, 40 * 10**9, replace(wanted, shards=8)).fits
    assert not fit(shape.with_lora(16), 12 * 10**9, wanted).fits
    assert fit(shape.with_lora(16, "nf4"), 12 * 10**9, wanted).fits


@pytest.mark.parametrize("shards", [1, 8])
def test_the_experts_of_a_4_bit_mixture_are_whole_on_every_device(shards):
    shape = ModelShape.from_hf_config(QWEN3_30B, 2048)
    assert shape.total == pytest.approx(30.5e9, rel=0.01)
    shape, settings = shape.with_lora(16, "nf4"), Settings(shards=shards)
    assert device_memory(shape, settings).frozen == pytest.approx(59.7e9, rel=0.01)
    assert device_memory(replace(shape, quantizes_experts=True), settings).frozen == pytest.approx(16.7e9, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("has_experts", [False, True])
def test_a_4_bit_base_takes_what_is_loaded(has_experts, tmp_path):
    import transformers

    sizes = {"hidden_size": 256, "head_dim": 128, "moe_intermediate_size": 256, "tie_word_embeddings": False}
    config = tiny_models.any_config("qwen3_moe", **sizes)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(tmp_path)
    loaded = load_pretrained(tmp_path, torch.bfloat16, torch.device("cpu"), quantize_experts=has_experts)
    shape = ModelShape.from_hf_config(json.loads((tmp_path / "config.json").read_text()), 16).with_lora(1, "nf4")
    frozen = device_memory(replace(shape, quantizes_experts=has_experts), Settings()).frozen
    assert frozen == pytest.approx(loaded.get_memory_footprint(), rel=0.03)


def test_a_first_stage_has_room_for_the_gradient_of_its_embedding_before_that_is_accumulated():
    whole = ModelShape.from_hf_config(LLAMA_8B, 512)
    first = whole.stage([1], 0, whole.embeddings // 2 + (whole.total - whole.embeddings) // whole.layers)
    memory = device_memory(first, Settings(optimizer="adamw", in_flight=1, chunked_loss=False))
    assert memory.activations + memory.temporaries >= 4 * whole.vocab * whole.width


def test_a_model_that_cannot_fit_gets_one_line_with_the_numbers():
    error = fit(ONE_B, 6 * 10**9, Settings(8)).error("cuda:0")
    assert error.exit_code == 7
    for words in ("cuda:0, which has 6.0 GB free", "chunked loss, activation checkpointing, 8-bit", "weights 3.8 GB"):
        assert words in str(error)
    assert "\n" not in str(error)


def test_a_family_that_overflows_in_float16_is_planned_without_it():
    gemma = ModelShape.from_hf_config(GEMMA3_4B, 1024).with_lora(16)
    run = Workload(4, "adamw")
    t4 = Hardware("cuda", 15 * 2**30, "float16", half="float16")

    def chosen(shape, card):
        found = choose_fit(run, shape, card)
        assert found.fits
        return found.settings.precision, found.settings.has_bfloat16_base

    assert chosen(gemma, t4) == ("float32", True)
    assert chosen(gemma, replace(t4, precision="float32")) == ("float32", True)
    assert chosen(gemma, replace(t4, free=32 * 2**30)) == ("float32", False)
    assert chosen(gemma, t4.forced_to("float16", "T4")) == ("float16", False)
    assert chosen(gemma, replace(t4, precision="bfloat16", half="bfloat16")) == ("bfloat16", False)
    assert chosen(ModelShape.from_hf_config(LLAMA_8B, 1024).with_lora(16, "nf4"), t4) == ("float16", False)
