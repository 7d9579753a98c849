"""A planned step counts the tokens that are computed, and the host's time for each pass."""

from dataclasses import replace

import pytest
from bench.support.published_speeds import RUNS

from atoll.node.sizing.shape import ModelShape
from atoll.organiser.planning import speed
from atoll.organiser.planning.gpus import GPUS
from atoll.organiser.planning.job import Job, Settings
from atoll.organiser.planning.machines import Machine
from atoll.organiser.planning.needs import busy_batch, needs_of, stage_seconds
from atoll.organiser.planning.prediction import predict

SMOL = ModelShape(134_515_008, 30, 576, 1536, 49152, 1024, 49152 * 576, is_builtin=False).with_lora(16)


def job_on(*gpus, **shape):
    machines = tuple(Machine(2, GPUS[gpu], 1, 1e8, 1e8) for gpu in gpus)
    return Job(replace(SMOL, **shape), machines, 10**9, "adamw", is_pretrained=True)


def step(job, batch):
    return needs_of(job, Settings(batch, 10), job.machines[0]).step_seconds


@pytest.mark.parametrize("run", RUNS, ids=lambda run: run.name)
def test_the_range_of_speeds_covers_the_published_ones(run):
    assert speed.SLOWEST <= run.tokens_per_second / run.calculated() <= speed.FASTEST


def test_a_small_step_waits_for_the_host_only_without_cuda_graphs():
    job = job_on("h100")
    in_stages = sum(stage_seconds(job, Settings(8, 10, stages=2), job.machines[0]))
    assert 0.093 < in_stages < 0.374, "measured with a GPU that takes no time, compiled and not"
    assert step(job, 1) < in_stages / 10
    assert step(job, 64) > 3 * step(job, 1)


def test_a_plan_computes_the_step_that_was_compared_with_the_published_ones():
    shape = ModelShape.from_preset("1b")
    job = Job(shape, (Machine(1, GPUS["h100"], 1, 1e8, 1e8),), 10**9)
    needs = needs_of(job, Settings(64, 10), job.machines[0])
    micro_batch = needs.device.settings.micro_batch
    direct = speed.tokens_per_second(
        shape, GPUS["h100"], batch=64, micro_batch=micro_batch, optimizer="muon", repeats=0
    )
    assert 64 * shape.context / needs.step_seconds == pytest.approx(direct)


def test_a_speed_that_the_user_gives_holds():
    assert step(replace(job_on("rtx4090"), step_time=0.01), 3) == pytest.approx(0.01)
    assert step(replace(job_on("rtx4090"), mfu=0.1), 3) == pytest.approx(
        5 * step(replace(job_on("rtx4090"), mfu=0.5), 3)
    )


def test_padding_costs_little_and_prompts_less_than_answers():
    full = step(job_on("cpu"), 2)
    assert 7 < full / step(job_on("cpu", fill=0.1), 2) < 11
    assert 0.85 < step(job_on("cpu", scored=0.5), 2) / full < 0.95


def test_a_divided_batch_does_not_avoid_the_host():
    job = job_on("h100", "b200")
    divided = predict(job, Settings(1, 10, nodes=4))
    assert [kind.step_seconds for kind in divided.needs] == pytest.approx([step(job, 1)] * 2, rel=0.05)


def test_the_batch_grows_only_while_that_takes_no_time():
    job = job_on("h100", "b200")
    batch = busy_batch(job, 1, 100)
    assert step(job, 1) == step(job, batch) < step(job, batch + 1)
    assert busy_batch(job, 1, 2) == 2
    assert busy_batch(job_on("cpu"), 1, 100) == 1


def test_qk_norm_waits_for_the_memory_too():
    def seconds(architecture):
        return step(replace(job_on("h100"), shape=ModelShape.from_preset("60m", architecture=architecture)), 32)

    assert seconds("qwen3") > 1.03 * seconds("llama")
