"""Measures what ``run.step`` and ``run.log`` cost between rounds, as a share of a 50 ms step. The target is under 1 %.

    python -m bench.api.step [--parameters N] [--steps N]

The peer saves its progress as often as it does by default, and those exchanges are part of the result.
"""

import argparse
import statistics
import tempfile
import time
from pathlib import Path

import torch
from examples.local_run import bootstrap_peer

import atoll

STEP = 0.05


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parameters", type=int, default=1_000_000)
    parser.add_argument("--steps", type=int, default=400)
    options = parser.parse_args()
    model, matrix = torch.nn.Linear(1000, options.parameters // 1000), torch.rand(256, 256)
    training, stepping, logging, loss = 0.0, [], 0.0, torch.tensor(0.5)
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        atoll.create_run(
            model,
            folder / "run.toml",
            key=folder / "key",
            inner_steps=10 * options.steps,
            quorum=1,
            settings={"round": {"silence": 2.0}},
        )
        with (
            bootstrap_peer(folder / "run.toml") as address,
            atoll.join(address, model, state=folder / "peer") as run,
        ):
            run.step()  # This one waits for the first lease.
            for _ in range(options.steps):
                began = time.perf_counter()
                while (now := time.perf_counter()) < began + STEP:
                    torch.mm(matrix, matrix)
                    model.weight.data[0] += 1e-6
                run.step(samples=32, loss=loss, tokens=4096)
                stepping.append((stepped := time.perf_counter()) - now)
                run.log(reward=0.5)
                logging += time.perf_counter() - stepped
                training += now - began
            run.close(quiet=True)
    print(
        f"run.step: median {statistics.median(stepping) * 1e6:.0f} µs, mean {statistics.mean(stepping) * 1e6:.0f} µs, "
        f"longest {max(stepping) * 1e3:.1f} ms; {sum(stepping) / training:.2%} of the training time"
    )
    print(f"run.log: {logging / training:.2%} of the training time")


if __name__ == "__main__":
    main()
