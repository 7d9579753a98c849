"""A lighthouse or a replica of torchft's streaming DiLoCo, set up as its README and ``train_diloco.py`` describe."""

import logging
import os
import signal
from datetime import timedelta
from typing import Any
from urllib.parse import urlsplit

import torch
from torch import nn
from torch.distributed import TCPStore  # type: ignore[attr-defined]

from . import torchft_telemetry  # noqa: F401 (it must come before torchft)

# isort: split
from torchft import Manager, ProcessGroupGloo
from torchft.checkpointing.http_transport import HTTPTransport
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from .orders import SERVER, Orders
from .trainee import Trainee, read_orders

LIGHTHOUSE_PORT = 29510
JOIN_TIMEOUT_MS = 10_000
HEALING_TIMEOUT = timedelta(seconds=60)


class TransportByAddress(HTTPTransport):  # type: ignore[misc]
    """Announces the host's address instead of its name, which all namespaces of a machine share."""

    def __init__(self, ip: str) -> None:
        self._ip = ip
        super().__init__(timeout=HEALING_TIMEOUT, num_chunks=0)

    def address(self) -> str:
        url = urlsplit(super().address())
        return url._replace(netloc=f"{self._ip}:{url.port}").geturl()


def serve(orders: Orders) -> None:
    lighthouse = LighthouseServer(
        bind=f"{orders.ip}:{LIGHTHOUSE_PORT}", min_replicas=1, join_timeout_ms=JOIN_TIMEOUT_MS, quorum_tick_ms=100
    )
    print(f"http://{orders.ip}:{LIGHTHOUSE_PORT}", flush=True)
    signal.pause()
    lighthouse.shutdown()


def split(parameters: list[nn.Parameter], count: int) -> list[nn.ParameterList]:
    """Cut the parameters into consecutive fragments of nearly equal size."""
    total = sum(parameter.numel() for parameter in parameters)
    fragments = [nn.ParameterList() for _ in range(count)]
    before = 0
    for parameter in parameters:
        middle = before + parameter.numel() // 2
        fragments[middle * count // total].append(parameter)
        before += parameter.numel()
    return fragments


def make_manager(orders: Orders, trainee: Trainee, store: TCPStore) -> Manager:
    weights = nn.ParameterList(trainee.parameters)
    return Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=orders.settings.timeout)),
        state_dict=weights.state_dict,
        load_state_dict=weights.load_state_dict,
        min_replica_size=1,
        use_async_quorum=False,
        timeout=HEALING_TIMEOUT,
        quorum_timeout=timedelta(hours=1),  # Its documentation advises this for DiLoCo.
        rank=0,
        world_size=1,
        store_addr=orders.ip,
        store_port=store.port,
        lighthouse_addr=orders.server,
        replica_id=f"node_{orders.node}",
        hostname=orders.ip,
        checkpoint_transport=TransportByAddress(orders.ip),
        init_sync=False,  # All nodes make the same initial weights.
    )


def global_weights(diloco: Any) -> list[torch.Tensor]:
    """Return the weights after the last outer steps. The model itself has moved on, and torchft has no accessor."""
    return [tensor for fragment in diloco._fragments for tensor in fragment.original_parameters.values()]


def train(orders: Orders) -> None:
    settings = orders.settings
    trainee = Trainee(orders)
    store = TCPStore(orders.ip, 0, is_master=True, wait_for_workers=False)
    manager = make_manager(orders, trainee, store)
    fragments = split(trainee.parameters, settings.fragments)
    outer = [
        torch.optim.SGD(fragment.parameters(), settings.outer_lr, settings.outer_momentum, nesterov=True)
        for fragment in fragments
    ]
    diloco = DiLoCo(
        manager,
        fragments,
        trainee.optimizer,
        outer,
        sync_every=settings.inner_steps,
        fragment_sync_delay=settings.delay,
        fragment_update_alpha=settings.alpha,
    )
    trainee.wait_for_all()
    last_commits = 0
    with diloco:
        while True:
            before = manager.current_step()
            trainee.compute_gradient()
            trainee.optimizer.step()
            commits = manager.current_step() - before
            has_synced = diloco._local_step == 0
            if commits != int(has_synced):  # Its commit has failed, or it has loaded the others' state.
                trainee.lose_steps()
            if not commits:
                continue
            trainee.save(global_weights(diloco))
            if trainee.is_budget_spent:
                last_commits += 1
            if last_commits == settings.fragments:
                trainee.finish()


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    orders = read_orders()
    if orders.node == SERVER:
        serve(orders)
    else:
        train(orders)


if __name__ == "__main__":
    main()
