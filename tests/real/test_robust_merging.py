"""Real nodes with robust merging and group scaling: their averages, their events and the run's status."""

import json
import sys

import pytest

from .harness import Swarm, disagreements, place, small_manifest, text_folder
from .hosting.owner_commands import atoll

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]


@pytest.mark.long
def test_three_nodes_merge_robustly_and_status_reads_the_record(tmp_path):
    with place(tmp_path) as here:
        manifest = small_manifest(
            text_folder(tmp_path / "text"), rounds=4, round={"robust": True, "quorum": 3}, outer={"group_scaling": True}
        )
        swarm = Swarm(here, manifest)
        nodes = [swarm.start(name, "--finish", "stay") for name in "abc"]
        for node in nodes:
            node.wait("the last commit", lambda node=node: node.all("digest", outer_step=4), 180)
        assert disagreements(nodes) == []
        commits = nodes[0].all("commit", averaged=True)
        assert {event["group_share"] for event in commits} == {1}
        assert {node.peer for node in nodes} in [set(event["clipped"]) for event in commits]

        def has_read_the_log():
            status = json.loads(atoll(here, "status", swarm.address, "--json").stdout)
            return status["best"]["outer_step"] == 4 and status["offenders"] is not None

        nodes[0].wait("a status with the last commit", has_read_the_log, 120)
