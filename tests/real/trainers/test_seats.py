"""Real nodes divide a run's batch, and one that has no seat stands by."""

from __future__ import annotations

import signal

import pytest

from ..harness import LEAVE, Swarm, disagreements, place, small_manifest, text_folder

pytestmark = pytest.mark.long


def test_two_nodes_divide_the_batch_and_a_third_stands_by_until_one_leaves(tmp_path):
    rules = {"nodes": 2, "max_group": 2, "inner_steps": 100, "silence": 5.0}
    run = small_manifest(text_folder(tmp_path / "text"), round=rules, access={"steerable": True}, rounds=10_000)
    with place(tmp_path) as here:
        swarm = Swarm(here, run)
        first, second = swarm.start("first"), swarm.start("second")
        commit = first.wait_for("commit", outer_step=3)
        batches = [node.wait_for("commit", id=commit["id"])["batch"] for node in (first, second)]
        assert 0.6 * run.batch <= sum(batches) <= 1.3 * run.batch
        assert commit["tokens"] == pytest.approx(3 * run.round_tokens, rel=0.25)

        third = swarm.start("third")
        rest = third.wait_for("rest", step="left")
        assert (rest["state"], "2 nodes train" in rest["reason"]) == ("standing by", True)
        assert not [command for command in third.below().values() if "trainer.child" in command]

        second.signal(signal.SIGTERM)
        assert second.ended(LEAVE) == 0
        third.wait("its work", lambda: any(one.get("counted") for one in third.all("commit")), 300)
        assert disagreements([first, third]) == []
