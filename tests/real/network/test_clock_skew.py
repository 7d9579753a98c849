"""A node on a machine whose wall clock is minutes ahead joins a run of real processes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from ...support.slowness import scaled
from ..harness import Swarm, place, small_manifest, text_folder

pytestmark = [
    pytest.mark.real,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]

AHEAD = 180


def wrong_clock(folder: Path, ahead: int) -> str:
    """A PYTHONPATH with which a process sees a wall clock that is ahead by so many seconds."""
    folder.mkdir()
    code = f"import time\n\nright = time.time\ntime.time = lambda: right() + {ahead}\n"
    (folder / "sitecustomize.py").write_text(code)
    return os.pathsep.join([str(folder), os.environ.get("PYTHONPATH", "")])


def test_a_node_whose_clock_is_ahead_takes_part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with place(tmp_path) as here:
        swarm = Swarm(here, small_manifest(text_folder(tmp_path / "text"), budget={"rounds": 100_000}))
        a = swarm.start("a")
        swarm.start("b")
        a.wait_for("commit")
        monkeypatch.setenv("PYTHONPATH", wrong_clock(tmp_path / "clock", AHEAD))
        late = swarm.start("late")
        late.wait_for("start")
        warning = late.wait("a word on its clock", lambda: [e for e in late.all("warning") if "clock" in e["message"]])
        assert f"{AHEAD} s ahead of" in warning[0]["message"]

        def contributed() -> bool:
            return any(event["contributors"].get(late.peer, 0) > 0 for event in a.all("commit"))

        a.wait("a commit with a contribution of the late one", contributed, 60)


def test_status_is_correct_on_a_machine_with_a_wrong_clock(tmp_path: Path) -> None:
    """On a machine 30 s ahead a run with a quorum was below it; one 60 s behind was told that nobody answered."""
    with place(tmp_path) as here:
        outer = {"optimizer": "delayed-nesterov", "period": 2}
        swarm = Swarm(here, small_manifest(text_folder(tmp_path / "text"), budget={"rounds": 100_000}, outer=outer))
        nodes = [swarm.start(name) for name in "ab"]
        for node in nodes:
            node.wait_for("commit")
        for ahead in (30, AHEAD, -60):
            path = wrong_clock(tmp_path / f"clock{ahead}", ahead)
            done = subprocess.run(
                [sys.executable, "-m", "atoll", "status", swarm.address, "--json"],
                capture_output=True,
                text=True,
                env=here.environment() | {"PYTHONPATH": path},
                stdin=subprocess.DEVNULL,
                timeout=scaled(120),
            )
            assert done.returncode == 0, done.stderr
            found = json.loads(done.stdout)
            assert (found["live"], found["below_quorum"]) == (2, False), done.stderr
            assert found["capacity"] == 2 * swarm.manifest.round.max_group
            assert all(abs(peer["age"]) < 30 for peer in found["peers"])
            assert f"{abs(ahead)} s {'ahead of' if ahead > 0 else 'behind'} those" in done.stderr
