"""Predicts how long a run takes if all its nodes share this machine, as when the organiser tries it alone."""

import math
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from atoll.node.sizing.step_time import computed_tokens
from atoll.organiser.drafts.scaling import SMALL
from atoll.organiser.planning.gpus import GPUS, Gpu
from atoll.organiser.planning.needs import needs_of
from atoll.organiser.planning.overview import Trial
from atoll.organiser.planning.planner import Plan
from atoll.organiser.planning.prediction import Prediction, predict
from atoll.protocol.base.host_limits import available_memory, pool_threads

from .auditing import device_here

CPU_EFFICIENCY = 0.5
"""The share of the speed of plain matrix products that the nodes reach on a CPU, which also evaluates the model.

It is that of ``python -m bench.finetune facts`` on two cores.
"""
LOOPBACK_RATE = 1e9
"""The bytes per second between two nodes of one machine."""
FEWEST_NODES = 2
MAX_SIDE = 2048
TIMED_SECONDS = 0.5


def predict_trial(plan: Plan) -> Trial | None:
    """Return the course of a run whose nodes share this machine. This takes seconds.

    It is None if the organiser has described other machines, or has given a deadline, which the run then meets. It is
    also None for a tiny model, whose time is mostly Python's.
    """
    found, given = plan.found, plan.request.machine
    is_cpu_chosen = str(given.get("gpu", "")).lower() == "cpu"
    has_own_gpu = "gpu" in given and not is_cpu_chosen
    has_own_speed = plan.request.machines is not None or given.keys() & {"tflops", "benchmark"} or found.job.step_time
    if has_own_gpu or has_own_speed or plan.request.deadline or not found.fits or found.job.shape.total <= SMALL:
        return None
    device = GPUS["cpu"] if is_cpu_chosen else device_here("auto")
    return Trial(_on_one_device(found, device), "CPU" if device.name == "cpu" else "GPU")


def _on_one_device(found: Prediction, device: Gpu) -> Prediction:
    """Return the prediction for the same settings, with nodes that each get an equal part of one device's speed.

    The organiser may start fewer nodes than are planned, so the memory is divided only among the fewest that train.
    """
    job = replace(found.job, rtt=0.0, relay=math.inf, helper=0.0, mtbf=math.inf)
    ram = available_memory()
    if device.name == "cpu":
        shape = job.shape
        speed = cpu_speed(found.settings.batch * computed_tokens(shape), shape.width, shape.ffn)
        for_training = max(ram - FEWEST_NODES * _ram_beside_training(found), 0)
        device = replace(device, tflops=speed / 1e12, gigabytes=for_training / 2**30)
        job = replace(job, mfu=CPU_EFFICIENCY)
    share = replace(
        device,
        tflops=device.tflops / job.gpus,
        bandwidth=device.bandwidth / job.gpus,
        gigabytes=device.gigabytes / FEWEST_NODES,
    )
    ram_of_node = None if device.name == "cpu" else int(ram / FEWEST_NODES)  # A CPU's share counts its RAM already.
    machines = tuple(
        replace(kind, gpu=share, ram=ram_of_node, up=LOOPBACK_RATE, down=LOOPBACK_RATE, is_behind_nat=False)
        for kind in job.machines
    )
    return predict(replace(job, machines=machines), found.settings)


def _ram_beside_training(found: Prediction) -> int:
    """Return the bytes that a node on a CPU needs in addition to what a GPU would hold."""
    job = replace(found.job, shape=replace(found.job.shape, fill=1.0))  # Both terms then count one full sequence.
    needs = needs_of(job, replace(found.settings, batch=1), replace(job.machines[0], gpu=GPUS["cpu"], gpus=1))
    return needs.ram - needs.device.memory.total


def cpu_speed(tokens: int, width: int, ffn: int) -> float:
    """Return the operations per second of all cores in the passes through a linear layer of this size.

    Each core multiplies by itself, because torch's own threads would spin for each other on a busy machine.
    """
    import torch

    tokens, width, ffn = (min(side, MAX_SIDE) for side in (tokens, width, ffn))
    inputs = torch.randn(tokens, width)
    weights = torch.randn(ffn, width)

    def speed_of_core(_: int) -> float:
        torch.set_num_threads(1)
        seconds: list[float] = []
        while sum(seconds) < TIMED_SECONDS:
            began = time.monotonic()
            torch.mm(torch.mm(inputs, weights.T), weights)
            seconds.append(time.monotonic() - began)
        return 4 * tokens * width * ffn / statistics.median(seconds)

    threads = torch.get_num_threads()
    cores = pool_threads()
    try:
        with ThreadPoolExecutor(cores) as pool:
            return sum(pool.map(speed_of_core, range(cores)))
    finally:
        torch.set_num_threads(threads)
