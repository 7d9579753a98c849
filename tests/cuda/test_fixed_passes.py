"""Packed passes, replayed as graphs, have the gradient of the plain ones, or are refused."""

import gc
import inspect
import weakref
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch

from atoll.node.data.samples import Rehearsed
from atoll.node.models.huggingface import hf_loading, hf_network, hybrid
from atoll.node.training import engine
from atoll.node.training.passes import fast_paths, graphs
from tests.support import tiny_models
from tests.support.engines import leave_float16
from tests.unit.node.training.learners import pinned

from . import faults
from .card import card
from .fixed_passes import (
    CHATS,
    CONTEXT,
    PLAIN_TEXT,
    assert_is_like_the_cpu,
    batches_of,
    gradient_of,
    learner_of,
    model_of,
)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("family", "precision", "samples", "changes"),
    [
        ("llama", "bfloat16", "chats", {}),
        ("built-in", "float16", "chats", {}),
        ("built-in", "bfloat16", "chats", {"checkpointing": True}),
        ("built-in", "bfloat16", "text", {}),
        ("llama", "bfloat16", "text", {"checkpointing": True}),
        ("llama", "float16", "chats", {}),
        ("gemma3_text", "bfloat16", "chats", {}),
    ],
)
def test_replayed_passes_have_the_gradient_of_the_cpu(family, precision, samples, changes, tmp_path):
    card.replace(precision)
    samples = CHATS if samples == "chats" else PLAIN_TEXT
    learner = learner_of(model_of(family, tmp_path), samples, **changes)
    has_varlen = precision == "bfloat16" and (family != "built-in" or samples is CHATS)
    assert (learner.said, learner.engines.describe()["graphs"], learner.engines.describe()["varlen"]) == (
        [],
        True,
        has_varlen,
    )
    work = card.measure()
    assert_is_like_the_cpu(learner, batches_of(samples))
    assert work.replays >= 2 * 5


@pytest.mark.slow
def test_rehearsed_rows_share_the_replayed_passes(tmp_path):
    learner = learner_of(model_of("llama", tmp_path))
    learner.model.logits_at_once = 4000
    batch = CHATS.batch([4, 1])
    batch.rehearsed = Rehearsed(CHATS.batch([0, 3, 3, 11]), 0.5)
    assert_is_like_the_cpu(learner, [batch])
    work = card.measure()
    gradient_of(learner, batch)
    assert (work.replays, work.waits) == (2, 2), "one wait for the loss, and one of this test"


@pytest.mark.slow
def test_a_step_prepares_the_next_one_only_for_the_units_that_come(tmp_path):
    model = model_of("built-in", tmp_path)
    early, late = learner_of(model), learner_of(model)
    steps = [np.array(units) for units in ([0, 1], [4, 6], [8, 9], [2])]
    with mock.patch.object(CHATS, "batch", wraps=CHATS.batch) as read:
        guesses = [steps[1], steps[3], None, None]
        losses = [early.step(units, 0, 0, None, guess) for units, guess in zip(steps, guesses, strict=True)]
    assert [call.args[0].tolist() for call in read.call_args_list] == [[0, 1], [4, 6], [2], [8, 9], [2]]
    assert losses == [late.step(units, 0, 0) for units in steps]


@pytest.mark.slow
def test_a_stale_buffer_is_noticed(tmp_path):
    with faults.stale_buffers():
        learner = learner_of(model_of("llama", tmp_path))
    assert ["without CUDA graphs, because such a pass disagrees" in line for line in learner.said] == [True]
    assert (learner.engines.describe()["graphs"], learner.engines.describe()["varlen"]) == (False, True)
    assert_is_like_the_cpu(learner, batches_of(CHATS))


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["boundaries", "tensor"])
def test_wrong_attention_is_noticed(fault, tmp_path):
    with faults.ignored_boundaries() if fault == "boundaries" else faults.lost_tensor(layer=1):
        learner = learner_of(model_of("llama", tmp_path))
    assert ["without variable-length attention, because such a pass" in line for line in learner.said] == [True]
    assert (learner.engines.describe()["graphs"], learner.engines.describe()["varlen"]) == (True, False)
    assert_is_like_the_cpu(learner, batches_of(CHATS))


@pytest.mark.slow
def test_a_model_that_ignores_the_boundaries_is_noticed(tmp_path):
    with mock.patch.object(hf_network, "NEED_MASK", ()):
        learner = learner_of(model_of("stablelm", tmp_path))
    assert ["without variable-length attention" in line for line in learner.said] == [True]
    assert_is_like_the_cpu(learner, batches_of(CHATS)[:2])


@pytest.mark.slow
@pytest.mark.long_after(1)
@pytest.mark.parametrize("factor", [-1.0, 1.0], ids=["wrong", "right"])
def test_the_kernels_of_linear_attention_are_adopted_only_if_they_agree(factor, tmp_path):
    with hf_loading._loading():
        from transformers.models.qwen3_next.modeling_qwen3_next import torch_chunk_gated_delta_rule
    calls = []

    def kernel(query, *arguments, **options):
        calls.append(query.device.type)
        output, state = inspect.unwrap(torch_chunk_gated_delta_rule)(query, *arguments, **options)
        return factor * output, state

    with hf_loading._loading():
        model = pinned(tiny_models.write_any_model(tmp_path, "qwen3_5_text"), lora_rank=4, context=CONTEXT)
    card.replace("bfloat16")
    library = SimpleNamespace(import_module=lambda _: SimpleNamespace(chunk_gated_delta_rule=kernel))
    with (
        mock.patch.object(hybrid, "importlib", library),
        mock.patch.object(engine, "check_compiler"),
        mock.patch.object(fast_paths, "SELF_COMPILING", ()),
    ):
        learner = learner_of(model, micro_batch=1, compile=None, has_graphs=False)
        calls.clear()
        assert_is_like_the_cpu(learner, batches_of(CHATS)[:1])
    refusal = "without the kernels of flash-linear-attention, because such a pass disagrees"
    assert [refusal in line for line in learner.said] == ([True] if factor < 0 else []), learner.said
    assert learner.engines.describe()["varlen"]
    assert set(calls) == (set() if factor < 0 else {"cuda"})
    assert learner.engines.describe().get("linear_kernels", False) == (factor > 0)


def test_a_model_that_waits_for_the_card_is_not_captured(tmp_path):
    from atoll.node.models.transformer import SwiGLU

    forward = SwiGLU.forward
    with mock.patch.object(SwiGLU, "forward", lambda module, x: forward(module, x) * bool(x.isfinite().all())):
        learner = learner_of(model_of("built-in", tmp_path))
    assert ["without CUDA graphs, because operation not permitted" in line for line in learner.said] == [True]
    assert_is_like_the_cpu(learner, batches_of(CHATS)[:1])


@pytest.mark.slow
@pytest.mark.parametrize("checkpointing", [False, True])
def test_dropout_varies_between_replays_and_is_never_repeated_wrongly(checkpointing, tmp_path):
    from atoll.node.models.transformer import SwiGLU

    forward = SwiGLU.forward
    with mock.patch.object(SwiGLU, "forward", lambda module, x: torch.dropout(forward(module, x), 0.3, True)):
        learner = learner_of(model_of("built-in", tmp_path), checkpointing=checkpointing)
        losses = {gradient_of(learner, CHATS.batch([0, 1]))[0] for _ in range(3)}
    assert len(losses) == 3
    assert learner.engines.describe()["graphs"] != checkpointing, learner.said
    assert ["cannot repeat the dropout" in line for line in learner.said] == [True] * checkpointing


@pytest.mark.slow
def test_a_full_card_halves_the_passes_and_gives_up_the_graphs_before_it_checkpoints(tmp_path):
    learner = learner_of(model_of("built-in", tmp_path), micro_batch=4)
    tried = []
    outputs_of = learner.model.outputs_of

    def outputs_if_checkpointed(hidden, batch):
        tried.append((batch.inputs.numel(), learner.engines.describe()["graphs"], learner.settings.checkpointing))
        if not learner.settings.checkpointing:
            raise torch.OutOfMemoryError("out of memory")
        return outputs_of(hidden, batch)

    learner.model.outputs_of = outputs_if_checkpointed
    assert_is_like_the_cpu(learner, [CHATS.batch([8] * 4)])
    replayed = [(size, True, False) for size in (256, 128, 64)]
    assert tried[:3] == replayed
    assert tried[3][1:] == (False, False)
    assert tried.index((64, False, False)) + 1 == [is_checkpointed for *_, is_checkpointed in tried].index(True)


@pytest.mark.slow
def test_a_model_that_leaves_float16_is_captured_again(tmp_path):
    card.replace("float16")
    learner = learner_of(model_of("built-in", tmp_path))
    leave_float16(learner)
    work = card.measure()
    assert_is_like_the_cpu(learner, batches_of(CHATS)[:1])
    assert (work.replays > 0, set(work.flops)) == (True, {torch.float32})


@pytest.mark.parametrize("message", ["operation not permitted", "CUDA error: out of memory"])
@pytest.mark.slow
def test_a_failed_capture_leaves_no_tensors_to_the_next_engine(message, tmp_path):
    held, alive = [], []
    build = engine.build_engine

    def failing(owner, batch, buffer):
        hidden = owner._hidden(batch)
        held.append(weakref.ref(hidden))
        with owner._capturing():
            try:
                raise RuntimeError(message)
            finally:
                if "not permitted" in message:  # A spoilt capture fails at its end too.
                    raise RuntimeError("operation failed due to a previous error during capture")

    def building(*arguments):
        alive.extend(reference() is not None for reference in held)
        return build(*arguments)

    gc.disable()  # A trainer's full collections are many steps apart.
    try:
        with mock.patch.object(graphs.Graphs, "_capture", failing), mock.patch.object(engine, "build_engine", building):
            learner_of(model_of("built-in", tmp_path), micro_batch=1)
    finally:
        gc.enable()
    assert set(alive) == {False}


@pytest.mark.slow
def test_a_capture_that_never_fits_costs_only_the_graphs(tmp_path):
    with mock.patch.object(graphs.Graphs, "_capture", side_effect=torch.OutOfMemoryError("out of memory")):
        learner = learner_of(model_of("built-in", tmp_path), micro_batch=8)
    assert (learner.settings.micro_batch, learner.settings.checkpointing) == (8, False)
    assert ["continues without CUDA graphs" in line for line in learner.said] == [True]
    assert_is_like_the_cpu(learner, batches_of(CHATS)[:1])


@pytest.mark.slow
def test_a_driver_without_memory_for_a_graph_halves_the_passes(tmp_path):
    capture = graphs.Graphs._capture

    def small_only(owner, batch, buffer):
        if batch.inputs.numel() > 2 * CONTEXT:
            with owner._capturing():
                raise RuntimeError("CUDA error: out of memory")
        return capture(owner, batch, buffer)

    with mock.patch.object(graphs.Graphs, "_capture", small_only):
        learner = learner_of(model_of("built-in", tmp_path), micro_batch=4)
    assert (learner.said, learner.settings.micro_batch, learner.engines.describe()["graphs"]) == ([], 2, True)
