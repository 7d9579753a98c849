"""How much of a Hub data set each node downloads, and how long its trainer waits for data.

    python -m bench.data.download [--nodes 8] [--seconds 80] [--adjacent] [--weights 55,20,10,10,5]

Each node has the real lease rule, feed, worker processes and cache, and downloads from a local imitation of the Hub at
a limited rate. A clock stands in for its trainer and for the rounds, so that eight fast nodes fit on one machine. The
targets are that a node downloads at most a quarter of what the run consumes, plus two files a source, and that it
waits under 1 % of the time after its first batch.
"""

import argparse
import asyncio
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.fed_node import FedNode, train_together
from tests.support.mock_hub import NAME, MockHub

from atoll.node.data.index import Index
from atoll.protocol.rules.manifest import Manifest

ROUND = 2.0
"""Seconds in a round."""


def make_file(number: int, megabytes: int) -> bytes:
    """Return JSON Lines with documents of about 10 kB."""
    row = json.dumps({"text": f"Sailor {number:04} crosses the quiet lagoon. " * 260}).encode() + b"\n"
    return row * (megabytes * 1_000_000 // len(row))


def sign(folder: Path, weights: list[str], *, is_adjacent: bool) -> Manifest:
    """Make a run of the byte model on the imitated data set."""
    sources = [f"--data=hf://{NAME}/{number}:{weight}" for number, weight in enumerate(weights)]
    new = [
        "new",
        "--admit=open",
        *(sources or ["--data", f"hf://{NAME}"]),
        *["--epochs=1"] * bool(sources),
        "--set",
        "data.tokens_per_byte=0.99",
        "--set",
        "round.max_lease=100000",
    ]
    for command in ([*new, *["--set", "data.epoch_units=0"] * is_adjacent], ["sign", "run.toml", "--key", "owner.key"]):
        subprocess.run([sys.executable, "-m", "atoll", "manifest", *command], cwd=folder, check=True, stdout=2)
    return Manifest.load(folder / "run.toml")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=80)
    parser.add_argument("--files", type=int, default=75)
    parser.add_argument("--megabytes", type=int, default=12, help="the size of a file")
    parser.add_argument("--train", type=float, default=20, help="seconds in which a node trains on one file")
    parser.add_argument("--download", type=float, default=4, help="seconds in which it downloads one")
    parser.add_argument("--adjacent", action="store_true", help="lease as runs without data.epoch_units do")
    parser.add_argument("--weights", default="", help="divide the files among sources with these weights")
    arguments = parser.parse_args()
    weights = arguments.weights.split(",") if arguments.weights else []
    folders = [str(at) for at, weight in enumerate(weights) for _ in range(int(weight))] or ["data"]
    size = arguments.megabytes * 1_000_000
    files = {
        f"{folders[n * len(folders) // arguments.files]}/{n:04}.jsonl": make_file(n, arguments.megabytes)
        for n in range(arguments.files)
    }
    with tempfile.TemporaryDirectory() as name, MockHub(files) as hub:
        folder = Path(name)
        os.environ.update(ATOLL_CACHE=str(folder / "cache"), HF_ENDPOINT=hub.endpoint, NO_PROXY="127.0.0.1")
        manifest = sign(folder, weights, is_adjacent=arguments.adjacent)
        hub.rate, context = size / arguments.download, int(manifest.model["context"])
        speed = size / context / arguments.train
        nodes = [FedNode(f"node-{n}", folder / f"node-{n}", manifest, speed) for n in range(arguments.nodes)]
        began = time.monotonic()
        asyncio.run(train_together(nodes, lambda: time.monotonic() > began + arguments.seconds, ROUND))
        index = Index.decode((folder / "node-0/data/index").read_bytes())
        numbers = {file.pieces[0].digest: str(number) for number, file in enumerate(index.files)}
        downloaded = []
        for node in nodes:  # Files are named by their digest or their number. Unfinished downloads count too.
            stems = {re.split("[.-]", path.name)[0] for path in (folder / node.name / "data/shards").iterdir()}
            downloaded.append({numbers.get(stem, stem) for stem in stems})
    consumed = sum(node.drawn for node in nodes) * context / size
    allowed, waits = (
        consumed / 4 + 2 * max(len(weights), 1),
        [sum(wait for _, wait in node.waits) / node.seconds for node in nodes],
    )
    later = sum(wait for node in nodes for at, wait in node.waits if at > arguments.train)
    print(f"The run consumed {consumed:.1f} files, and the Hub sent {len(hub.downloads)}.")
    print(f"Files per node: {[len(shards) for shards in downloaded]}; the target is at most {allowed:.1f}.")
    print(f"Waiting: {', '.join(f'{wait:.1%}' for wait in waits)}; in all {sum(waits) / len(waits):.2%}.")
    print(f"Of that, after a node's first {arguments.train:.0f} s: {later:.1f} s in all nodes together.")
    for message in {event["message"] for node in nodes for event in node.events if event["event"] == "warning"}:
        print(f"warning: {message}")
    return int(max(map(len, downloaded)) > allowed or sum(waits) / len(waits) >= 0.01)


if __name__ == "__main__":
    sys.exit(main())
