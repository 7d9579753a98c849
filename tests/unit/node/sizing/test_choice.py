"""``atoll doctor``, ``atoll plan`` and the trainers come to the same settings and the same verdict."""

import functools
import json
from dataclasses import replace
from itertools import product

import pytest
import torch

from atoll.__main__ import run
from atoll.node.devices import fitting
from atoll.node.devices.options import DeviceOptions
from atoll.node.devices.options import Gpu as Card
from atoll.node.islands.device_survey import Survey
from atoll.node.islands.encoding.device_encoder import coding_of
from atoll.node.islands.stages import fitted_stage
from atoll.node.islands.stages.stage_process import step_shape
from atoll.node.islands.trainer import fitted
from atoll.node.islands.trainer.channel import Setup
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.runtime.checks import doctor, resources
from atoll.node.runtime.options import NodeOptions
from atoll.node.sizing.choice import Hardware, Workload, choose_fit
from atoll.node.sizing.shape import ModelShape
from atoll.organiser.planning import prediction
from atoll.organiser.planning.gpus import GPUS, Gpu
from atoll.organiser.planning.job import Job, Settings
from atoll.organiser.planning.machines import Machine
from atoll.organiser.planning.report import warnings
from atoll.protocol.base.errors import ResourceError
from tests.support.manifests import new_manifest

from .model_sizes import GEMMA3_4B, QWEN3_30B

GB = 10**9
BATCH = 24
CARDS = list(product(("bfloat16", "float16"), (0.9, 1.2, 3.5, 4.5, 5.7, 11, 80)))


@functools.cache
def manifest_of(preset, stages=1, optimizer="muon", codec="int8", overlap=0):
    more = {"stages": {"count": stages}} if stages > 1 else {}
    return new_manifest(
        preset=preset, optimizer=optimizer, batch=BATCH, codec=codec, overlap=overlap, digest=False, **more
    )


@pytest.fixture
def machine(monkeypatch, tmp_path):
    """Return a function that installs cards, and that returns what the doctor and the trainers make of a run."""
    monkeypatch.setattr(resources, "available_memory", lambda: 1000 * GB)
    monkeypatch.setattr(resources, "_check_disks", lambda *_: [])
    monkeypatch.setattr(fitting, "time_device", lambda *_: None)
    monkeypatch.setattr(fitting, "_interruptible_sequences", lambda *_: 1 << 20)  # Only a trainer times its device.
    monkeypatch.setattr(fitting, "is_unified", lambda _: False)
    monkeypatch.setattr(fitted, "cap_allocator", lambda *_: None)
    monkeypatch.setattr(fitted_stage, "StageLearner", lambda *_, fit, **__: fit)

    def examine(manifest, precision, free, *, kind="cuda", gpus=1, limit=None, encode="auto"):
        name = "cuda:0" if kind == "cuda" else kind
        left = {"cuda": int(free * GB) - fitting.CONTEXT, "mps": int(free * GB), "cpu": None}[kind]
        monkeypatch.setattr(fitting, "free_memory", lambda _: left)
        monkeypatch.setattr(fitting, "training_precision", lambda *_: getattr(torch, precision))
        monkeypatch.setattr(fitting, "half_precision", fitting.training_precision)
        survey = Survey(gpus=(Card(name, "Card", 80 * GB, int(free * GB), precision),) * gpus * (kind != "cpu"))
        options = NodeOptions("", device=name, device_memory=limit, encode=encode)
        chains, trained = manifest.stage_manifests or [manifest], []
        for chain in chains:
            needs = resources.assess(chain, ModelShape.from_manifest(chain), options, tmp_path, survey, gpus)
            fit = trainer_fit(chain, options, gpus)
            assert (needs.findings[0].status == "error") is (fit is None)
            assert fit in (None, needs.device)
            trained.append(fit)
        needs = resources.assess_run(manifest, options, tmp_path, survey, gpus)
        verdict = "error" if None in trained else "ok" if all(fit.fits for fit in trained) else "warning"
        assert needs.findings[0].status == verdict
        return needs

    return examine


def trainer_fit(chain, options, gpus):
    """Return the settings with which a trainer child starts, or None if it refuses."""
    rules, stages, device = chain.round, chain.whole.stages, torch.device(options.device)
    setup = Setup(
        fd=-1,
        parameters=chain.state.parameters,
        frozen=rules.overlap > 0,
        model=dict(chain.model),
        data={},
        inner=dict(chain.inner),
        inner_steps=1,
        rounds=1,
        fragments=rules.fragments,
        device=options.device,
        threads=1,
        micro_batch=None,
        coding=coding_of(chain, options.encode, options.device)[0],
        options=DeviceOptions(memory=options.device_memory, is_batch_variable=chain.batch > 0),
    )
    try:
        if stages.count == 1:
            spec = spec_of(read_model_table(chain.model))
            return fitted.fit_trainer(setup, spec, device, has_trained=False, shards=gpus)[0]
        return fitted_stage.stage_learner(
            setup,
            device,
            None,
            None,
            shape=step_shape(chain),
            activations="int8",
            in_flight=stages.in_flight,
            has_trained=False,
            on_notice=print,
        )
    except ResourceError:
        return None


def planned(manifest, preset, precision, free, gpus=1):
    stages, gpu = manifest.stages.count, Gpu("card", int(free * GB) / 2**30, 100, precision)
    machines = (Machine(count=8, gpu=gpu, gpus=gpus, up=1e8, down=1e8),)
    job = prediction.Job(ModelShape.from_preset(preset), machines, 10**10, manifest.inner["optimizer"])
    rules = manifest.round
    settings = prediction.Settings(
        manifest.inner["batch"],
        rules.inner_steps,
        manifest.codec.name,
        1,
        rules.overlap,
        stages=stages,
        nodes=rules.nodes,
    )
    return prediction.predict(job, settings).needs[0].device


@pytest.mark.slow
@pytest.mark.parametrize(("stages", "gpus"), [(1, 1), (1, 4), (2, 1), (4, 1)])
@pytest.mark.parametrize(("preset", "optimizer"), [("150m", "adamw"), ("1b", "muon")])
def test_doctor_plan_and_trainers_agree_on_every_card(machine, preset, optimizer, stages, gpus):
    manifest, seen = manifest_of(preset, stages, optimizer), set()
    for precision, free in CARDS:
        fit = machine(manifest, precision, free, gpus=gpus).device
        assert planned(manifest, preset, precision, free, gpus) == fit
        seen.add(fit.fits)
    assert seen == {True, False}


def test_they_agree_on_a_share_beyond_the_planned_batch(machine):
    fixed = new_manifest(preset="150m", batch=1, codec="int8", digest=False, round={"nodes": 0})
    shared = new_manifest(preset="150m", batch=1, codec="int8", digest=False, round={"nodes": 4})
    less, more = (machine(manifest, "bfloat16", 24).device for manifest in (fixed, shared))
    assert planned(shared, "150m", "bfloat16", 24) == more
    assert more.memory.total > less.memory.total


@pytest.mark.parametrize(("codec", "overlap"), [("int4", 2), ("float32", 0), ("lowrank", 0)])
def test_they_agree_on_what_encoding_takes(machine, codec, overlap):
    manifest = manifest_of("150m", codec=codec, overlap=overlap)
    fit = machine(manifest, "bfloat16", 24).device
    assert planned(manifest, "150m", "bfloat16", 24) == fit
    assert (fit.memory.encoding > 0) is (codec != "lowrank")
    assert machine(manifest, "bfloat16", 24, encode="host").device.memory.encoding == 0


@pytest.mark.parametrize("stages", [1, 4])
@pytest.mark.parametrize(("kind", "precision"), [("cuda", "float16"), ("mps", "bfloat16"), ("cpu", "float32")])
def test_doctor_and_trainers_agree_on_a_memory_limit(machine, kind, precision, stages):
    manifest = manifest_of("150m", stages, "adamw")
    found = [machine(manifest, precision, 24, kind=kind, limit=int(limit * GB)) for limit in (0.5, 1.3, 2, 2.6, 4, 20)]
    assert {needs.findings[0].status for needs in found} == {"ok", "error"}
    assert "raise --device-memory" in found[0].findings[0].fix
    assert any(needs.device.settings.optimizer_bits == 8 for needs in found) is (kind != "mps")


@pytest.mark.usefixtures("machine")
def test_a_4_bit_mixture_of_experts_is_refused_before_its_download_with_the_reason(tmp_path):
    shape = ModelShape.from_hf_config(QWEN3_30B, 2048).with_lora(16, "nf4")
    survey = Survey(gpus=(Card("cuda:0", "Card", 24 * GB, 24 * GB, "bfloat16"),))
    refusal, *_ = resources.assess(manifest_of("demo"), shape, NodeOptions(""), tmp_path, survey).findings
    assert (refusal.check, refusal.status) == ("device memory", "error")
    assert "4 bits do not apply to the experts, which are 95%" in refusal.message


def test_a_quarter_of_1b_on_a_float16_card_is_sized_in_float16(machine, tmp_path, capsys):
    manifest = manifest_of("1b", 4)
    fit = machine(manifest, "float16", 5.7).device
    assert str(fit.settings).startswith("float16, micro-batch 1, repeated forward passes")
    assert fit.fits

    report = doctor.Report(survey=Survey(gpus=(Card("cuda:0", "T4", 16 * GB, int(5.7 * GB), "float16"),)))
    findings = doctor._check_run(manifest, NodeOptions("", state=tmp_path), report, 1)
    assert "with float16, " in findings[0].message

    line = f"plan --preset 1b --stages 4 --batch {BATCH} --nodes 8 --gpu t4 --gpu-memory 5.7GB --up 1Gbit --json"
    assert run([*line.split(), "--tokenizer", "bytes"]) == 0
    shown = json.loads(capsys.readouterr().out)["machines"][0]
    assert (shown["device_settings"], shown["device_memory"]) == (str(fit.settings), fit.memory.total)


@pytest.mark.usefixtures("machine")
def test_a_stage_is_sized_by_its_own_layers_and_micro_batches():
    manifest = manifest_of("1b", 4)
    shapes = [ModelShape.from_spec(spec_of(read_model_table(stage.model))) for stage in manifest.stage_manifests]
    assert sum(shape.layers for shape in shapes) == ModelShape.from_preset("1b").layers
    fits = [trainer_fit(stage, NodeOptions("", device="cpu"), 1) for stage in manifest.stage_manifests]
    assert [fit.settings.in_flight for fit in fits] == [manifest.stages.in_flight] * 3 + [1]


@pytest.mark.usefixtures("machine")
def test_the_doctor_and_the_plan_name_a_family_that_overflows_in_float16(tmp_path):
    shape = ModelShape.from_hf_config(GEMMA3_4B, 1024).with_lora(16)
    survey = Survey(gpus=(Card("cuda:0", "T4", 16 * GB, 15 * GB, "float16"),))
    finding, *_ = resources.assess(manifest_of("demo"), shape, NodeOptions(""), tmp_path, survey).findings
    assert finding.status == "ok"
    assert "frozen weights in bfloat16" in finding.message
    assert "overflow in float16" in finding.message

    job = Job(shape, (Machine(2, GPUS["t4"], 1, 1e8, 1e8),), 10**9, "adamw", is_pretrained=True)
    assert "overflow in float16" in str(warnings(prediction.predict(job, Settings(4, 10))))


DENSE = {"model_type": "llama", "hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 4}
EXPERTS = DENSE | {"num_experts": 8, "num_experts_per_tok": 2}


@pytest.mark.parametrize(
    ("settings", "has_grouped_kernel", "is_quantized", "has_graphs"),
    [
        (DENSE, False, True, True),
        (DENSE | {"rope_parameters": {"rope_type": "yarn"}}, False, False, True),
        (DENSE | {"rope_scaling": {"type": "longrope"}}, False, False, False),
        (DENSE | {"rope_parameters": {"full_attention": {"rope_type": "dynamic"}}}, False, False, False),
        (EXPERTS, False, False, False),
        (EXPERTS, True, False, True),
        (EXPERTS, True, True, True),
        (EXPERTS | {"num_experts": 32}, True, True, False),
    ],
)
def test_no_memory_is_planned_for_graphs_that_cannot_be_captured(
    settings, has_grouped_kernel, is_quantized, has_graphs
):
    shape = ModelShape.from_hf_config(settings, 1024).with_lora(8, "nf4" if is_quantized else None)
    card = Hardware("cuda", 80 << 30, "bfloat16", has_grouped_kernel=has_grouped_kernel)
    found = choose_fit(Workload(4, "adamw", has_graphs=True), replace(shape, quantizes_experts=is_quantized), card)
    assert found.settings.has_graphs == has_graphs
