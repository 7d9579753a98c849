"""A node of version 0.1.0 trains together with a current node in a run that the current version created."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from atoll.protocol.rules.manifest import Manifest

from .harness import Place, Swarm, disagreements, place, text_folder

RELEASE = "3b4d20f"
TREE = Path(__file__).resolve().parents[2]
ROUNDS = 3

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")]


@pytest.fixture
def release(tmp_path: Path) -> Path:
    """Extract the sources of the release, and return the folder to put on ``PYTHONPATH``."""
    if shutil.which("git") is None:
        pytest.skip("needs git")
    command = ["git", "archive", RELEASE, "src", "protocol", "node", "bootstrap"]
    archive = subprocess.run(command, cwd=TREE, capture_output=True)
    if archive.returncode != 0:
        pytest.skip(f"the commit {RELEASE} is not in this checkout")
    (tmp_path / "release").mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=tmp_path / "release", check=True)
    return tmp_path / "release" / "src"


def python(here: Place, *arguments: str) -> str:
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=here.folder, env=here.environment(), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_a_released_node_and_a_current_node_reach_the_same_state(
    tmp_path: Path, release: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with place(tmp_path) as here:
        options = ["--data", str(text_folder(tmp_path / "text")), "--rounds", str(ROUNDS), "--inner-steps", "10"]
        python(here, "-m", "atoll", "manifest", "new", "--output", "new.toml", "--protocol", "1", *options)
        python(here, "-m", "atoll", "manifest", "sign", "new.toml", "--key", "owner.key")
        swarm = Swarm(here, Manifest.load(tmp_path / "new.toml"))
        current = swarm.start("current")
        with monkeypatch.context() as patch:
            patch.setenv("PYTHONPATH", str(release))
            assert python(here, "-c", "import atoll; print(atoll.__file__)").startswith(str(release))
            released = swarm.start("released")

        nodes = [current, released]
        assert [node.ended(300) for node in nodes] == [0, 0], swarm.story()
        assert disagreements(nodes) == []
        for node in nodes:
            assert {event["outer_step"] for event in node.all("digest")} == set(range(ROUNDS + 1))
            shares = [pair for event in node.all("commit") for pair in event["contributors"].items()]
            assert {peer for peer, share in shares if share > 0} == {current.peer, released.peer}
