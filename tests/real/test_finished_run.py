"""What nodes do when the run is over."""

import signal
import sys
from pathlib import Path

import pytest

from atoll.node.reporting.health import check_health

from .harness import LEAVE, Swarm, place, small_manifest, text_folder

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]


@pytest.mark.long
def test_a_node_that_stays_after_the_run_serves_its_state_without_a_trainer(tmp_path: Path) -> None:
    with place(tmp_path) as here:
        swarm = Swarm(here, small_manifest(text_folder(tmp_path / "text"), budget={"rounds": 2}))
        stays, leaves = swarm.start("stays", "--finish", "stay"), swarm.start("leaves")
        stays.wait_for("state", state="finished")
        stays.wait("the end of its trainer", lambda: len(stays.below()) == 1)  # its p2p daemon is left
        assert leaves.ended(90) == 0
        late = swarm.start("late")
        late.wait_for("state", state="finished")
        late.wait_for("digest", outer_step=2)  # It follows the change of state.
        assert late.digests()[late.round] == stays.digests()[late.round]
        late.signal(signal.SIGINT)
        assert late.ended(LEAVE) in (0, 130)
        assert len(stays.below()) == 1
        assert check_health(stays.state, 60, as_json=True) == 0
        stays.signal(signal.SIGTERM)
        assert stays.ended(LEAVE) == 0
