"""A trainer keeps compiled code only if it is right and faster, and refuses a card that miscalculates."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig
from atoll.node.models.network import IGNORED
from atoll.node.training import device, device_model
from atoll.node.training.learner import Learner
from atoll.node.training.options import DeviceOptions
from atoll.node.training.passes import agreement, compiled_code, compiling, verdicts

from .learners import CPU, MODEL, TEXT, compile_with, make, train


@pytest.fixture
def card(monkeypatch, tmp_path):
    """Let the CPU decide as a card does, with a compiler that only changes the time and the blocks' results."""
    card = SimpleNamespace(seconds=0.5, factor=1.0, compilations=[], said=[])
    block = compiled_code.CompiledCode.block
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv(compiling.CACHE_VARIABLE, str(tmp_path))
    monkeypatch.setattr(device_model, "SELF_COMPILING", ("cpu",))
    monkeypatch.setattr(compiled_code, "_compiled", lambda function: function)
    monkeypatch.setattr(compiled_code.CompiledCode, "_count_miss", lambda _: None)
    monkeypatch.setattr(compiled_code.CompiledCode, "block", lambda *args: block(*args) * card.factor)
    monkeypatch.setattr(
        compiling.CompileTrial, "_seconds", lambda trial: card.seconds if trial._subject.blocks.is_compiled else 1.0
    )
    return card


def start(card, compile=None, **options):
    card.said.clear()
    learner = Learner(
        MODEL, InnerConfig(warmup=0), 100, 1, TEXT, spec_of(MODEL).initial(), device=CPU, apart=True,
        options=DeviceOptions(compile, **options), on_notice=card.said.append, on_compile=card.compilations.append,
    )  # fmt: skip
    learner.load()
    return learner


def test_a_cpu_tries_nothing_unasked(monkeypatch):
    monkeypatch.delattr(Learner, "_trial_loss")
    learner = make(options=DeviceOptions(compile=None))
    assert (learner.said, learner.blocks.is_compiled) == ([], False)


@pytest.mark.slow
def test_a_faster_step_is_kept_and_timed_only_once(card):
    learner = start(card)
    assert (card.said, learner.describe()["compiled"], learner.describe()["compile_speedup"]) == ([], True, 2.0)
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


def test_a_short_run_is_not_compiled(card):
    assert not start(card, run_steps=1000).blocks.is_compiled
    assert card.said == card.compilations == []


@pytest.mark.slow
def test_a_compiler_that_was_missing_is_tried_again(card, monkeypatch):
    def missing(_):
        raise OSError("no gcc")

    with monkeypatch.context() as patch:
        patch.setattr(compiling, "check_compiler", missing)
        start(card)
    assert ["no gcc" in line for line in card.said] == [True]
    assert start(card).blocks.is_compiled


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
