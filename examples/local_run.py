"""Runs an example on this machine: a bootstrap peer, and several copies of the example that join it."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path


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


def run_peers(script: str, manifest: Path, count: int) -> None:
    """Start ``script --join ADDRESS --state DIR`` so many times, and wait until all copies have ended."""
    with bootstrap_peer(manifest) as address, contextlib.ExitStack() as stack:
        peers = []
        for number in range(count):
            state = manifest.parent / f"peer-{number}"
            command = [sys.executable, script, "--join", address, "--state", str(state)]
            peers.append(stack.enter_context(subprocess.Popen(command)))
            stack.callback(peers[-1].terminate)
        while None in (codes := [peer.poll() for peer in peers]) and not any(codes):
            time.sleep(0.2)
        if any(codes):
            sys.exit("a peer has failed")
