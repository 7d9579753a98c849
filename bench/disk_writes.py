"""The bytes that two real nodes write to the disk, against the calculation behind ``atoll plan`` and ``atoll doctor``.

    python -m bench.disk_writes [--fragments 4] [--offload disk] [--checkpoint-every 4]

The nodes train a small model on the CPU, in rounds of a few seconds. The count is that of ``/proc/PID/io`` for a
node and its children, over whole checkpoint intervals after the first. *Dirtied* bytes have reached the page cache, and
*written* ones were not deleted before the kernel wrote them out. The file system is synced after each round, as the
kernel would do by itself within a round of usual length. The target is a calculation within 10 % of the dirtied bytes.
This needs Linux, and a state folder on a disk.
"""

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

import psutil
from tests.support.manifests import new_manifest

from atoll.node.sizing import host
from atoll.node.sizing.shape import ModelShape
from atoll.node.sizing.writes import DAY, Workday, disk_writes
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.identity import Ed25519Signer

from .offload import ATOLL, LISTEN
from .support.options import at_least, new_run

TOLERANCE = 0.1
INTERVALS = 2
"""The checkpoint intervals that are measured."""


class Count(NamedTuple):
    dirtied: int
    written: int


def count_of(pid: int) -> Count:
    """Return the bytes of a process and its children since they started."""
    dirtied = cancelled = 0
    for process in (psutil.Process(pid), *psutil.Process(pid).children(recursive=True)):
        with contextlib.suppress(OSError):  # A child that has ended counts for its parent.
            fields = dict(line.split(": ") for line in Path(f"/proc/{process.pid}/io").read_text().splitlines())
            dirtied += int(fields["write_bytes"])
            cancelled += int(fields["cancelled_write_bytes"])
    return Count(dirtied, dirtied - cancelled)


def outer_step(folder: Path) -> int:
    """Return the outer step that a node has reached."""
    log = folder / "events.jsonl"
    lines = log.read_text().split("\n")[:-1] if log.exists() else []
    return max((event["outer_step"] for event in map(json.loads, lines) if event["event"] == "commit"), default=0)


def make_run(arguments: argparse.Namespace) -> Manifest:
    rules = {"inner_steps": 4 * arguments.fragments, "fragments": arguments.fragments, "quorum": 2, "silence": 30}
    return new_manifest(
        "disk-writes",
        model={"preset": "150m", "context": 32, "layers": arguments.fragments, "width": 512, "heads": 8},
        budget={"rounds": 1000},
        outer=new_run("outer"),
        inner={"optimizer": "adamw", "lr": 1e-4, "batch": 1},
        round=new_run("round") | rules,
        state={"checkpoint_every": arguments.checkpoint_every},
    ).sign(Ed25519Signer.from_seed(bytes(32)))


def measure(folder: Path, manifest: Manifest, offload: str) -> list[Count]:
    """Return each node's bytes in :data:`INTERVALS` checkpoint intervals."""
    (folder / "run.toml").write_text(manifest.to_toml())
    every = manifest.state.checkpoint_every
    with contextlib.ExitStack() as stack:

        def start(*command: str, **more: Any) -> subprocess.Popen[bytes]:
            process = stack.enter_context(subprocess.Popen([*ATOLL, *command], cwd=folder, **more))
            stack.callback(process.terminate)
            return process

        bootstrap = start("bootstrap", "-m", "run.toml", "--state", "bootstrap", *LISTEN, stdout=subprocess.PIPE)
        assert bootstrap.stdout is not None
        options = [bootstrap.stdout.readline().decode().strip(), "--device", "cpu", "--offload", offload, *LISTEN]
        options += ["--threads", "1", "--log", "plain"]
        nodes = {name: start("node", *options, "--state", name, stdout=sys.stderr) for name in "ab"}

        # Both counts are taken in the middle of an interval, when no checkpoint is being written.
        first = every + every // 2
        counts = {}
        for step in range(1, first + INTERVALS * every + 1):
            while min(outer_step(folder / name) for name in nodes) < step:
                if any(node.poll() is not None for node in nodes.values()):
                    raise SystemExit("a node has ended; its messages are above")
                time.sleep(0.05)
            counts[step] = [count_of(node.pid) for node in nodes.values()]
            os.sync()
    pairs = zip(counts[first], counts[max(counts)], strict=True)
    return [Count(after.dirtied - before.dirtied, after.written - before.written) for before, after in pairs]


def calculate(manifest: Manifest, offload: str) -> float:
    """Return the calculated bytes of one round. Rounds this short never save progress."""
    settings = host.HostSettings.from_manifest(manifest, on_gpu=False)
    if offload == "disk":
        settings = host.offloaded(settings)
    return disk_writes(ModelShape.from_manifest(manifest), settings, Workday(DAY, keep_every=0)).total


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fragments", type=at_least(1), default=4)
    parser.add_argument("--offload", choices=["disk", "none"], default="none")
    parser.add_argument("--checkpoint-every", type=at_least(4), default=4)
    parser.add_argument("--folder", help="a folder on a disk for the state (default: the temporary folder)")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    manifest = make_run(arguments)
    with tempfile.TemporaryDirectory(dir=arguments.folder) as name:
        counts = measure(Path(name).resolve(), manifest, arguments.offload)
    rounds = INTERVALS * arguments.checkpoint_every
    calculated = calculate(manifest, arguments.offload)
    print(f"{manifest.state.parameters:,} parameters, --offload {arguments.offload}; MB in a round:\n")
    print(f"calculated {calculated / 1e6:.1f}")
    for count in counts:
        print(f"dirtied {count.dirtied / rounds / 1e6:.1f}, written {count.written / rounds / 1e6:.1f}")
    return int(any(abs(count.dirtied / rounds / calculated - 1) > TOLERANCE for count in counts))


if __name__ == "__main__":
    sys.exit(main())
