"""The time that ``atoll host`` predicts for a run whose nodes share its machine."""

import pytest
import torch

from atoll.bootstrap.hosting import trial_time
from atoll.organiser.planning import overview
from atoll.organiser.planning.gpus import GPUS
from atoll.organiser.planning.planner import PlanRequest, plan_for_host

FIXED = {"batch": 8, "inner_steps": 40, "codec": "int8", "fragments": 1, "overlap": 0, "optimizer": "adamw"}


def planned(**options):
    return plan_for_host(PlanRequest.read({"preset": "10m", "tokens": 20_000_000, "nodes": 2, **FIXED, **options}))


@pytest.fixture
def slow_cpu(monkeypatch):
    monkeypatch.setattr(trial_time, "cpu_speed", lambda *_: 1e11)
    monkeypatch.setattr(trial_time, "device_here", lambda _: GPUS["cpu"])
    monkeypatch.setattr(trial_time, "available_memory", lambda: 16 * 10**9)


def test_a_machine_that_cannot_hold_two_nodes_gets_no_time(slow_cpu, monkeypatch):
    monkeypatch.setattr(trial_time, "available_memory", lambda: 22 * 10**9)
    assert "lacks the memory for two nodes" in trial_time.predict_trial(planned(preset="1b")).describe()
    assert "which the nodes share" in trial_time.predict_trial(planned(preset="60m", batch=64)).describe()


@pytest.mark.parametrize("device", ["cpu", "rtx3060"])
def test_more_nodes_on_one_device_finish_no_sooner(slow_cpu, device):
    two, eight = (trial_time._on_one_device(planned(nodes=nodes).found, GPUS[device]).finish for nodes in (2, 8))
    assert eight == pytest.approx(two, rel=0.1)


def test_the_time_follows_from_the_measured_speed(slow_cpu):
    found = planned().found
    seconds = 6 * found.job.shape.trained * found.job.tokens / (trial_time.CPU_EFFICIENCY * 1e11)
    assert trial_time._on_one_device(found, GPUS["cpu"]).finish == pytest.approx(seconds, rel=0.2)


@pytest.mark.parametrize("options", [{}, {"gpu": "cpu"}])
def test_a_trial_states_its_own_time_and_no_traffic(slow_cpu, options):
    plan = planned(**options)
    said = " ".join(" ".join(overview.host_lines(plan, trial_time.predict_trial(plan))).split())
    assert "on this machine's CPU, which the nodes share: about " in said
    assert "traffic" not in said


@pytest.mark.parametrize(
    "options",
    [{"gpu": "rtx3060"}, {"tflops": 3.0}, {"step_time": "2s"}, {"preset": "demo"}, {"tokens": None, "days": 1.0}],
)
def test_described_machines_deadlines_and_tiny_models_keep_their_plan(slow_cpu, options):
    assert trial_time.predict_trial(planned(**options)) is None


def test_timing_the_cpu_leaves_its_threads_as_they_were(monkeypatch):
    monkeypatch.setattr(trial_time, "TIMED_SECONDS", 0.05)
    threads = torch.get_num_threads()
    assert 1e6 < trial_time.cpu_speed(64, 64, 10**6) < 1e15
    assert torch.get_num_threads() == threads
