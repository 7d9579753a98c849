"""The first DHT peer or a trainer of ``hivemind.Optimizer``, set up as the guide in its docstring describes.

It uses local updates. With gradient averaging, each update would wait for the links, and a race would have few.
"""

import multiprocessing
import signal
from typing import Any

from ..support.whole_hivemind import hivemind
from ..volunteers.shaped_run import BATCH
from .course import NODES
from .orders import SERVER, Orders
from .trainee import Trainee, read_orders

MATCHMAKING_SECONDS = 4.0
"""The guide advises 3 to 5 s for small local runs."""
LEAST_TIMEOUT = 15.0


def serve(orders: Orders) -> None:
    dht = hivemind.DHT(host_maddrs=[f"/ip4/{orders.ip}/tcp/0"], start=True)
    print(dht.get_visible_maddrs()[0], flush=True)
    signal.pause()


def averaging_timeout(orders: Orders, parameters: int) -> float:
    """Return twice the time of an average on the slowest link, as the guide advises, and the time to find a group."""
    slowest = min(volunteer.up for volunteer in orders.course.volunteers()) * 1e6 / 8
    # A peer sends each float16 value at most twice.
    seconds = 2 * 2 * parameters / slowest
    return max(2 * seconds + MATCHMAKING_SECONDS, LEAST_TIMEOUT)


def make_optimizer(orders: Orders, trainee: Trainee) -> Any:
    dht = hivemind.DHT([orders.server], host_maddrs=[f"/ip4/{orders.ip}/tcp/0"], start=True)
    parameters = sum(parameter.numel() for parameter in trainee.parameters)
    return hivemind.Optimizer(
        dht=dht,
        run_id="race",
        optimizer=trainee.optimizer,
        use_local_updates=True,
        batch_size_per_step=trainee.batch,
        target_batch_size=NODES * BATCH * orders.settings.inner_steps,
        matchmaking_time=MATCHMAKING_SECONDS,
        averaging_timeout=averaging_timeout(orders, parameters),
        state_averaging_compression=hivemind.compression.Float16Compression(),
        load_state_compression=hivemind.compression.Float16Compression(),
        averager_opts={
            # A full group starts at once.
            "target_group_size": NODES,
            # A peer with a slow uplink then reduces less for the others.
            "bandwidth": orders.course.volunteers()[orders.node].up,
        },
        verbose=True,
    )


def train(orders: Orders) -> None:
    trainee = Trainee(orders)
    optimizer = make_optimizer(orders, trainee)
    if trainee.has_race_begun:
        optimizer.load_state_from_peers()
    trainee.wait_for_all()
    while True:
        epoch = optimizer.local_epoch
        trainee.compute_gradient()
        optimizer.step()
        if optimizer.local_epoch == epoch:
            continue
        is_last_average = trainee.is_budget_spent
        # The average has begun in the background. The next step computes its gradient meanwhile, and then waits for it.
        trainee.compute_gradient()
        optimizer.step()
        with optimizer.state_averager.get_tensors() as averaged:
            trainee.save(list(averaged))
        if is_last_average:
            trainee.finish()


def main() -> None:
    multiprocessing.set_start_method("fork", force=True)  # hivemind's averager is a process that cannot be pickled.
    orders = read_orders()
    if orders.node == SERVER:
        serve(orders)
    else:
        train(orders)


if __name__ == "__main__":
    main()
