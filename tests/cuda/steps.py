"""Counts the work of training steps on the simulated card, for the tests and for ``bench.simulated_gpu``."""

import contextlib
import json
from dataclasses import replace
from unittest import mock

import numpy as np
import torch

from atoll.node.data.samples import ArraySamples
from atoll.node.devices.fitting import fit_device
from atoll.node.islands.encoding.activations import ActivationCodec
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, ModelConfig, read_model_table
from atoll.node.models.huggingface import hf_loading
from atoll.node.sizing.device import device_memory
from atoll.node.sizing.shape import ModelShape
from atoll.node.training.learner import Learner
from atoll.node.training.stage_learner import StageLearner
from atoll.organiser.drafts import model_pins
from atoll.protocol.rules.stages import StepShape
from tests.support import tiny_models

from .card import card

CUDA = torch.device("cuda:0")
TEXT = np.frombuffer(b"the quick brown fox jumps over the lazy dog. " * 4000, np.uint8)
QWEN = {
    "model_type": "qwen2", "hidden_size": 896, "intermediate_size": 4864, "num_hidden_layers": 24,
    "num_attention_heads": 14, "num_key_value_heads": 2, "vocab_size": 151_936, "max_position_embeddings": 32_768,
    "tie_word_embeddings": True, "rms_norm_eps": 1e-6,
}  # fmt: skip
"""The configuration of Qwen2.5-0.5B."""


def sized_model(folder, settings, context, cuts=None, **table):
    """Return the ``[model]`` table of a Hugging Face model without its weights, for a card without values."""
    if not (folder / "config.json").exists():
        tiny_models.write_model(folder)
    (folder / "config.json").write_text(json.dumps(settings))
    with mock.patch.object(model_pins, "check_tensors"):  # The stored weights belong to a tiny Llama.
        pinned = model_pins.pin_model({"source": "hf", "name": str(folder), "context": context} | table)
    return read_model_table(pinned).model_copy(update={"cuts": cuts})


def on_card(config, dtype=torch.float32):
    from transformers import AutoModelForCausalLM

    with CUDA:
        return AutoModelForCausalLM.from_config(config, dtype=dtype)


def _without_weights():
    def load(folder, dtype=torch.float32, *_, **__):
        return on_card(hf_loading.read_configuration(folder), dtype)

    is_sized = card.backing.type == "meta"
    return mock.patch.object(hf_loading, "load_pretrained", load) if is_sized else contextlib.nullcontext()


def _fit(spec, inner, changes, **options):
    fit = fit_device(spec, inner, CUDA, **options)
    settings = replace(fit.settings, **changes)
    return replace(fit, settings=settings, memory=device_memory(ModelShape.from_spec(spec), settings))


def _weights(spec):
    return np.zeros(spec.parameters, np.float32) if card.backing.type == "meta" else spec.initial()


def new_learner(model, inner, on_notice=lambda _: None, **changes):
    """Return a learner on the card, with ``changes`` to the settings that it would choose."""
    spec = spec_of(model)
    fit = _fit(spec, inner, changes)
    with _without_weights():
        learner = Learner(model, inner, 100, 1, TEXT, _weights(spec), device=CUDA, fit=fit, on_notice=on_notice)
    learner.load()
    return learner


def learner_step(learner):
    """Return a function that takes a step as a node does, which may be interrupted."""
    return lambda: learner.step(np.arange(learner.inner.batch), 0, 50, lambda: None)


def plain_step(model, inner):
    """Return a function that takes a step of a plain transformers loop with autocast, and reads its loss."""
    from peft import LoraConfig, get_peft_model

    rank = getattr(model, "lora_rank", None)
    network = on_card(_transformers_config(model), torch.bfloat16 if rank else torch.float32)
    if rank:
        network = get_peft_model(network, LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear"))
    trained = {name: p for name, p in network.train().named_parameters() if p.requires_grad}
    matrices = {n: p for n, p in trained.items() if inner.optimizer == "muon" and p.dim() == 2 and ".layers." in n}
    optimizers = [torch.optim.Muon(matrices.values(), weight_decay=0)] if matrices else []
    if rest := [p for name, p in trained.items() if name not in matrices]:
        optimizers.append(torch.optim.AdamW(rest, weight_decay=0, fused=True))

    def step():
        tokens = torch.zeros(inner.batch, model.context, dtype=torch.int64).to(CUDA, non_blocking=True)
        with torch.autocast("cuda", torch.bfloat16):
            loss = network(input_ids=tokens, labels=tokens, use_cache=False).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained.values(), inner.grad_clip)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        return loss.item()

    return step


def _transformers_config(model):
    from transformers import LlamaConfig

    if not isinstance(model, ModelConfig):
        return spec_of(model).empty_base().config
    return LlamaConfig(
        vocab_size=model.vocab,
        hidden_size=model.width,
        intermediate_size=model.ffn,
        num_hidden_layers=model.layers,
        num_attention_heads=model.heads,
        num_key_value_heads=model.kv_heads,
        tie_word_embeddings=model.tied,
    )


def new_stage(model, index, in_flight, options=None, **changes):
    """Return the learner of a stage that has ``in_flight`` micro-batches of one sequence in its lane."""
    spec, inner = spec_of(model).stage(index), InnerConfig(batch=in_flight + 1)
    shape = StepShape(inner.batch, 1, model.context, spec.width, spec.vocabulary, sums=spec.sums)
    fit = _fit(spec, inner, changes, micro_batch=1, in_flight=in_flight)
    samples = ArraySamples(TEXT, TEXT[:0], model.context, 0)
    wire = ActivationCodec("bfloat16")
    with _without_weights():
        return StageLearner(
            spec,
            inner,
            shape,
            wire,
            _weights(spec),
            device=CUDA,
            progress=lambda *_: 0.5,
            samples=samples,
            fit=fit,
            options=options,
        )


def stage_step(stage):
    """Return a function that takes a step in which the stage holds as many micro-batches as it may."""
    shape, held, network = stage._shape, stage.settings.in_flight, stage.model.stages[0]
    hidden, targets = bytes(2 * shape.context * shape.width), bytes(4 * shape.context)

    def step():
        if network.is_first:
            stage.read(range(shape.batch))
        for index in range(shape.count + held):
            if index >= held and not network.is_last:
                stage.backward(index - held, hidden)
            if index < shape.count and network.is_last:
                stage.score(index, hidden, targets, shape.batch * shape.context)
            elif index < shape.count:
                stage.forward(index, b"" if network.is_first else hidden)
        stage.update(stage.total_norm(stage.summarise()[0]), 0, 0)

    return step


def counted(step):
    """Return the work of a step after the first, which allocates state."""
    step()
    work = card.measure()
    step()
    card.measure()
    return work


def predicted(learner):
    """Return the calculated bytes of a learner's tensors, without the allowance for the allocator and the libraries."""
    return learner.engines.fit.memory.total - learner.engines.fit.memory.overhead
