"""The checks of ``make test-null-gpu``. Models have their real widths, but few layers."""

from __future__ import annotations

import json
import subprocess
import sys
from unittest import mock

import numpy as np
import pytest
import torch

from atoll.node.islands.encoding import codecs_torch, selftest
from atoll.node.runtime.checks import benchmark
from atoll.node.training import device
from atoll.node.training.options import DeviceOptions
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.codecs import DENSER
from tests.cuda.steps import CUDA, new_stage, predicted, stage_step
from tests.support import tiny_models

from ..unit.node.training.learners import pinned
from . import steps

FLASH, EFFICIENT = "flash_fwd", "fmha_cutlassF"
UNMASKED = FLASH if torch.cuda.get_device_capability() >= (8, 0) else EFFICIENT
LAYERS = 2


@pytest.fixture(autouse=True)
def card(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    device.forget_devices()
    with steps.without_values():
        yield
    torch.cuda.set_per_process_memory_fraction(1.0)
    torch.compiler.reset()


@pytest.fixture
def trusted(monkeypatch):
    monkeypatch.setattr(device, "difference_from_cpu", lambda _: "")


def model_of(kind, folder, **table):
    if kind == "qlora":  # Quantizing needs files with weights.
        return pinned(tiny_models.write_model(folder / "model"), lora_rank=8, base_dtype="nf4")
    if kind == "lora":
        table["lora_rank"] = 16
    return steps.model_named("150m" if kind == "preset" else "smollm2-135m", folder, LAYERS, **table)


def test_a_trainer_refuses_the_card():
    with pytest.raises(ResourceError, match="computes wrong results"):
        device.choose_device("cuda:0")
    assert device.choose_device("auto").type == "cpu"
    assert "computes wrong results" in device.unusable_gpu()


def test_the_doctor_refuses_the_card(tmp_path):
    command = ["doctor", "--json", "--state", str(tmp_path), "--listen", "/ip4/127.0.0.1/tcp/0"]
    done = subprocess.run([sys.executable, "-m", "atoll", *command], capture_output=True, text=True, check=False)
    assert done.returncode == ResourceError.exit_code, done
    assert "computes wrong results" in str(json.loads(done.stdout))


def test_every_part_of_the_self_test_runs_and_finds_wrong_values(trusted):
    for check in selftest.self_test("cuda", seconds=0).checks:
        assert not check.ok, check
        assert "Error" not in check.detail, check


@pytest.mark.parametrize("name", [*codecs_torch.SUPPORTED, *DENSER])
def test_a_codec_encodes_a_contribution(name):
    with mock.patch.object(codecs_torch, "defect", return_value=""), pytest.raises(selftest._Mismatch):
        selftest._encodes(CUDA, name)


@pytest.mark.parametrize("is_packed", [False, True], ids=["text", "packed"])
@pytest.mark.parametrize("kind", ["preset", "full", "lora", "qlora"])
def test_an_eager_step_has_fused_attention_and_the_calculated_memory(kind, is_packed, tmp_path):
    optimizer = "muon" if kind == "preset" else "adamw"
    learner = steps.new_learner(model_of(kind, tmp_path), 4, is_packed=is_packed, optimizer=optimizer)
    work = steps.counted(steps.step_of(learner))
    assert work.launches(EFFICIENT if is_packed else UNMASKED) >= LAYERS, work.kernels
    assert work.reserved <= 1.1 * learner.fit.memory.total
    if kind != "qlora":  # The libraries' workspaces outweigh a tiny model.
        np.testing.assert_allclose(predicted(learner), work.tensors, rtol=0.15)


@pytest.mark.parametrize("index", [0, 1])
@pytest.mark.parametrize("kind", ["preset", "lora"])
def test_a_stage_has_fused_attention(kind, index, tmp_path):
    assert steps.counted(stage_step(stage_of(kind, index, tmp_path))).launches(UNMASKED)


def stage_of(kind, index, folder, **more):
    table = {"tied": False} if kind == "preset" else {}
    with mock.patch("tests.cuda.steps._weights", lambda spec: np.zeros(spec.parameters, np.float32)):
        return new_stage(model_of(kind, folder, cuts="1", **table), index, 2, **more)


def test_a_step_recovers_from_a_full_card(tmp_path):
    learner = steps.new_learner(model_of("preset", tmp_path), 8)
    needed = steps.counted(steps.step_of(learner)).tensors
    torch.cuda.empty_cache()
    torch.cuda.set_per_process_memory_fraction(0.7 * needed / torch.cuda.mem_get_info()[1])
    steps.step_of(learner)()
    assert learner.micro_batch < 8


@pytest.mark.parametrize(
    ("kind", "batch", "is_packed"), [("preset", 14, False), ("full", 3, False), ("lora", 3, True), ("qlora", 3, False)]
)
def test_compiled_code_serves_every_pass(kind, batch, is_packed, tmp_path):
    said = []
    model = model_of(kind, tmp_path)
    learner = steps.new_learner(model, batch, compile=True, is_packed=is_packed, on_notice=said.append)
    steps.step_through_shapes(learner)
    learner.blocks.checkpoint()  # A trainer takes these two measures when memory runs out.
    learner.model.logits_at_once = 1 << 26
    assert steps.counted(steps.step_of(learner)).launches("triton")
    assert (said, learner.blocks.misses) == ([], 0)


def test_compiled_code_serves_a_stage(tmp_path):
    stage = stage_of("preset", 1, tmp_path, options=DeviceOptions(compile=True))
    assert steps.counted(stage_step(stage)).launches("triton")
    assert stage.blocks.misses == 0


def test_the_benchmark_tries_compiled_code_unasked(trusted):
    found = benchmark._measure(benchmark._Order("cuda:0", "demo", 4, "muon", False, DeviceOptions(None), 1, 0.0))
    assert found.compile_speedup is not None, found
    assert found.uncompiled_calls == 0
