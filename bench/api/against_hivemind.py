"""Compares ``atoll.join`` with ``hivemind.Optimizer`` (local updates) on three processes, of which one is killed.

    python -m bench.api.against_hivemind [--rounds N]

Both train the same model on the same data with the same inner optimizer, and average about every 50 steps of 50 ms.
hivemind's matchmaking time is cut to 1 s to fit such short rounds, and all other timeouts are the defaults.
The third process is killed when it reaches half of the rounds. The wall time runs
from the first step of any process to the last step of the survivors, and the loss is on held-out data.
"""

import argparse
import contextlib
import hashlib
import inspect
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch
from examples.local_run import bootstrap_peer
from torch import nn

import atoll

PEERS, INNER_STEPS, BATCH, STEP = 3, 50, 32, 0.05
LOOPBACK = "/ip4/127.0.0.1/tcp/0"
Step = Callable[[Any, int], None]
"""Takes one step with an optimizer, given the number of completed rounds."""


def network(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(32, 256), nn.Tanh(), nn.Linear(256, 10))


def with_atoll(address: str, model: nn.Module, optimizer: Any, step: Step, rounds: int, state: str) -> None:
    with atoll.join(address, model, state=state) as run:  # added
        while not run.finished:
            step(optimizer, run.outer_step)
            run.step(samples=BATCH)  # added


def with_hivemind(address: str, model: nn.Module, optimizer: Any, step: Step, rounds: int, state: str) -> None:
    from ..support.whole_hivemind import hivemind

    multiprocessing.set_start_method("fork", force=True)  # hivemind's averager is a process that cannot be pickled.
    dht = hivemind.DHT([address], host_maddrs=[LOOPBACK], start=True)  # added
    optimizer = hivemind.Optimizer(  # added
        dht=dht,
        run_id="bench",
        optimizer=optimizer,
        use_local_updates=True,
        batch_size_per_step=BATCH,  # added
        target_batch_size=PEERS * INNER_STEPS * BATCH,
        matchmaking_time=1.0,  # added
    )
    optimizer.load_state_from_peers()  # added
    while optimizer.local_epoch < rounds:
        step(optimizer, optimizer.local_epoch)
    optimizer.shutdown()  # added
    dht.shutdown()  # added


LOOPS = {"atoll": with_atoll, "hivemind": with_hivemind}


def work(system: str, address: str, number: int, rounds: int, folder: Path) -> None:
    """Train as one of the processes, and write the result into ``folder``."""
    torch.set_num_threads(1)
    teacher, model = network(1), network(0)
    held_out, times = torch.randn(4096, 32), list[float]()
    torch.manual_seed(100 + number)

    def loss_on(inputs: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(model(inputs), teacher(inputs).argmax(1))

    def step(optimizer: Any, done: int) -> None:
        if not times:  # Start together, however long each process has taken to join.
            (folder / f"{number}.ready").touch()
            while len(list(folder.glob("*.ready"))) < PEERS:
                time.sleep(0.05)
        if number == PEERS - 1 and 2 * done >= rounds:
            (folder / "killed").touch()
            os.killpg(0, signal.SIGKILL)
        times.append(time.time())
        model.zero_grad()
        loss_on(torch.randn(BATCH, 32)).backward()  # type: ignore[no-untyped-call]
        time.sleep(max(times[-1] + STEP - time.time(), 0))
        optimizer.step()

    LOOPS[system](address, model, torch.optim.Adam(model.parameters()), step, rounds, str(folder / str(number)))
    weights = nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    result = {"times": times, "loss": loss_on(held_out).item(), "digest": hashlib.sha256(weights.tobytes()).hexdigest()}
    (folder / f"{number}.json").write_text(json.dumps(result))


@contextlib.contextmanager
def entry_point(system: str, rounds: int, folder: Path) -> Iterator[str]:
    """Yield the address through which the processes find each other."""
    if system == "atoll":
        atoll.create_run(network(0), folder / "run.toml", key=folder / "key", inner_steps=INNER_STEPS, rounds=rounds)
        with bootstrap_peer(folder / "run.toml") as address:
            yield address
        return
    from ..support.whole_hivemind import hivemind

    dht = hivemind.DHT(host_maddrs=[LOOPBACK], start=True)
    try:
        yield str(dht.get_visible_maddrs()[0])
    finally:
        dht.shutdown()


def measure(system: str, rounds: int) -> str:
    with tempfile.TemporaryDirectory() as temporary, entry_point(system, rounds, Path(temporary)) as address:
        command = [
            sys.executable,
            "-m",
            "bench.api.against_hivemind",
            "--rounds",
            str(rounds),
            "--work",
            system,
            address,
        ]
        workers = [subprocess.Popen([*command, str(n), temporary], start_new_session=True) for n in range(PEERS)]
        try:
            for worker in workers:
                worker.wait(60 + 30 * rounds)
        finally:
            for worker in workers:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(worker.pid, signal.SIGKILL)
        if not Path(temporary, "killed").exists():
            sys.exit("the third process ended before it could be killed")
        a, b = (json.loads(Path(temporary, f"{number}.json").read_text()) for number in range(2))
    times = a["times"] + b["times"]
    return (
        f"{system}: {inspect.getsource(LOOPS[system]).count('# added')} added lines, {max(times) - min(times):.1f} s, "
        f"{len(a['times'])} and {len(b['times'])} steps, final loss {a['loss']:.4f} and {b['loss']:.4f}, "
        f"{'identical' if a['digest'] == b['digest'] else 'different'} weights"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--work", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work:
        system, address, number, folder = options.work
        work(system, address, int(number), options.rounds, Path(folder))
        return
    for system in LOOPS:
        print(measure(system, options.rounds), flush=True)


if __name__ == "__main__":
    main()
