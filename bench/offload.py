"""Memory, disk space and round time of two real nodes, against the prediction of ``atoll doctor``.

    python -m bench.offload [--preset 400m] [--layers N] [--offload disk] [--rounds 3]

The run has the features of a new one. The nodes train on the CPU with AdamW, a short context and two inner steps, so
that the rounds dominate. Memory is the peak resident size of each process, including mapped file pages. The weights
that a node shares with its trainer count once, for the trainer. The targets are a prediction within 15 %, and at most
18 bytes per parameter beside 250 MB for the node without its trainer, or 4 with ``--offload disk``. With the defaults
this needs Linux, 16 GB of RAM and 40 GB of disk space.
"""

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from tests.support.manifests import new_manifest

from atoll.node.sizing.host import FIXED, LIMIT
from atoll.protocol.wire.identity import Ed25519Signer

from .support.options import new_run

ATOLL = (sys.executable, "-m", "atoll")
LISTEN = ("--listen", "/ip4/127.0.0.1/tcp/0")
TOLERANCE = 0.15
OFFLOADED_LIMIT = 4


class Meter:
    """The peaks of one node in bytes, from repeated samples."""

    def __init__(self, process: subprocess.Popen[bytes], folder: Path) -> None:
        self.process, self.folder = process, folder
        self.node = self.total = self.disk = 0

    def sample(self) -> None:
        with contextlib.suppress(OSError, KeyError):  # A process has just ended, or a file has been removed.
            pid = self.process.pid
            own = resident(pid)
            node, trainer = own["VmRSS"] - own["RssShmem"], 0
            for path in Path(f"/proc/{pid}/task").glob("*/children"):
                for child in map(int, path.read_text().split()):
                    command = Path(f"/proc/{child}/cmdline").read_bytes()
                    if b"islands.trainer.child" in command:
                        sizes = resident(child)
                        trainer = sizes["VmRSS"] + max(own["RssShmem"] - sizes["RssShmem"], 0)
                    elif b"p2pd" in command:
                        node += resident(child)["VmRSS"]
            self.node, self.total = max(self.node, node), max(self.total, node + trainer)
            files = {path.stat().st_ino: path.stat().st_blocks for path in self.folder.rglob("*")}
            for path in Path(f"/proc/{pid}/fd").iterdir():  # Scratch files have no name.
                if str(path.readlink()).startswith(str(self.folder)):
                    files[path.stat().st_ino] = path.stat().st_blocks
            self.disk = max(self.disk, 512 * sum(files.values()))

    def events(self, kind: str) -> list[dict[str, Any]]:
        events = map(json.loads, (self.folder / "events.jsonl").read_text().splitlines())
        return [event for event in events if event["event"] == kind]


def resident(pid: int) -> dict[str, int]:
    """Return the sizes in a process's status file, in bytes."""
    status = Path(f"/proc/{pid}/status").read_text()
    return {name: 1024 * int(size) for name, size in re.findall(r"(\w+):\s*(\d+) kB", status)}


def measure(folder: Path, arguments: argparse.Namespace) -> tuple[int, dict[str, Any], list[Meter]]:
    """Run the nodes to the end. Return the number of parameters, the doctor's prediction and the meters."""
    model = {"preset": arguments.preset, "context": 32} | ({"layers": arguments.layers} if arguments.layers else {})
    manifest = new_manifest(
        "offload",
        model=model,
        budget={"rounds": arguments.rounds},
        outer=new_run("outer"),
        inner={"optimizer": "adamw", "lr": 1e-4, "batch": 1},
        round=new_run("round") | {"inner_steps": 2, "quorum": 2, "silence": 30},
    ).sign(Ed25519Signer.from_seed(bytes(32)))
    (folder / "run.toml").write_text(manifest.to_toml())
    with contextlib.ExitStack() as stack:

        def start(*command: str, **more: Any) -> subprocess.Popen[bytes]:
            process = stack.enter_context(subprocess.Popen([*ATOLL, *command], cwd=folder, **more))
            stack.callback(process.terminate)
            return process

        bootstrap = start("bootstrap", "-m", "run.toml", "--state", "bootstrap", *LISTEN, stdout=subprocess.PIPE)
        assert bootstrap.stdout is not None
        options = [bootstrap.stdout.readline().decode().strip(), "--device", "cpu", "--offload", arguments.offload]
        doctor = start("doctor", *options, "--state", "a", "--json", stdout=subprocess.PIPE)
        needs = json.loads(doctor.communicate()[0])["needs"]
        if doctor.returncode:
            raise SystemExit("this machine cannot run the nodes; see `atoll doctor`")
        options += ["--threads", "1", "--log", "plain", *LISTEN]
        meters = [Meter(start("node", *options, "--state", name, stdout=sys.stderr), folder / name) for name in "ab"]
        while any(meter.process.poll() is None for meter in meters):
            for meter in meters:
                if meter.process.returncode:
                    raise SystemExit(f"node {meter.folder.name} ended with code {meter.process.returncode}")
                meter.sample()
            time.sleep(0.1)
    return manifest.state.parameters, needs, meters


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--preset", default="400m")
    parser.add_argument("--layers", type=int, help="another number of layers than the preset's")
    parser.add_argument("--offload", choices=["disk", "none"], default="disk")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--folder", help="a folder on a disk for the state (default: the temporary folder)")
    arguments = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    limit = OFFLOADED_LIMIT if arguments.offload == "disk" else LIMIT
    with tempfile.TemporaryDirectory(dir=arguments.folder) as name:
        parameters, needs, meters = measure(Path(name).resolve(), arguments)
        print(f"{parameters:,} parameters, --offload {arguments.offload}\n")
        print("| | RAM | Without the trainer | Bytes per parameter beside 250 MB | Disk | Rounds |")
        print("| --- | --- | --- | --- | --- | --- |")
        rows = [("`atoll doctor`", needs["memory"], needs["node_memory"], needs["disk"], "")]
        for meter in meters:
            seconds = [f"{event['seconds']:.1f} s" for event in meter.events("commit") if event["averaged"]]
            rows.append((f"Node {meter.folder.name}", meter.total, meter.node, meter.disk, ", ".join(seconds)))
        for label, total, node, disk, rounds in rows:
            each = (node - FIXED) / parameters
            cells = label, f"{total / 1e9:.2f} GB", f"{node / 1e9:.2f} GB", f"{each:.1f}", f"{disk / 1e9:.1f} GB"
            print(f"| {' | '.join(cells)} | {rounds} |")
        digests = {meter.events("digest")[-1]["digest"] for meter in meters}
    error = max(abs(needs["memory"] / meter.total - 1) for meter in meters)
    print(f"\nThe prediction is off by {error:.1%}. The final digests {'agree' if len(digests) == 1 else 'differ'}.")
    is_small = all(meter.node <= limit * parameters + FIXED for meter in meters)
    return int(not (error <= TOLERANCE and is_small and len(digests) == 1))


if __name__ == "__main__":
    sys.exit(main())
