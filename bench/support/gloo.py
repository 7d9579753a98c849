"""A baseline without encryption, compression or fault tolerance: torch.distributed's ``all_reduce`` over gloo."""

import os
import socket
import statistics
import tempfile
import time
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from .common import Crew, Memory, Row, accuracy, cpu, gaussian, release_freed_memory, verdict

GLOO = "gloo float32"


def measure_gloo(peers: int, params: int, repeats: int) -> Row:
    """Average ``params`` float32 values among ``peers`` processes on loopback, and return the row of the table."""
    seconds, used, memory = [], [], []
    with (
        tempfile.TemporaryDirectory(prefix="atoll-bench-") as folder,
        Crew(_rank, peers, peers, params, folder) as crew,
    ):
        crew.greetings()
        trees = [[pid] for pid in crew.pids]
        idle = Memory(trees)
        for _ in range(repeats):
            crew.ask("refill")
            with Memory(trees, idle) as watch:
                before = sum(map(cpu, crew.pids))
                spans = crew.ask("step")
                used.append(sum(map(cpu, crew.pids)) - before)
                memory.append(max(watch.extra))
            seconds.append(max(end for _, end in spans) - min(begin for begin, _ in spans))
        judged = crew.ask("judge")
    return {
        "system": GLOO,
        "seconds": statistics.median_low(seconds),
        "all": seconds,
        "memory_mb": max(memory) / 1e6,
        "cpu": statistics.median_low(used),
        **accuracy(judged),
    }


def _rank(connection: Connection, index: int, peers: int, params: int, folder: str) -> None:
    """Run one rank, and answer the orders of a :class:`~bench.support.common.Crew`."""
    import torch
    import torch.distributed as dist

    os.environ["GLOO_SOCKET_IFNAME"] = next(name for _, name in socket.if_nameindex() if name.startswith("lo"))
    dist.init_process_group("gloo", init_method=f"file://{folder}/ranks", rank=index, world_size=peers)
    try:
        dist.all_reduce(torch.zeros(peers))  # The other systems are connected before their clocks start, too.
        tensor = torch.from_numpy(np.ones(params, np.float32))
        release_freed_memory()
        connection.send((True, None))
        while True:
            order = connection.recv()[0]
            answer: Any = None
            if order == "refill":
                gaussian(index, 0, tensor.numpy())
            elif order == "step":
                began = time.monotonic()
                dist.all_reduce(tensor)
                tensor /= peers
                answer = began, time.monotonic()
            elif order == "judge":
                answer = verdict(index, peers, tensor.numpy())
            connection.send((True, answer))
    finally:
        dist.destroy_process_group()
