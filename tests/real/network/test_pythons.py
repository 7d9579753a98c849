"""Peers on the oldest and the newest supported Python train in one run."""

from __future__ import annotations

import contextlib
import json
import runpy
import shutil
import signal
import sys
from pathlib import Path

import pytest

from ...releases.driver import DRAFT, ROUNDS
from ...releases.released import FIXTURES, TREE
from ..harness import LOOPBACK, START, Process, disagreements, place

pytestmark = [
    pytest.mark.cold,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]

OLDEST, *_, NEWEST = runpy.run_path(str(TREE / ".ci/lock.py"))["pythons"]()
NAME = "reef \U0001fabc"
"""The jellyfish is newer than Python 3.11."""


def interpreter(version):
    """Return a Python of that version which has atoll, or skip the test."""
    if version == f"{sys.version_info.major}.{sys.version_info.minor}":
        return sys.executable
    folder = f".venv/python{version}"
    if not (TREE / folder / "bin/python").exists():
        pytest.skip(f"needs Python {version}; run `make install PYTHON=python{version} VENV={folder}`")
    return str(TREE / folder / "bin/python")


def test_the_oldest_and_the_newest_python_train_together_and_end_without_a_warning(tmp_path):
    oldest, newest = interpreter(OLDEST), interpreter(NEWEST)
    with contextlib.chdir(tmp_path), place(tmp_path) as here:

        def output(python, name, *arguments):
            process = Process(here, name, arguments, python=python)
            assert process.ended(START) == 0, process.story()
            return process.out.read_text()

        def join(python, name):
            options = ["--state", name, "--listen", LOOPBACK, "--device", "cpu", "--threads", "1", "--data", "text.txt"]
            options += ["--name", f"{NAME} {name}", "--finish", "stay"]
            return Process(here, name, ["node", address, *options], python=python)

        shutil.copy(FIXTURES["0.1.0"] / "text.txt", "text.txt")
        draft = DRAFT.format(quorum=2, rounds=ROUNDS).replace("released", NAME)
        Path("run.toml").write_text(draft, encoding="utf-8")
        output(newest, "sign", "manifest", "sign", "run.toml", "--key", "owner.key")
        serving = ["bootstrap", "-m", "run.toml", "--state", "server", "--listen", LOOPBACK, "--http", "off", "--json"]
        server = Process(here, "server", serving, python=oldest)
        server.wait("its address", lambda: server.out.read_text().endswith("\n"))
        address = json.loads(server.out.read_text().splitlines()[0])["address"]
        nodes = [join(oldest, "old"), join(newest, "new")]
        for node in nodes:
            node.wait_for("checkpoint", 2 * START, outer_step=ROUNDS)
        status = json.loads(output(newest, "status", "status", address, "--json"))
        for peer in (*nodes, server):
            peer.signal(signal.SIGTERM)
            assert peer.ended(START) == 0, peer.story()

        assert disagreements(nodes) == []
        assert {f"{NAME} old", f"{NAME} new"} <= {peer["name"] for peer in status["peers"]}
        for node in nodes:
            assert node.last("start")["run_name"] == NAME
            assert node.last("digest")["outer_step"] == ROUNDS
            assert set(node.last("commit")["contributors"]) == {each.peer for each in nodes}
    # A leak is reported by another process, after the peer has ended.
    for file in tmp_path.glob("*.err"):
        assert "Warning:" not in file.read_text(), file.name
