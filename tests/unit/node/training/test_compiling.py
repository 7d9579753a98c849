"""A trainer keeps compiled code only if it is right and faster, and refuses a card that miscalculates."""

import contextlib
import math
import os
import select
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.nn.functional as F

from atoll.node.islands.trainer.worker import Worker
from atoll.node.models.catalog import shallow_spec, spec_of
from atoll.node.models.config import InnerConfig
from atoll.node.models.loss import IGNORED
from atoll.node.models.spec import SHALLOW_VOCABULARY
from atoll.node.sizing.device import device_memory
from atoll.node.training import device, device_model
from atoll.node.training.blocks import Blocks, _kind_of, blocks_of
from atoll.node.training.learner import Learner
from atoll.node.training.options import DeviceOptions, Devices, Gpu
from atoll.node.training.passes import (
    agreement,
    background,
    code_cache,
    compiled_code,
    compiler_process,
    shallow_copy,
    verdicts,
)
from tests.support import tiny_models
from tests.support.losses import loss_on

from .learners import CPU, MODEL, TEXT, compile_with, make, pinned, train


@pytest.fixture
def card(monkeypatch, tmp_path):
    """Let the CPU decide as a card does, with a compiler that only changes the time and the blocks' results."""
    card = SimpleNamespace(seconds=0.5, factor=1.0, compilations=[], said=[])
    block = compiled_code.CompiledCode.block
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv(code_cache.CACHE_VARIABLE, str(tmp_path))
    monkeypatch.setattr(device_model, "SELF_COMPILING", ("cpu",))
    monkeypatch.setattr(compiled_code, "_compiled", lambda function: function)
    monkeypatch.setattr(compiled_code.CompiledCode, "_count_miss", lambda _: None)
    monkeypatch.setattr(compiled_code.CompiledCode, "block", lambda *args: block(*args) * card.factor)
    monkeypatch.setattr(compiled_code.CompiledCode, "only_cached", lambda _: contextlib.nullcontext())
    monkeypatch.setattr(background, "SPACING", 0.0)
    monkeypatch.setattr(background, "COMPILER_RAM", 0)
    monkeypatch.setattr("atoll.node.sizing.compiler.TUNING", 0)
    monkeypatch.setattr(
        background.BackgroundTrial,
        "_seconds",
        lambda trial, _: card.seconds if trial._learner.blocks.is_compiled else 1.0,
    )
    card.process = mock.Mock(has_ended=lambda: True, objection=lambda: "")
    monkeypatch.setattr(background, "CompilerProcess", lambda order: card.compilations.append(order) or card.process)
    return card


def start(card, compile=None):
    card.said.clear()
    learner = Learner(
        MODEL,
        InnerConfig(warmup=0),
        100,
        1,
        TEXT,
        spec_of(MODEL).initial(),
        device=CPU,
        apart=True,
        options=DeviceOptions(compile),
        on_notice=card.said.append,
    )
    learner.load()
    if learner.awaits_trial:
        background.BackgroundTrial(learner).finish()
    return learner


def on_trial(model=MODEL, **changes):
    learner = make(model, DeviceOptions(None), **changes)
    return learner, background.BackgroundTrial(learner)


def test_a_cpu_tries_nothing_unasked(monkeypatch):
    monkeypatch.delattr(Learner, "_trial_loss")
    learner = make(options=DeviceOptions(compile=None))
    assert (learner.said, learner.blocks.is_compiled, learner.awaits_trial) == ([], False, False)


@pytest.mark.slow
def test_a_faster_step_is_kept_and_timed_only_once(card):
    learner = start(card)
    assert (card.said, learner.describe()["compiled"], learner.speedup) == ([], True, 2.0)
    assert train(learner) == pytest.approx(train(make()), rel=1e-4)
    card.seconds = 5.0
    assert start(card).blocks.is_compiled


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seconds", "factor", "words"), [(1.0, 1.0, "only 1.0 times"), (0.5, 0.0, "disagrees"), (0.5, math.nan, "is nan")]
)
def test_a_slow_or_wrong_step_is_dropped_and_not_compiled_again(card, seconds, factor, words):
    card.seconds, card.factor = seconds, factor
    for _ in range(2):
        assert train(start(card)) == train(make())
        assert [words in line for line in card.said] == [True]
    assert len(card.compilations) == 1
    assert start(card, compile=True).blocks.is_compiled == (factor == 1)


@pytest.mark.parametrize(("outer_step", "compilations"), [(0, 1), (90, 0)])
def test_only_a_long_rest_of_the_run_is_compiled(card, outer_step, compilations):
    card.process.has_ended = lambda: False
    learner, trial = on_trial()
    learner.rounds = 100
    memory = SimpleNamespace(read=lambda: SimpleNamespace(steps=0, step_time=1.0))
    Worker.advance_trial(SimpleNamespace(learner=learner, trial=trial, memory=memory, outer_step=outer_step))
    assert (learner.said, len(card.compilations)) == ([], compilations)


@pytest.mark.slow
def test_a_compiler_that_has_failed_is_tried_again(card):
    card.process.objection = lambda: "no gcc"
    assert not start(card).blocks.is_compiled
    assert ["no gcc" in line for line in card.said] == [True]
    card.process.objection = lambda: ""
    assert start(card).blocks.is_compiled


@pytest.mark.slow
def test_steps_between_the_parts_of_a_trial_are_the_eager_ones(card):
    card.factor = 1.001
    learner, trial = on_trial()
    plain = make()
    for each in (learner, plain):
        each.model.norm.register_forward_hook(lambda _, __, output: F.dropout(output))
    parts = 0
    while learner.awaits_trial:
        assert train(learner, 1) == train(plain, 1)
        generator = torch.get_rng_state()
        trial.advance(math.inf)
        assert torch.equal(torch.get_rng_state(), generator)
        parts += 1
    assert learner.blocks.is_compiled
    assert parts > 5
    assert torch.equal(learner.flat, plain.flat)


def test_the_compiler_borrows_memory_until_training_needs_it(card, monkeypatch):
    monkeypatch.setattr("atoll.node.training.learner.RETURN_OF_MEMORY", 0.0)
    card.process.has_ended = lambda: False
    learner, trial = on_trial(MODEL.model_copy(update={"layers": 8}), optimizer="adamw", batch=None)
    learner.fit = replace(learner.fit, capacity=device_memory(learner.shape, learner.settings).total)
    settings = learner.settings
    trial.advance(math.inf)
    with mock.patch.object(learner.model, "outputs", wraps=learner.model.outputs) as outputs:
        learner.step(torch.arange(settings.micro_batch).numpy(), 0, 0)
        assert max(len(call.args[0].inputs) for call in outputs.call_args_list) < settings.micro_batch
        card.process.close.assert_not_called()
        outputs.side_effect = [torch.OutOfMemoryError(), mock.DEFAULT]
        train(learner, 1)
    card.process.close.assert_called()
    assert "training needs the memory" in trial.finish().objection
    assert learner.settings == settings


def test_a_trial_repeats_no_pass_that_has_run_out_of_memory(card):
    card.process.has_ended = lambda: False
    learner, trial = on_trial(micro_batch=2)
    assert learner._hold_less()
    trial.advance(math.inf)
    assert {shape.sequences for shape in card.compilations[0].passes} == {1}


@pytest.mark.parametrize("end", ["compiled", "shortage"])
def test_a_trainer_with_one_sequence_checkpoints_only_while_it_lends_memory(card, monkeypatch, end):
    monkeypatch.setattr("atoll.node.training.learner.RETURN_OF_MEMORY", 0.0)
    card.process.has_ended = lambda: False
    model = MODEL.model_copy(update={"layers": 16, "context": 128})
    learner, trial = on_trial(model, optimizer="adamw", micro_batch=1, batch=None)
    learner.fit = replace(learner.fit, capacity=device_memory(learner.shape, learner.settings).total)
    trial.advance(math.inf)
    assert learner.blocks.is_checkpointed
    if end == "shortage":
        assert learner._hold_less()
        assert not learner.blocks.is_checkpointed
    card.process.has_ended = lambda: True
    trial.finish()
    assert learner.blocks.is_compiled == (end == "compiled")
    assert (learner.blocks.is_checkpointed, learner.model.logits_at_once) == (False, None)


def test_the_compilers_passes_shrink_to_its_room(card):
    model = MODEL.model_copy(update={"layers": 8, "context": 256})
    learner, trial = on_trial(model, checkpointing=True, batch=None)
    learner.fit = replace(learner.fit, capacity=device_memory(learner.shape, learner.settings).total)
    assert not trial.finish().objection
    assert [shape.sequences for shape in card.compilations[0].passes] in ([2, 1], [3, 2, 1])
    assert learner.micro_batch == 4


@pytest.mark.parametrize("is_chunked", [False, True])
def test_the_compilers_loss_gets_the_logits_of_the_trainers(card, monkeypatch, is_chunked):
    shapes = []
    token_losses = compiled_code.CompiledCode.token_losses
    monkeypatch.setattr(device_model, "LOGITS_AT_ONCE", 12 * 1000)

    def noted(code, logits, targets):
        shapes.append((*logits.shape, targets.storage_offset()))
        return token_losses(code, logits, targets)

    monkeypatch.setattr(compiled_code.CompiledCode, "token_losses", noted)
    _, trial = on_trial(MODEL.model_copy(update={"vocab": 1000}), chunked_loss=is_chunked)
    assert not trial.finish().objection
    of_the_trainer = set(shapes)
    shapes.clear()
    assert shallow_copy.fill_cache(card.compilations[0]) == ""
    assert set(shapes) == of_the_trainer
    assert max(shapes)[:2] == (12 if is_chunked else 4 * MODEL.context, 1000)


def test_a_full_card_stays_eager(card):
    learner, trial = on_trial(micro_batch=1, checkpointing=True)
    learner.fit = replace(learner.fit, capacity=device_memory(learner.shape, learner.settings).total)
    assert "no room to compile" in trial.finish().objection
    assert (len(learner.said), card.compilations) == (1, [])


@pytest.mark.parametrize("changes", [{"shards": 2}, {"in_flight": 1}])
def test_ranks_and_stages_say_that_they_stay_eager(card, changes):
    learner, _ = on_trial(**changes)
    assert not learner.awaits_trial
    assert ["--compile" in line for line in learner.said] == [True]


@pytest.mark.long
@pytest.mark.parametrize("end", ["SIGSEGV", "did not answer", "closed", "orphaned"])
def test_the_compilers_processes_all_end(end, tmp_path, monkeypatch):
    """The worker starts a tool that hangs. Both hold a pipe open for as long as they live."""
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "faulty.py").write_text(
        f"import os, subprocess, time\npipe = open({str(tmp_path / 'pipe')!r}, 'w')\n"
        "subprocess.Popen(['sh', '-c', 'nice; sleep 99'], stdout=pipe, stderr=pipe)\n"
        + ("time.sleep(1)\nos.kill(os.getpid(), 11)" if end == "SIGSEGV" else "time.sleep(99)")
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(compiler_process, "WORKER", "faulty")
    monkeypatch.setattr(compiler_process, "COMPILE_TIMEOUT", 8 if end == "did not answer" else 99)
    with contextlib.closing(compiler_process.CompilerProcess(None)) as process, (tmp_path / "pipe").open() as pipe:
        assert int(pipe.readline()) == min(os.nice(0) + compiler_process.NICENESS, 19)
        if end == "closed":
            process.close()
        elif end == "orphaned":
            process._guard.channel.close()  # The kernel does this for a trainer that is killed or paused.
        else:
            assert end in process.objection()
        assert select.select([pipe], [], [], 30)[0]
        assert pipe.read() == ""


@pytest.mark.long
@pytest.mark.parametrize(("family", "depth"), [("gpt2", 2), ("qwen3_moe", 2), ("smollm3", 4), ("gemma3_text", 6)])
def test_the_compilers_model_has_each_kind_of_block(family, depth, tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    model = pinned(tiny_models.write_model(tmp_path / "model", family, layers=8))
    learner = make(model)
    assert learner.blocks.depth_of_all_kinds() == depth
    spec = shallow_spec(model, depth)
    network = spec.build(torch.zeros(spec.parameters))
    assert loss_on(network, torch.ones(1, 9, dtype=torch.int64)).isfinite()
    assert [*map(_kind_of, blocks_of(network))] == [*map(_kind_of, blocks_of(learner.model)[:depth])]
    assert spec.vocabulary == SHALLOW_VOCABULARY
    assert spec.parameters < spec_of(model).parameters == len(learner.flat)


@pytest.mark.long
def test_a_trainer_generates_no_code_that_the_cache_lacks(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv(code_cache.CACHE_VARIABLE, str(tmp_path))
    monkeypatch.setattr(background.BackgroundTrial, "_fill_cache", lambda *_: ())
    monkeypatch.setattr("torch._inductor.config.cpp.vec_isa_ok", False)  # Probing the CPU takes a C++ compiler.
    torch.compiler.reset()
    learner, trial = on_trial()
    assert "cache lacks" in trial.finish().objection
    assert train(learner) == train(make())


@pytest.mark.long
def test_a_miss_behind_a_graph_break_is_counted(monkeypatch):
    class Broken(torch.nn.Linear):
        def forward(self, x):
            torch._dynamo.graph_break()
            return x + 1 if self.training else x - 1

    compile_with(monkeypatch, "eager")
    block = Broken(1, 1)
    blocks = Blocks(torch.nn.ModuleList([block]))
    assert blocks.compile(lambda: block(torch.ones(1))) == ""
    for misses, is_training in enumerate((True, False)):
        with blocks.without_compiling():
            block.train(is_training)(torch.ones(1))
        assert blocks.misses == misses
    with blocks.without_compiling(), blocks.eagerly():
        block(torch.ones(3, 2))
    assert (blocks.misses, blocks.is_compiled) == (1, True), "a pass that is meant to be eager is no miss"


def test_an_old_or_damaged_verdict_is_ignored(card, monkeypatch):
    for damaged in (b"", b"[]", b'{"objection": "\xff"}', b'{"a":' + b"[" * 9000):
        verdicts.remember("key", verdicts.Verdict("slow"))
        assert verdicts.recall("key").objection == "slow"
        (verdicts.folder() / "key").write_bytes(damaged)
        assert verdicts.recall("key") is None
    verdicts.remember("key", verdicts.Verdict("slow"))
    monkeypatch.setattr(verdicts, "KEPT_FOR", 0)
    assert verdicts.recall("key") is None


@pytest.mark.long
def test_passes_that_miss_the_compiled_code_are_reported(monkeypatch):
    compile_with(monkeypatch, "eager")
    learner = make(options=DeviceOptions(compile=True))
    train(learner)
    assert (learner.said, learner.blocks.misses) == ([], 0)
    learner.dtype = torch.bfloat16
    train(learner)
    assert learner.blocks.misses == 3 * (MODEL.layers + 2)
    assert ["have run uncompiled" in line for line in learner.said] == [True]


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_loss_for_the_compiler_is_torchs(card, dtype):
    logits = (20 * torch.randn(4, 50, generator=torch.Generator().manual_seed(0))).to(dtype).requires_grad_()
    targets = torch.tensor([0, IGNORED, 49, 7])
    ours = compiled_code.CompiledCode().token_losses(logits.clone(), targets)
    theirs = F.cross_entropy(logits.float(), targets, reduction="none")
    torch.testing.assert_close(ours, theirs)
    weights = torch.tensor([1.0, 2.0, 3.0, 0.5])
    torch.testing.assert_close(*(torch.autograd.grad(losses, logits, weights) for losses in (ours, theirs)))


@pytest.mark.parametrize(
    ("loss", "gradient", "is_refused"), [(1.01, 1.1, False), (0.3, 1, True), (1, 0, True), (1, math.nan, True)]
)
def test_only_a_card_with_gross_errors_is_refused(monkeypatch, loss, gradient, is_refused):
    with torch.inference_mode():
        right = agreement._tiny_step(CPU)
    found = agreement.Outcome(loss * right.loss, gradient * right.gradient)
    monkeypatch.setattr(agreement, "_tiny_step", lambda place: right if place == CPU else found)
    assert device._fails(torch.device("cuda:0")).startswith(device.MISCALCULATES) == is_refused
    monkeypatch.setattr(device, "describe_devices", lambda: Devices(gpus=(Gpu("cuda:0", "card", 1, 1, "float32"),)))
    assert (device.tested_devices("auto").usable("auto") == []) == is_refused
