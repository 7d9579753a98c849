"""Real nodes with robust merging and group scaling: their averages, their events and the run's status."""

import json
import os
import sys
from pathlib import Path

import pytest

from ..forks import LATE_SITE
from .harness import Swarm, disagreements, place, small_manifest, text_folder
from .hosting.owner_commands import atoll

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]

ALWAYS_COMPILE = """
import sys

if "node" in sys.orig_argv:
    from atoll.node.runtime.checks import preflight

    preflight.SMALL_MODEL = 0
"""


def start_with_numba(swarm, name, *options):
    """Start a node with the kernels of a large model. The models of most tests are too small for those."""
    site = swarm.here.folder / LATE_SITE
    site.mkdir()
    (site / "sitecustomize.py").write_text(ALWAYS_COMPILE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
        return swarm.start(name, *options)


def has_loaded_numba(node):
    return "llvmlite" in Path(f"/proc/{node.pid}/maps").read_text()


def test_nodes_with_and_without_numba_merge_robustly_and_status_reads_the_record(tmp_path):
    with place(tmp_path) as here:
        manifest = small_manifest(
            text_folder(tmp_path / "text"), rounds=4, round={"robust": True, "quorum": 3}, outer={"group_scaling": True}
        )
        swarm = Swarm(here, manifest)
        nodes = [start_with_numba(swarm, "a", "--finish", "stay")]
        nodes += [swarm.start(name, "--finish", "stay") for name in "bc"]
        for node in nodes:
            node.wait("the last commit", lambda node=node: node.all("digest", outer_step=4), 180)
        assert [has_loaded_numba(node) for node in nodes] == [True, False, False]
        assert "using the numpy kernels" not in nodes[0].err.read_text()
        assert disagreements(nodes) == []
        commits = nodes[0].all("commit", averaged=True)
        assert {event["group_share"] for event in commits} == {1}
        assert {node.peer for node in nodes} in [set(event["clipped"]) for event in commits]

        def has_read_the_log():
            status = json.loads(atoll(here, "status", swarm.address, "--json").stdout)
            return status["best"]["outer_step"] == 4 and status["offenders"] is not None

        nodes[0].wait("a status with the last commit", has_read_the_log, 120)
