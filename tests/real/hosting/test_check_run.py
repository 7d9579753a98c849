"""`examples/check_run.py` recomputes the runs that `atoll host` has served."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from examples import check_run

from tests.support.hosting import free_port
from tests.support.slowness import scaled

from ..harness import LEAVE, START, Process, place, silence

pytestmark = pytest.mark.real

SCRIPT = Path(check_run.__file__)
# The stated step time is far above the real one, so the rounds are long and skip outer steps.
TINY_RUN = [
    *("--preset", "demo", "--gpu", "cpu", "--nodes", "2", "--batch", "2", "--step-time", "2s"),
    *("--set=model.layers=1", "--set=model.width=24", "--set=model.ffn=32", "--set=model.context=16"),
    *("--set=state.chunk=1024", "--no-auto-tune", "--no-observer", "--public-name", "127.0.0.1", "--http", "0"),
    "--admit=open",
]


def serve(folder, *options):
    """Train a run to its end, and return the stopped server's folder and a node's last state digest."""
    with place(folder) as here:
        words = ["host", *TINY_RUN, *options, f"--set=round.silence={silence()}", "--json"]
        words += ["--listen", f"127.0.0.1:{free_port()}", "--state", str(folder / "host")]
        host = Process(here, "host", words)
        address = json.loads(host.wait("its address", host.out.read_text))["address"]
        joining = ["node", address, "--device", "cpu", "--threads", "1", "--state"]
        nodes = [Process(here, name, [*joining, str(folder / name)]) for name in "ab"]
        assert [node.ended(4 * START) for node in nodes] == [0, 0]

        last = nodes[0].all("digest")[-1]
        checkpoints = host.state / "store/checkpoints"
        host.wait("the last checkpoint", lambda: any(checkpoints.glob(f"*-{last['commit'][:16]}.json")))
        host.signal(signal.SIGTERM)
        assert host.ended(LEAVE) == 0
    return host.state, last["digest"]


def assert_reproduces(folder, digest):
    result = subprocess.run([sys.executable, SCRIPT, folder], capture_output=True, text=True, timeout=scaled(60))
    assert (result.returncode, result.stderr) == (0, "")
    assert f"digest  {digest}\nOK" in result.stdout


@pytest.mark.slow
def test_the_script_arrives_at_the_digest_of_the_nodes(tmp_path):
    assert_reproduces(*serve(tmp_path, "--codec", "int2", "--fragments", "3", "--inner-steps", "6", "--tokens", "8k"))


@pytest.mark.long
def test_a_run_with_int8_in_one_fragment(tmp_path):
    assert_reproduces(*serve(tmp_path, "--codec", "int8", "--fragments", "1", "--inner-steps", "6", "--tokens", "8k"))


@pytest.mark.long
def test_a_run_with_int4_whose_old_commits_are_packed(tmp_path):
    # A budget in steps skips none, so the run has over 300 commits.
    options = ["--codec", "int4", "--fragments", "2", "--set=round.packing=strided", "--set=budget.by=steps"]
    folder, digest = serve(tmp_path, *options, "--inner-steps", "2", "--overlap", "0", "--tokens", "20k")
    assert_reproduces(folder, digest)
    assert any(folder.glob("history/lineage/*.pack"))
