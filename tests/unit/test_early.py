"""A signal while Python still reads what a command needs: in processes of their own, at imports that are named."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer

pytestmark = pytest.mark.cold

STRIKES = """
import os, signal, sys
# As from a terminal: under nohup, and in the background of a shell, a signal is ignored, and that is inherited.
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_DFL)
class Strikes:
    def find_spec(self, name, path=None, target=None):
        if name == os.environ["STRIKE_AT"]:
            os.kill(os.getpid(), int(os.environ["STRIKE_WITH"]))
sys.meta_path.insert(0, Strikes())
"""
SERVICE = {signal.SIGINT: 130, signal.SIGHUP: 130, signal.SIGTERM: 0}
FIRST, LAST = "typer", "atoll.node.runtime.life"
"""The first import that takes long, and the last before the command listens to signals itself."""


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("command", "at", "number", "code"),
    [*(("node", at, number, code) for at in (FIRST, LAST) for number, code in SERVICE.items()),
     ("status", FIRST, signal.SIGINT, 130), ("status", FIRST, signal.SIGTERM, -signal.SIGTERM)],
)  # fmt: skip
def test_it_ends_at_once_as_it_would_later(tmp_path: Path, command: str, at: str, number: int, code: int) -> None:
    (tmp_path / "sitecustomize.py").write_text(STRIKES)
    peer = Ed25519Signer.from_seed(bytes(32)).peer_id
    address = str(RunAddress(bytes(32), [f"/ip4/127.0.0.1/tcp/9/p2p/{peer}"]))
    path = os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])
    done = subprocess.run(
        [sys.executable, "-m", "atoll", command, address, "--state", str(tmp_path / "state")],
        capture_output=True,
        text=True,
        timeout=60,
        env=os.environ | {"PYTHONPATH": path, "STRIKE_AT": at, "STRIKE_WITH": str(int(number))},
    )
    assert (done.returncode, done.stdout, done.stderr) == (code, "", "")
