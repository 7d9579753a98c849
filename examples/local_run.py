"""The command line of the examples. It runs a bootstrap peer and several training peers on this machine."""

import argparse
import contextlib
import multiprocessing
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import torch


@contextlib.contextmanager
def bootstrap_peer(manifest: Path) -> Iterator[str]:
    """Run ``atoll bootstrap`` on 127.0.0.1 during the block, and yield the run's address."""
    command = [sys.executable, "-m", "atoll", "bootstrap", "--manifest", str(manifest)]
    command += ["--listen", "/ip4/127.0.0.1/tcp/0", "--state", str(manifest.parent / "bootstrap")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            if not (address := process.stdout.readline().strip()):
                sys.exit("the bootstrap peer did not start")
            yield address
        finally:
            process.terminate()


def run_peers(train: Callable[[str, Path], object], manifest: Path, count: int) -> None:
    """Call ``train(address, state)`` in so many processes, and wait until all have ended."""
    # A fork saves importing the libraries again, but is not safe on macOS or with CUDA.
    processes = multiprocessing.get_context("fork" if sys.platform == "linux" and not torch.version.cuda else "spawn")
    with bootstrap_peer(manifest) as address, contextlib.ExitStack() as stack:
        peers = [processes.Process(target=train, args=(address, manifest.parent / f"peer-{n}")) for n in range(count)]
        for peer in peers:
            peer.start()
            stack.callback(peer.join)
            stack.callback(peer.terminate)
        while None in (codes := [peer.exitcode for peer in peers]) and not any(codes):
            time.sleep(0.2)
        if any(codes):
            sys.exit("a peer has failed")


def main(description: str, create: Callable[..., object], train: Callable[[str, Path], object]) -> None:
    """Start a whole run with ``create(**arguments of atoll.create_run)`` and ``train``, or join one with ``train``."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--join", metavar="ADDRESS", help="join this run instead of starting one")
    parser.add_argument("--state", metavar="DIR", help="with --join: the state folder")
    parser.add_argument("--peers", type=int, default=2, help="the number of local peers")
    parser.add_argument("--rounds", type=int, default=10, help="the length of the run")
    arguments = parser.parse_args()
    if arguments.join:
        train(arguments.join, arguments.state)
        return
    with tempfile.TemporaryDirectory() as folder:
        manifest = Path(folder, Path(sys.argv[0]).with_suffix(".toml").name)
        create(
            path=manifest,
            key=Path(folder, "owner.key"),
            rounds=arguments.rounds,
            quorum=min(arguments.peers, 2),
            settings={"round": {"silence": 4.0}},  # Peers on one machine answer quickly.
        )
        run_peers(train, manifest, arguments.peers)


torch.set_num_threads(1)  # The models are tiny, and several peers share this machine.
