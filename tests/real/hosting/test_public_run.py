"""A public run with tickets, from `atoll host` on two servers to the exported model."""

import json
import signal
import sys

import pytest

from atoll.node.models.data_config import DataConfig
from atoll.organiser.data.pinning import publish
from atoll.protocol.wire.identity import load_identity
from tests.support.hosting import free_port

from ..harness import LEAVE, LOOPBACK, OWNER, START, Process, place, small_manifest, text_folder
from .owner_commands import atoll, key

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")]


@pytest.mark.long
def test_invited_nodes_without_open_ports_train_and_the_archive_keeps_the_result(tmp_path):
    manifest = small_manifest(
        text_folder(tmp_path / "text"),
        budget={"rounds": 5},
        access={"admit": "ticket"},
        round={"quorum": 2, "robust": True},
        outer={"group_scaling": True},
    )
    (tmp_path / "run.toml").write_text(manifest.to_toml())
    publish(DataConfig.from_table(manifest.data), tmp_path / "run.files")
    moved = str((tmp_path / "text").rename(tmp_path / "moved"))
    owner = key(tmp_path / "owner.key", OWNER)
    with place(tmp_path) as here:

        def start(name, *arguments):
            return Process(here, name, [*arguments, "--state", str(tmp_path / name)])

        def succeed(*arguments):
            done = atoll(here, *arguments, "--json")
            assert done.returncode == 0, done.stdout + done.stderr
            return json.loads(done.stdout)

        def host(name, *arguments):
            local = "--public-name", "127.0.0.1", "--listen", f"127.0.0.1:{free_port()}", "--http", "off"
            server = start(name, "host", *arguments, *local, "--anchor-every", "1", "--json")
            return server, json.loads(server.wait("its address", lambda: server.out.read_text().strip()))

        first, told = host("first", "--manifest", str(tmp_path / "run.toml"), "--key", owner, "--data", moved)
        reading = succeed("ticket", "issue", told["address"], "--key", owner, "--uses", "0")["invitation"]
        server, told = host("second", "--join", reading, "--no-observer")
        signing = told["sign"].replace("owner.key", owner).split()
        succeed(*signing[1:], "--yes")
        address, delegation = told["address"], str(server.state / "delegation")
        succeed("anchor", "delegate", address, "--key", owner, "--to", told["peer"], "-o", delegation)
        invitation = succeed("ticket", "issue", address, "--key", owner, "--uses", "2")["invitation"]
        server.wait("the data", lambda: "has downloaded the run's data" in server.err.read_text())
        first.wait("its observer's badge", lambda: list(first.state.glob("observer/tickets-*")))
        first.signal(signal.SIGTERM)
        assert first.ended(LEAVE) == 0

        common = "--device", "cpu"
        findings = succeed("doctor", invitation, "--state", str(tmp_path / "a"), "--listen", LOOPBACK, *common)
        assert "is valid" in json.dumps(findings)
        nodes = [start(name, "node", invitation, "--client", "--threads", "1", *common) for name in "ab"]
        assert [node.ended(START) for node in nodes] == [0, 0]
        assert nodes[0].digests() == nodes[1].digests()
        admitted = succeed("doctor", address, "--state", str(tmp_path / "a"), "--listen", LOOPBACK, *common)
        assert "this folder is admitted" in json.dumps(admitted)
        late = atoll(here, "doctor", invitation, "--state", str(tmp_path / "c"), "--listen", LOOPBACK, *common)
        assert (late.returncode, "is used up" in late.stdout) == (4, True)
        wrapped = atoll(here, "status", invitation[:90], invitation[90:])
        assert (wrapped.returncode, invitation[90:120] in wrapped.stderr) == (2, False)

        server.wait("the last commit", lambda: server.all("commit", outer_step=5))
        server.wait_for("anchor")
        verified = succeed("verify", invitation)
        assert (verified["ok"], verified["complete"]) == (True, True)
        assert all(load_identity(node.state / "identity.key").peer_id in json.dumps(verified) for node in nodes)
        exported = atoll(here, "export", invitation, "-o", str(tmp_path / "model"))
        assert exported.returncode == 0, exported.stderr
        assert (tmp_path / "model" / "model.safetensors").exists()
        server.signal(signal.SIGTERM)
        assert server.ended(LEAVE) == 0
