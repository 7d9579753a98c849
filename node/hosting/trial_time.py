"""Predicts how long a run takes if all its nodes share this machine, as when the organiser tries it alone."""

from __future__ import annotations

import math
import time
from dataclasses import replace

from atoll.node.organiser.drafts.scaling import SMALL
from atoll.node.planning.machines import GPUS, Gpu
from atoll.node.planning.planner import Plan
from atoll.node.planning.prediction import Prediction, predict
from atoll.node.planning.units import duration
from atoll.node.sizing.step_time import computed_tokens

from .auditing import device_here

CPU_EFFICIENCY = 0.5
"""The share of the speed of plain matrix products that the nodes reach on a CPU, which also evaluates the model.

It is that of ``python -m bench.finetune facts`` on two cores.
"""
LOOPBACK_RATE = 1e9
"""The bytes per second between two nodes of one machine."""
MAX_SIDE = 2048
TIMED_SECONDS = 0.5


def describe_trial(plan: Plan) -> str | None:
    """Return where and for how long a trial trains, as in "this machine's CPU, …: about 6 min". This takes seconds.

    It is None if the organiser has described other machines. It is also None for a tiny model, whose time is mostly
    Python's, and for one that this machine cannot hold.
    """
    found, given = plan.found, plan.options.machine
    is_cpu_named = str(given.get("gpu", "")).lower() == "cpu"
    names_gpu = "gpu" in given and not is_cpu_named
    has_own_speed = plan.options.machines is not None or "tflops" in given or found.job.step_time is not None
    if names_gpu or has_own_speed or not found.fits or found.job.shape.total <= SMALL:
        return None
    device = GPUS["cpu"] if is_cpu_named else device_here("auto")
    trial = _on_one_device(found, device)
    if not trial.fits or math.isinf(trial.finish):
        return None
    name = "CPU" if device.name == "cpu" else "GPU"
    return f"this machine's {name}, which the nodes share: about {duration(trial.finish + trial.job.startup)}"


def _on_one_device(found: Prediction, device: Gpu) -> Prediction:
    """Return the prediction for the same settings, with nodes that each get an equal part of one device's speed."""
    job = replace(found.job, rtt=0.0, relay=math.inf, helper=0.0, mtbf=math.inf)
    if device.name == "cpu":
        shape = job.shape
        tokens = found.settings.batch * computed_tokens(shape) * found.replicas
        device = replace(device, tflops=cpu_speed(tokens, shape.width, shape.ffn) / 1e12)
        job = replace(job, mfu=CPU_EFFICIENCY, is_mfu_fixed=True)
    share = replace(device, tflops=device.tflops / job.gpus, bandwidth=device.bandwidth / job.gpus)
    link = {"up": LOOPBACK_RATE, "down": LOOPBACK_RATE, "is_behind_nat": False}
    machines = tuple(replace(machine, gpu=share, **link) for machine in job.machines)  # type: ignore[arg-type]
    return predict(replace(job, machines=machines), found.settings)


def cpu_speed(tokens: int, width: int, ffn: int) -> float:
    """Return the operations per second of all cores in the passes through a linear layer of this size."""
    import torch

    from atoll.protocol.base.host_limits import pool_threads

    tokens, width, ffn = (min(side, MAX_SIDE) for side in (tokens, width, ffn))
    inputs, weights = torch.randn(tokens, width), torch.randn(ffn, width)
    threads = torch.get_num_threads()
    torch.set_num_threads(pool_threads())
    try:
        fastest = math.inf
        deadline = time.monotonic() + TIMED_SECONDS
        while (began := time.monotonic()) < deadline:
            torch.mm(torch.mm(inputs, weights.T), weights)
            fastest = min(fastest, time.monotonic() - began)
    finally:
        torch.set_num_threads(threads)
    return 4 * tokens * width * ffn / fastest
