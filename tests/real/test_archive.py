"""An archive with real processes: it outlasts the nodes, and the commands work against it alone."""

from __future__ import annotations

import json
import shutil
import signal
import sys
from pathlib import Path

import pytest

from .harness import LOOPBACK, OWNER, Process, Swarm, place, small_manifest, text_folder
from .test_anchor import atoll, key

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]


class ArchivedSwarm(Swarm):
    def start_bootstrap(self):
        folder = self.here.folder
        command = ["bootstrap", "-m", str(folder / "run.toml"), "--state", str(folder / "bootstrap")]
        self.bootstrap = Process(
            self.here, "bootstrap", [*command, "--listen", LOOPBACK, "--archive", "--anchor-every", "1"]
        )
        self.address = self.bootstrap.wait("the printed address", lambda: self.bootstrap.out.read_text().strip())


def test_a_run_survives_in_its_archive(tmp_path):
    manifest = small_manifest(text_folder(tmp_path / "text"), budget={"rounds": 100_000}, round={"quorum": 1})
    with place(tmp_path) as here:

        def answer(*arguments):
            done = atoll(here, *arguments, "--json")
            assert done.returncode == 0, done.stdout + done.stderr
            return json.loads(done.stdout)

        swarm, folder = ArchivedSwarm(here, manifest), tmp_path / "bootstrap"
        owner = key(tmp_path / "owner.key", OWNER)
        answer("anchor", "delegate", swarm.address, "--key", owner, "-o", str(folder / "delegation"))
        first = swarm.start("first")
        swarm.bootstrap.wait("six outer steps", lambda: swarm.bootstrap.all("commit", outer_step=6))
        first.wait_for("anchor", 30, held=True)
        first.signal(signal.SIGTERM)
        assert first.ended(60) == 0
        assert "libtorch" not in Path(f"/proc/{swarm.bootstrap.pid}/maps").read_text()
        shutil.rmtree(first.state)
        swarm.bootstrap.signal(signal.SIGTERM)
        assert swarm.bootstrap.ended(30) == 0
        swarm.start_bootstrap()

        report = answer("verify", swarm.address, "--complete")
        head = report["head"]
        assert report["signed"] == report["replayed"] == [[1, head["height"]]]
        assert [(one["peer"], one["tokens"]) for one in report["contributors"]] == [(first.peer, report["tokens"])]
        assert answer("verify", str(folder))["digest"] == report["digest"]
        status = answer("status", swarm.address)
        assert (status["best"]["id"], status["live"]) == (head["id"], 0)
        assert status["anchor"] is not None
        assert answer("export", swarm.address, "-o", str(tmp_path / "model"))["digest"] == report["digest"]

        second = swarm.start("second")
        commit = second.wait_for("commit", took_part=True)
        assert commit["parent"] == head["id"]
