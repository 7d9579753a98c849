"""Checks the predictions of ``atoll plan`` against measurements: ``python -m bench.plan CHECK``.

- ``links`` runs real nodes on two shaped links, as ``bench.utilisation`` does. It needs root.
- ``churn`` runs the simulated swarm while its peers lose power and return.
- ``optimizer`` measures the optimizer's share of an inner step at the default batch of a preset.
- ``traffic`` counts the bytes that a token moves in device memory, which bound the planned speed of a GPU.
- ``speeds`` compares that speed with published measurements of other trainers.

The first two are given the measured time of an inner step, as ``--step-time`` gives it, so they test the model of
rounds and failures and not the assumed speed of a device.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from atoll.node.sizing.shape import ModelShape
from atoll.organiser.drafts import scaling
from atoll.organiser.planning.gpus import GPUS
from atoll.organiser.planning.job import Job, Settings
from atoll.organiser.planning.machines import Machine
from atoll.organiser.planning.prediction import predict

from . import utilisation
from .support.common import Failed, Row, end_on_sigterm, table
from .support.network import Unavailable
from .support.published_speeds import RUNS

LINKS = (("plain", 8.0, 100.0), ("plain", 40.0, 20.0), ("overlapped", 2.0, 100.0))
"""The setting of ``bench.utilisation``, the Mbit/s and the round trip in milliseconds."""
CHURN = ((0, 60.0, 40.0), (0, 20.0, 30.0), (8, 30.0, 60.0))
"""The overlap, the mean seconds between failures in the whole swarm, and the mean seconds for which a peer is away."""
COLUMNS = [
    ("case", "case", "s"), ("figure", "figure", "s"), ("predicted", "predicted", ".3f"),
    ("measured", "measured", ".3f"), ("error", "error", "+.1%"),
]  # fmt: skip


def _row(case: str, figure: str, predicted: float, measured: float) -> Row:
    return {
        "case": case,
        "figure": figure,
        "predicted": predicted,
        "measured": measured,
        "error": predicted / measured - 1,
    }


def links(folder: Path, seconds: float) -> Iterator[Row]:
    for number, (setting, mbit, rtt) in enumerate(LINKS):
        options = argparse.Namespace(
            seconds=seconds,
            mbit=mbit,
            rtt=rtt,
            peers=3,
            preset="tiny",
            context=128,
            batch=2,
            steps=32,
            lr=1e-3,
            fragments=2,
            overlap=8,
            congestion="",
        )
        found = utilisation.measure(setting, options, folder / str(number))
        machine = Machine(options.peers, GPUS["cpu"], 1, mbit * 1e6 / 8, mbit * 1e6 / 8)
        step = found["trained"] * found["seconds"] * options.peers * options.batch * options.context / found["tokens"]
        job = Job(ModelShape.from_preset("tiny", context=128), (machine,), 10**9, rtt=rtt / 1000, step_time=step)
        settings = Settings(options.batch, options.steps, found["codec"], found["fragments"], found["overlap"])
        plan, case = predict(job, settings), f"{setting}, {mbit:g} Mbit/s, {rtt:g} ms"
        yield _row(case, "utilisation", plan.utilisation, found["trained"])
        yield _row(case, "seconds per round", plan.cycle, found["seconds"] / found["rounds"])
        yield _row(
            case, "MB per round", settings.fragments * plan.round.sent[0] / 1e6, found["sent_mb"] / found["rounds"]
        )


def churn(folder: Path, seeds: int) -> Iterator[Row]:
    peers, steps, parameters, rate, latency = 8, 40, 1 << 16, 20e3, 0.05
    for number, (overlap, every, back) in enumerate(CHURN):
        results = folder / f"{number}.jsonl"
        options = {
            "peers": peers,
            "inner-steps": steps,
            "params": parameters,
            "bandwidth": rate,
            "latency": latency,
            "overlap": overlap,
            "every": every,
            "back": back,
            "keep": 0,
            "faults": "power",
            "hours": 0.5,
            "seeds": f"1..{seeds}",
            "json": results,
        }
        command = [sys.executable, "-m", "tests.churn", "--unplanned"]
        command += [f"--{name}={value}" for name, value in options.items()]
        subprocess.run(command, stdout=sys.stderr, check=True)
        found = [json.loads(line) for line in results.read_text().splitlines()]
        failures = sum(sum(row["faults"].values()) for row in found)
        # The simulation skips a failure while half of the peers are away, so the rate is taken from what happened.
        mtbf = peers * sum(row["seconds"] for row in found) / failures - back
        job = Job(
            replace(ModelShape.from_parameters(parameters), context=8),
            (Machine(peers, GPUS["cpu"], 1, rate, rate),),
            10**9,
            rtt=2 * latency,
            step_time=1.0,
            mtbf=mtbf,
            downtime=back,
            startup=0.0,
        )
        plan = predict(job, Settings(1, steps, overlap=overlap))
        case = f"overlap {overlap}, up {mtbf:.0f} s, away {back:.0f} s"
        yield _row(case, "goodput", plan.goodput, statistics.fmean(row["goodput"] for row in found))


def optimizer(presets: list[str], peers: int) -> Iterator[Row]:
    """Time one sequence and one optimizer step, and scale the first to the default batch.

    The model is cut to two layers, which leaves the ratio as it is and keeps the largest preset affordable.
    """
    import torch

    from atoll.node.models.catalog import spec_of
    from atoll.node.models.config import InnerConfig, ModelConfig
    from atoll.node.models.device_batch import DeviceBatch
    from atoll.node.models.loss import next_token_loss
    from atoll.node.training.optim import InnerOptimizer

    for preset in presets:
        shape = ModelShape.from_preset(preset)
        batch = scaling.batch_size(shape, scaling.TOKENS_PER_PARAMETER * shape.trained, peers, "muon")
        spec = spec_of(ModelConfig.from_table({"preset": preset, "layers": 2}))
        network = spec.build(torch.from_numpy(spec.initial()))
        inner, tokens = InnerOptimizer(network, InnerConfig()), torch.randint(256, (1, shape.context + 1))
        for _ in range(2):  # The first pass allocates the memory.
            began = time.process_time()
            next_token_loss(network, DeviceBatch.from_tokens(tokens)).backward()
            middle = time.process_time()
            inner.step(0.5)
            sequence, update = middle - began, time.process_time() - middle
        yield {"preset": preset, "batch": batch, "share": update / (update + batch * sequence)}


def traffic(presets: list[str]) -> Iterator[Row]:
    """Yield the bytes that a token moves for each unit of a layer's width, each value of QK-norm, and each logit."""
    from .support.memory_traffic import bytes_per_token

    for preset in presets:
        shape = ModelShape.from_preset(preset)
        one_layer = bytes_per_token(preset, layers=1)
        layer = bytes_per_token(preset, layers=2) - one_layer
        logits = bytes_per_token(preset, layers=1, vocab=2 * shape.vocab) - one_layer
        qk_norm = bytes_per_token(preset, layers=1, architecture="qwen3") - one_layer
        normalised = ModelShape.from_preset(preset, architecture="qwen3").extra_norms
        yield {
            "preset": preset,
            "block": layer / shape.width,
            "norm": qk_norm / normalised,
            "logit": logits / shape.vocab,
        }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("check", choices=["links", "churn", "optimizer", "traffic", "speeds"])
    parser.add_argument("--seconds", type=float, default=45, help="seconds on each link")
    parser.add_argument("--seeds", type=int, default=2, help="seeds of each simulated case")
    parser.add_argument("--presets", nargs="+", default=["10m", "60m", "150m", "400m", "1b"])
    options = parser.parse_args()
    end_on_sigterm()
    if options.check == "optimizer":  # Many peers give the smallest default batch.
        columns = [("preset", "preset", "s"), ("batch", "batch", "d"), ("share", "optimizer's share", ".1%")]
        print(table(list(optimizer(options.presets, peers=256)), columns))
        return 0
    if options.check == "speeds":
        print(table([_row(run.name, "tokens/s", run.calculated(), run.tokens_per_second) for run in RUNS], COLUMNS))
        return 0
    if options.check == "traffic":
        columns = [
            ("preset", "preset", "s"),
            ("block", "a layer, per width", ".0f"),
            ("norm", "a normalised value", ".0f"),
            ("logit", "a logit", ".0f"),
        ]
        print(table(list(traffic(options.presets)), columns))
        return 0
    with tempfile.TemporaryDirectory(prefix="atoll-plan-") as name:
        try:
            check = links(Path(name), options.seconds) if options.check == "links" else churn(Path(name), options.seeds)
            print(table(list(check), COLUMNS))
        except (Unavailable, Failed, subprocess.CalledProcessError) as error:
            print(f"the measurement failed: {error}", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
