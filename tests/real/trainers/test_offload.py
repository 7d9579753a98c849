"""A node that offloads beside one that does not, and ``atoll doctor`` beside both."""

import json
import signal
import sys
from pathlib import Path

import pytest

from atoll.node.models import export

from ..harness import LEAVE, START, Process, Swarm, disagreements, lies_at, place, small_manifest, text_folder

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")]


@pytest.mark.long
def test_an_offloading_node_survives_a_kill_and_the_doctor_disturbs_nobody(tmp_path):
    with place(tmp_path) as here:
        manifest = small_manifest(text_folder(tmp_path / "text"), budget={"rounds": 10_000})
        swarm = Swarm(here, manifest)
        on_disk, in_ram = swarm.start("disk", "--offload", "disk"), swarm.start("ram")
        assert [node.wait_for("resources")["offload"] for node in (on_disk, in_ram)] == ["disk", "none"]
        on_disk.wait_for("checkpoint")
        for node, vectors in ((on_disk, 3), (in_ram, 0)):
            assert Path(f"/proc/{node.pid}/maps").read_text().count(f"{node.state}/store/") == vectors

        (tmp_path / "address").write_text(swarm.address)
        arguments = ["doctor", f"@{tmp_path / 'address'}", "--state", str(in_ram.state), "--json", *lies_at(manifest)]
        doctor = Process(here, "doctor", arguments)
        on_disk.signal(signal.SIGKILL)
        on_disk.ended(LEAVE)
        again = swarm.start("disk", "--offload", "disk")
        assert doctor.ended(START) == 0, doctor.out.read_text() + doctor.story()
        report = json.loads(doctor.out.read_text())
        statuses = {finding["check"]: finding["status"] for finding in report["findings"]}
        assert [statuses[check] for check in ("state", "run", "clock", "memory")] == ["warning", "ok", "ok", "ok"]
        assert report["needs"]["memory"] == in_ram.last("resources")["memory"]

        again.wait_for("resumed")
        again.next("commit", took_part=True, averaged=True)
        again.signal(signal.SIGTERM)
        assert again.ended(30) == 0
        assert disagreements([on_disk, again, in_ram]) == []
        assert max(event["peers"] for event in in_ram.all("progress")) == 1
        assert export.load(again.state / "checkpoints").metadata.run == manifest.run_id.hex()
