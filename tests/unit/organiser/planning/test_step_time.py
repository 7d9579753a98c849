"""A planned step counts the tokens that are computed, and the host's time for each pass."""

from dataclasses import replace

import pytest

from atoll.node.sizing.shape import ModelShape
from atoll.organiser.planning.job import Job, Settings
from atoll.organiser.planning.machines import GPUS, Machine
from atoll.organiser.planning.needs import busy_batch, needs_of, reachable_mfu, stage_seconds
from atoll.organiser.planning.prediction import predict

SMOL = ModelShape(134_515_008, 30, 576, 1536, 49152, 1024, 49152 * 576, is_builtin=False).with_lora(16)


def job_on(*gpus, **shape):
    machines = tuple(Machine(2, GPUS[gpu], 1, 1e8, 1e8) for gpu in gpus)
    return Job(replace(SMOL, **shape), machines, 10**9, "adamw", is_pretrained=True)


def step(job, batch):
    return needs_of(job, Settings(batch, 10), job.machines[0]).step_seconds


def test_a_small_step_takes_the_time_of_the_host_on_any_fast_card():
    seconds = step(job_on("rtx4090"), 3)
    assert 0.093 < seconds < 0.374, "measured with a GPU that takes no time, compiled and not"
    assert step(job_on("h100"), 1) == seconds
    assert step(job_on("rtx4090"), 64) > 3 * seconds


def test_a_speed_that_the_user_gives_holds():
    assert step(replace(job_on("rtx4090"), step_time=0.01), 3) == pytest.approx(0.01)
    assert step(replace(job_on("rtx4090"), is_mfu_fixed=True), 3) < 0.05


def test_padding_costs_little_and_prompts_less_than_answers():
    full = step(job_on("cpu"), 2)
    assert 7 < full / step(job_on("cpu", fill=0.1), 2) < 11
    assert 0.85 < step(job_on("cpu", scored=0.5), 2) / full < 0.95


def test_neither_a_divided_batch_nor_stages_avoid_the_host():
    job = job_on("rtx4090", "h100")
    divided = predict(job, Settings(4, 10, nodes=2))
    assert [kind.step_seconds for kind in divided.needs] == pytest.approx([step(job, 1)] * 2)
    assert sum(stage_seconds(job, Settings(8, 10, stages=2), job.machines[0])) == pytest.approx(step(job, 1))


def test_the_batch_grows_only_while_that_takes_no_time():
    job = job_on("rtx3090", "h100")
    batch = busy_batch(job, 1, 100)
    assert step(job, 1) == step(job, batch) < step(job, batch + 1)
    assert busy_batch(job, 1, 2) == 2
    assert busy_batch(job_on("cpu"), 1, 100) == 1


def test_qk_norm_waits_for_the_memory_too():
    def mfu(architecture):
        shape = ModelShape.from_preset("60m", architecture=architecture)
        return reachable_mfu(replace(job_on("h100"), shape=shape), GPUS["h100"])

    assert mfu("qwen3") < 0.97 * mfu("llama")
