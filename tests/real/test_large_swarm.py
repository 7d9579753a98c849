"""A run of 32 real nodes. With more than 24 peers, the DHT searches instead of asking everybody."""

import signal
import sys
import time
from pathlib import Path

import pytest

from .harness import START, Swarm, disagreements, place, signal_all, small_manifest, text_folder, until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]

NODES = 32
KILLED = 8
RULES = {"quorum": NODES - KILLED, "max_group": NODES, "inner_steps": 4, "silence": 20.0}
"""Few steps leave the cores to the daemons, and a long timeout spares a node that only waits for a core."""


def averaged_by(nodes, *, after=0):
    """Wait for a commit beyond round ``after`` that averages the work of exactly these nodes, and that all apply."""
    peers = {node.peer for node in nodes}

    def find():
        for node in nodes:
            assert node.code is None, node.story()
        for commit in nodes[0].all("commit", averaged=True):
            contributors = {peer for peer, share in commit["contributors"].items() if share > 0}
            if commit["round"] > after and contributors == peers:
                return commit if all(commit["round"] in node.digests() for node in nodes) else None
        return None

    return until(f"an average of all {len(nodes)} nodes", find, 2 * START, state=nodes[0].story)


@pytest.mark.early
def test_32_nodes_average_together_and_go_on_after_eight_are_killed_at_once(tmp_path: Path) -> None:
    with place(tmp_path) as here:
        swarm = Swarm(here, small_manifest(text_folder(tmp_path / "text"), round=RULES))
        began = time.time()
        nodes = [swarm.start(f"node{number}") for number in range(NODES)]
        for node in nodes:
            node.wait("its first event", node.poll)
        whole = averaged_by(nodes)
        print(f"{NODES} nodes averaged together after {whole['t'] - began:.0f} s")

        coordinator = nodes[0].last("seal")["coordinator"]
        nodes.sort(key=lambda node: node.peer != coordinator)  # It is among the victims.
        victims, survivors = nodes[:KILLED], nodes[KILLED:]
        signal_all([node.pid for node in victims], signal.SIGKILL)
        killed = time.time()
        first = averaged_by(survivors, after=max(node.round for node in nodes))
        print(f"the other {len(survivors)} averaged {first['t'] - killed:.0f} s after the kill")
        second = averaged_by(survivors, after=first["round"])

        assert whole["outer_step"] < first["outer_step"] < second["outer_step"]
        assert disagreements(nodes) == []
