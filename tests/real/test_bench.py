"""Runs a benchmark from the command line on a tiny input, and checks its output but not its speed."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.real


@pytest.mark.long
def test_the_reduction_benchmark_reports_correct_rounds(tmp_path: Path) -> None:
    file = tmp_path / "rows.json"
    command = [sys.executable, "-m", "bench.reduction", "--peers", "2", "--params", "300000", "--codec", "int8"]
    command += ["--no-hivemind", "--repeats", "1", "--json", str(file)]
    root = Path(__file__).parents[2]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=800, check=False)
    assert done.returncode == 0, done.stderr
    rows = {row["system"]: row for row in json.loads(file.read_text())}
    assert list(rows) == ["libp2p", "streams", "atoll", "gloo float32"]
    assert all(row["seconds"] > 0 and row["machine"] and row["date"] for row in rows.values())
    ours = rows["atoll"]
    assert ours["identical"] == "yes"
    assert 1 <= ours["bytes_ratio"] < 1.1
    assert 0 < ours["error"] < 1.1e-2
    assert ours["decode_seconds"] > 0
    assert 0 < rows["gloo float32"]["error"] < 1e-6
    assert "atoll" in done.stdout
