"""``atoll plan ADDRESS`` against real nodes."""

import json
from pathlib import Path

import pytest

from atoll.protocol.wire.identity import load_or_create_identity

from ...support.slowness import scaled
from ..harness import START, Process, Swarm, place, small_manifest, text_folder

pytestmark = pytest.mark.long


def test_a_server_plans_a_run_with_an_access_list_for_a_date_with_its_own_key(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
    ids = [load_or_create_identity(tmp_path / name / "identity.key").peer_id for name in "ab"]
    access = {"admit": "list", "peers": ids}
    rules = {"inner_steps": 20, "silence": scaled(10.0)}
    manifest = small_manifest(text_folder(tmp_path / "text"), round=rules, access=access, rounds=100_000)
    with place(tmp_path) as here:
        swarm = Swarm(here, manifest)
        nodes = [swarm.start(name) for name in "ab"]
        nodes[0].wait_for("commit", 3 * START, outer_step=8)

        def plan(name: str, key: Path) -> Process:
            return Process(here, name, ["plan", swarm.address, "--json", "--days", "0.01", f"--key={key}"])

        stranger = plan("stranger", tmp_path / "a" / "identity.key")
        assert stranger.ended(START) == 2
        server = plan("server", tmp_path / "bootstrap" / "identity.key")
        assert server.ended(START) == 0
        found = json.loads(server.out.read_text())
        assert found["measured"], found["advice"]
        assert found["measured"]["seated"] == 2
        assert found["advice"]["values"]["budget.rounds"] < 100_000
        assert found["advice"]["is_urgent"]
        assert found["tuned"]["seconds_to_finish"] == pytest.approx(864, rel=0.1)
