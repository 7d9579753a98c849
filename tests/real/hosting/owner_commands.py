"""Runs the commands of a run's owner as real processes."""

import subprocess
import sys
from pathlib import Path

from atoll.protocol.wire.identity import Ed25519Signer

from ...support.slowness import scaled
from ..harness import Place


def atoll(here: Place, *arguments: str, module: str = "atoll") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", module, *arguments],
        env=here.environment(),
        capture_output=True,
        text=True,
        stdin=subprocess.DEVNULL,
        timeout=scaled(180),
    )


def key(path: Path, signer: Ed25519Signer) -> str:
    path.write_bytes(signer.marshal())
    path.chmod(0o600)
    return str(path)
