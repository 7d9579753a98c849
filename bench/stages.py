"""Measures pipeline stages: ``python -m bench.stages churn|pipeline|boxes|link|memory``.

churn     Simulates 3 stages and 9 peers under random faults, and checks the invariants.
pipeline  Simulates one lane of three large models against the pipeline bound, and 107B on boxes against the planner.
boxes     Only the second half of that.
link      Runs two real stages over a shaped link, against the same bound. It needs root, iproute2 and iptables.
memory    Runs four real stages under a memory cap that a node with the whole model exceeds. It needs Linux.

The bound on the share of time in which a stage computes is m·t / ((m + S − 1)·t + 2(S − 1)·h), for S stages, m
micro-batches that take t seconds in each stage, and a delay of h seconds per hop.
"""

import argparse
import contextlib
import json
import math
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.manifests import new_manifest

from atoll.organiser.planning.gpus import GPUS
from atoll.organiser.planning.job import Job, Settings
from atoll.organiser.planning.machines import Machine
from atoll.organiser.planning.models import sized_shape
from atoll.organiser.planning.needs import stage_seconds
from atoll.organiser.planning.network import DAEMON_RATE, LINK_OVERHEAD
from atoll.organiser.planning.prediction import predict
from atoll.protocol.pipeline.frames import payload_size
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.stages import StepShape
from atoll.protocol.wire.identity import Ed25519Signer

from .support.common import descendants, machine
from .support.network import Network, Unavailable

lanes: Any = import_module("tests.simulated.lanes")  # It is shared with the tests, which are not type-checked.

TARGET_SHARE, TARGET_MEMORY = 0.9, 0.35
SIMULATED_TOKENS = 32
"""The tokens in a simulated micro-batch. The links are slowed down by as much as the frames are smaller."""
TARGET_UTILISATION, TARGET_ERROR = 0.9, 0.05
BOX_SETTINGS = Settings(batch=780, inner_steps=100, stages=40)
"""What ``atoll plan`` chooses for 107B parameters on boxes of eight A800 GPUs."""
BOX_TOKENS, BOX_STEPS = 4, 2
"""The tokens in a micro-batch and the inner steps in a round when those boxes are simulated."""


class Model(NamedTuple):
    name: str
    width: int
    stages: int
    micro_batches: int
    tokens: int
    """The tokens in a micro-batch."""
    speed: float
    """The tokens per second that one stage computes."""


MODELS = (
    Model("1B", 2048, 4, 32, 2048, 33_000),
    Model("8B", 4096, 8, 64, 4096, 8300),
    Model("107B", 8192, 32, 128, 4096, 6000),
)


def shortest_step(stages: int, micro_batches: int, seconds: float, hop: float) -> float:
    """Return the seconds that a step takes at the pipeline bound."""
    return (micro_batches + stages - 1) * seconds + 2 * (stages - 1) * hop


def churn(options: argparse.Namespace) -> bool:
    waits, failed = [], 0
    for seed in range(options.first, options.first + options.seeds):
        run, seconds = lanes.churn(seed)
        waits.append(seconds / lanes.SILENCE)
        if run.violations:
            failed += 1
            print(f"seed {seed}: {run.violations[0]}", flush=True)
    print(
        f"{failed} of {len(waits)} seeds broke an invariant. After the last fault, all stages took a further outer "
        f"step within {statistics.median(waits):.1f} failure timeouts (median), and {max(waits):.1f} at worst."
    )
    return not failed


def simulated_step(model: Model, latency: float, rate: float) -> float:
    """Return the seconds per step of one simulated lane, whose links carry ``rate`` bytes per second."""
    manifest = lanes.staged_manifest(
        model.stages, quorum=1, inner_steps=100, silence=20.0, batch=model.micro_batches, stages={"activations": "int8"}
    )
    scaled = rate * SIMULATED_TOKENS / model.tokens
    run = lanes.StagedRun(
        manifest,
        shape=StepShape(model.micro_batches, 1, SIMULATED_TOKENS, model.width, 2),
        pass_seconds=model.tokens / model.speed,
        latency=latency,
        upload=scaled,
        download=scaled,
        piece=1 << 14,
    )

    async def main() -> None:
        run.add_lanes(1)
        await run.until(lambda: len(run.applied[0]) >= 3, 3600)

    run.network.run(main())
    return statistics.median(b - a for a, b in pairwise(at for at, stage, _ in run.updates if stage == 0))


def simulated_boxes(job: Job) -> float:
    """Return the share of the time in which the GPUs of simulated boxes compute, from one round's end to the next.

    Links are slowed down by as much as the frames are smaller. The weights shrink by that too, and by as much as the
    round is shorter, so their transfer keeps its share of the time. A round's fixed delays count for more than theirs.
    """
    settings, (boxes,), shrunk = BOX_SETTINGS, job.machines, BOX_TOKENS / job.shape.context
    parameters = job.shape.trained / settings.stages * shrunk * BOX_STEPS / settings.inner_steps
    replicas, seconds = boxes.count * boxes.gpus // settings.stages, stage_seconds(job, settings, boxes)
    manifest = lanes.staged_manifest(
        settings.stages,
        quorum=replicas,
        inner_steps=BOX_STEPS,
        silence=20.0,
        batch=settings.batch,
        parameters=round(parameters),
        stages={"activations": "int8"},
        codec={"name": settings.codec},
    )
    rate = boxes.up / LINK_OVERHEAD * shrunk
    run = lanes.StagedRun(
        manifest,
        shape=StepShape(settings.batch, 1, BOX_TOKENS, job.shape.width, 2),
        pass_seconds=1.0,
        latency=job.rtt / 2,
        upload=rate,
        download=rate,
    )
    computed: list[tuple[float, float]] = []

    def on_pass(compute: Any, kind: str, index: int) -> None:
        run.slowness[compute.name] = seconds[compute.stage]
        if kind == "backward":
            computed.append((run.now, seconds[compute.stage]))

    def has_reached(outer_step: int) -> bool:
        return all(peer.head.outer_step >= outer_step for peer in run.peers.values())

    async def main() -> list[float]:
        for number in range(boxes.count):
            run.add_box(f"box{number}", boxes.gpus)
        await run.until(lambda: len(run.peers) == boxes.count * boxes.gpus, 600)
        for host in run.network.hosts.values():
            host.bandwidth(upload=DAEMON_RATE * shrunk, download=DAEMON_RATE * shrunk)
        ends = []
        for outer_step in (1, 2):
            await run.until(partial(has_reached, outer_step), math.inf)
            ends.append(run.now)
        return ends

    run.on_pass = on_pass
    began, ended = run.network.run(main(), limit=100 * sum(seconds) + 10 * settings.batch * max(seconds))
    if run.violations:
        raise SystemExit(run.violations[0])
    return sum(took for at, took in computed if began <= at < ended) / (ended - began) / len(run.peers)


def boxes(options: argparse.Namespace) -> bool:
    shape = sized_shape(107 * 10**9, layers=78, width=8192)
    job = Job(shape, (Machine(options.boxes, GPUS["a800"], 8, 125e6, 125e6),), 20 * shape.trained, rtt=0.002)
    planned, measured = predict(job, BOX_SETTINGS).utilisation, simulated_boxes(job)
    print(
        f"107B in {BOX_SETTINGS.stages} stages on {options.boxes} boxes of eight A800 with 1 Gbit/s each: "
        f"{measured:.1%} utilisation with rounds included. The planner gives {planned:.1%}."
    )
    return measured >= TARGET_UTILISATION and abs(planned - measured) <= TARGET_ERROR


def pipeline(options: argparse.Namespace) -> bool:
    print("| Model | Stages | Link | Bound | Measured | Share of the bound |\n|" + " --- |" * 6)
    shares = []
    for model in MODELS:
        frame, seconds = payload_size("int8", model.tokens * model.width), model.tokens / model.speed
        rate = 2 * frame / seconds  # A middle stage sends activations and gradients.
        bound = shortest_step(model.stages, model.micro_batches, seconds, options.rtt / 2 + frame / rate)
        step, busy = simulated_step(model, options.rtt / 2, rate), model.micro_batches * seconds
        shares.append(bound / step)
        cells = model.name, model.stages, f"{rate * 8e-6:,.0f} Mbit/s", f"{busy / bound:.0%}", f"{busy / step:.0%}"
        print(f"| {' | '.join(map(str, cells))} | {bound / step:.1%} |", flush=True)
    return boxes(options) and min(shares) >= TARGET_SHARE


class Node(NamedTuple):
    process: subprocess.Popen[bytes]
    folder: Path

    def events(self, kind: str) -> list[dict[str, Any]]:
        with contextlib.suppress(FileNotFoundError):
            lines = (self.folder / "events.jsonl").read_bytes().split(b"\n")[:-1]
            return [event for event in map(json.loads, lines) if event["event"] == kind]
        return []

    def memory(self) -> int:
        """Return the sum of the peak resident sizes of the node's processes, in bytes."""
        total = 0
        for pid in {self.process.pid, *descendants(self.process.pid)}:
            with contextlib.suppress(OSError):
                total += sum(
                    1024 * int(kb) for kb in re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
                )
        return total


@contextlib.contextmanager
def real_lane(manifest: Manifest, network: Network | None = None) -> Iterator[list[Node]]:
    """Run a bootstrap peer and one node for each stage, in the namespaces of ``network`` if it is given."""
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        (folder / "run.toml").write_text(manifest.sign(Ed25519Signer.from_seed(bytes(32))).to_toml())

        def start(host: int, *arguments: str) -> subprocess.Popen[bytes]:
            inside = ["ip", "netns", "exec", network.names[host]] if network is not None else []
            listen = f"/ip4/{network.addresses[host] if network is not None else '127.0.0.1'}/tcp/0"
            command = [*inside, sys.executable, "-m", "atoll", *arguments, "--listen", listen]
            process = stack.enter_context(subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE))
            stack.callback(process.terminate)
            return process

        bootstrap = start(0, "bootstrap", "--manifest", "run.toml", "--state", "bootstrap", "--json")
        assert bootstrap.stdout is not None
        common = ["node", json.loads(bootstrap.stdout.readline())["address"], "--device", "cpu", "--threads", "1"]
        count = manifest.stages.count
        yield [
            Node(
                start(n, *common, "--log", "quiet", "--state", f"{n}", *["--stage", f"{n}"] * (count > 1)),
                folder / f"{n}",
            )
            for n in range(count)
        ]


def watch(nodes: Sequence[Node], is_done: Callable[[], bool]) -> None:
    """Call ``is_done`` until it returns True. A node that fails ends the benchmark."""
    while not is_done():
        if any(node.process.poll() for node in nodes):
            raise SystemExit("a node has failed")
        time.sleep(0.1)


def real_step(manifest: Manifest, network: Network | None = None) -> float:
    """Return the median seconds of a real lane's steps."""
    with real_lane(manifest, network) as nodes:
        watch(nodes, lambda: any(event["steps"] >= 10 for event in nodes[0].events("progress")))
        return statistics.median(event["step_time"] for event in nodes[0].events("progress") if event["steps"] >= 3)


def link(options: argparse.Namespace) -> bool:
    count, context = 16, 128
    manifest = new_manifest(
        preset="10m",
        model={"context": context},
        optimizer="adamw",
        batch=count,
        quorum=1,
        stages={"count": 2},
        round={"silence": 2.0},
    )
    seconds = real_step(manifest) / (count + 1)
    frame = payload_size("int8", context * int(manifest.model["width"]))
    rate = 2 * frame / seconds
    with Network([rate * 8e-6] * 2, options.rtt) as network:
        step = real_step(manifest, network)
    bound = shortest_step(2, count, seconds, options.rtt / 2 + frame / rate)
    print(
        f"A micro-batch takes {seconds * 1000:.0f} ms. At {rate * 8e-6:.1f} Mbit/s and a round trip of "
        f"{options.rtt * 1000:.0f} ms, a step takes {step:.2f} s and the bound is {bound:.2f} s: {bound / step:.1%}."
    )
    return bound / step >= TARGET_SHARE


def peak_memory(model: dict[str, Any], stages: int, cap: float = float("inf")) -> int:
    """Train two outer steps, and return the peak memory of the largest node. Exits if one exceeds ``cap``."""
    manifest = new_manifest(
        model=model | {"context": 128},
        optimizer="adamw",
        inner_steps=1,
        rounds=2,
        quorum=1,
        stages={"count": stages},
        round={"silence": 3.0},
    )
    peak = 0
    with real_lane(manifest) as nodes:

        def has_ended() -> bool:
            nonlocal peak
            for node in nodes:
                peak = max(peak, used := node.memory())
                if used > cap:
                    raise SystemExit(f"a node needs {used / 1e6:,.0f} MB, above its cap of {cap / 1e6:,.0f} MB")
            return all(node.process.poll() == 0 for node in nodes)

        watch(nodes, has_ended)
    return peak


def memory(options: argparse.Namespace) -> bool:
    # A node with a still smaller model would not load numba, which belongs to the fixed part.
    least = {"width": 128, "heads": 2, "ffn": 256, "layers": 4}
    large = {"preset": options.preset}
    fixed, fixed_stage, whole = peak_memory(least, 1), peak_memory(least, 2), peak_memory(large, 1)
    cap = (fixed + whole) / 2
    stage = peak_memory(large, 4, cap)
    ratio = (stage - fixed_stage) / (whole - fixed)
    print(f"The whole {options.preset} model: {whole / 1e6:,.0f} MB, of which {fixed / 1e6:,.0f} MB are fixed.")
    print(f"The largest of four stages: {stage / 1e6:,.0f} MB, of which {fixed_stage / 1e6:,.0f} MB are fixed.")
    print(
        f"The stages trained under a cap of {cap / 1e6:,.0f} MB each. The ratio beside the fixed part is {ratio:.2f}."
    )
    return ratio <= TARGET_MEMORY


def main() -> int:
    benchmarks = {benchmark.__name__: benchmark for benchmark in (churn, pipeline, boxes, link, memory)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("benchmark", choices=benchmarks)
    parser.add_argument("--seeds", type=int, default=200, help="churn: the number of seeds")
    parser.add_argument("--first", type=int, default=0, help="churn: the first seed")
    parser.add_argument(
        "--rtt", type=float, default=0.05, help="pipeline, link: seconds of a round trip between stages"
    )
    parser.add_argument("--boxes", type=int, default=5, choices=(5, 10, 15, 20), help="pipeline: five make a lane")
    parser.add_argument("--preset", default="60m", help="memory: the model")
    options = parser.parse_args()
    print(machine(), flush=True)
    try:
        return int(not benchmarks[options.benchmark](options))
    except Unavailable as error:
        raise SystemExit(f"the link cannot be shaped: {error}") from None


if __name__ == "__main__":
    sys.exit(main())
