"""A smoke test of the chaos harness and its user-space link relay, with one kill, one stop and one cut."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from ..support.slowness import scaled

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]

KINDS = "kill", "stop", "cut"
SHORT = [
    "--loopback", "--nodes", "3", "--minutes", "0.4", "--faults", ",".join(KINDS), "--every", "7", "--back", "3",
    "--inner-steps", "40", "--silence", "2", "--begin", "200", "--calm", "90",
]  # fmt: skip
"""Under this seed one of each, the second only when the first is over: a kill at 7 s, a stop at 13 s, a cut at 20 s."""
SEED = "26422"
LIMIT = 450.0
"""Seconds for all of it: more than its own limits come to, for these say what was missing."""
LEAVING = 30.0
"""Seconds in which it ends what it started, after Ctrl-C."""


def said_by(command: list[str], folder: Path, limit: float) -> str:
    """What a command that must succeed in so many seconds prints."""
    with subprocess.Popen(
        command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as process:
        late = ""
        try:
            text, _ = process.communicate(timeout=scaled(limit))
        except subprocess.TimeoutExpired:
            late = f"not over after {limit:.0f} s: "
            process.send_signal(signal.SIGINT)
            try:
                text, _ = process.communicate(timeout=scaled(LEAVING))
            except subprocess.TimeoutExpired:
                process.kill()
                text, _ = process.communicate()
    assert process.returncode == 0, late + text[-8000:]
    assert not late, late + text[-8000:]
    return text


@pytest.mark.long
@pytest.mark.timeout(510)  # 50 s on two idle cores
def test_a_short_chaos_run_over_relays_has_no_violations(tmp_path: Path) -> None:
    file = tmp_path / "result.json"
    command = [sys.executable, "-m", "tests.chaos", *SHORT, "--seed", SEED, "--json", str(file)]
    root = Path(__file__).resolve().parents[2]
    text = said_by(command, root, LIMIT)
    result = json.loads(file.read_text())
    assert result["violations"] == []
    assert result["by_kind"] == dict.fromkeys(KINDS, 1)
    assert set(result["seconds_to_next_commit"]["by_fault"]) == set(KINDS), "the others committed after each"
    # The bootstrap peer, three nodes, the one that was killed once more, and a newcomer.
    assert result["processes"] == 6
    assert result["commits"] > 5
    assert result["means"]["exact"] > 0, "averages computed again, bit for bit"
    assert result["means"]["near"] == 0
    assert result["samples"]["ends"] >= 4
    print(text[-3000:])
