"""The owner's commands check an archive's state against its commits when no node is left."""

import json
import signal
import sys

import pytest

from atoll.protocol.wire.identity import load_or_create_identity

from ..harness import LOOPBACK, OWNER, Process, Swarm, place, small_manifest, text_folder
from .owner_commands import atoll, key

pytestmark = [
    pytest.mark.real,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]


class SwarmWithArchive(Swarm):
    def start_bootstrap(self):
        folder = self.here.folder
        command = ["bootstrap", "-m", str(folder / "run.toml"), "--state", str(folder / "bootstrap"), "--archive"]
        self.bootstrap = Process(self.here, "bootstrap", [*command, "--listen", LOOPBACK])
        self.address = self.bootstrap.wait("the printed address", lambda: self.bootstrap.out.read_text().strip())


def test_a_run_with_an_access_list_is_anchored_and_paused_at_its_last_commit(tmp_path):
    server, member = (load_or_create_identity(tmp_path / name / "identity.key") for name in ("bootstrap", "node"))
    access = {"admit": "list", "peers": [member.peer_id, server.peer_id]}
    data = text_folder(tmp_path / "text")
    manifest = small_manifest(data, budget={"rounds": 100_000}, round={"quorum": 1}, access=access)
    with place(tmp_path) as here:
        swarm = SwarmWithArchive(here, manifest.sign(OWNER))
        node = swarm.start("node")
        node.wait_for("commit", outer_step=6)
        node.signal(signal.SIGTERM)
        assert node.ended(60) == 0
        owner = key(tmp_path / "owner.key", OWNER)

        def sign(*command):
            done = atoll(here, *command, swarm.address, "--key", owner, "--json")
            assert done.returncode == 0, done.stdout + done.stderr
            said = json.loads(done.stdout)
            (warning,) = said["warnings"]
            assert f"the word of the server {server.peer_id}" in warning
            assert warning in done.stderr
            return said["outer_step"], warning

        anchored, warning = sign("anchor")
        assert "the round is signed" in warning
        paused, warning = sign("run", "pause", "--yes")
        assert "which signed rounds attest" in warning
        assert "trained again" not in warning
        assert paused >= anchored > 0
