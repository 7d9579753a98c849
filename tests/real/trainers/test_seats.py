"""Real nodes divide a run's batch, and one that has no seat stands by."""

import os
import signal

import pytest

from atoll.node.models.files import publish
from atoll.organiser.drafts.tables import Tables
from atoll.protocol.wire.messages import Span
from tests.support import tiny_models
from tests.support.manifests import new_manifest

from ..harness import LEAVE, OWNER, Swarm, disagreements, place, silence, small_manifest, text_folder
from .processes import run, together, until

pytestmark = pytest.mark.long


def test_two_nodes_divide_the_batch_and_a_third_stands_by_until_one_leaves(tmp_path):
    rules = {"nodes": 2, "max_group": 2, "inner_steps": 100, "silence": silence()}
    manifest = small_manifest(text_folder(tmp_path / "text"), round=rules, rounds=10_000)
    with place(tmp_path) as here:
        swarm = Swarm(here, manifest)
        first, second = swarm.start("first"), swarm.start("second")
        commit = first.wait_for("commit", outer_step=3)
        batches = [node.wait_for("commit", id=commit["id"])["batch"] for node in (first, second)]
        assert 0.6 * manifest.batch <= sum(batches) <= 1.3 * manifest.batch
        assert commit["tokens"] == pytest.approx(3 * manifest.round_tokens, rel=0.25)

        third = swarm.start("third")
        rest = third.wait_for("rest", step="left")
        assert (rest["state"], "2 nodes train" in rest["reason"]) == ("standing by", True)
        assert not [command for command in third.below().values() if "trainer.child" in command]

        second.signal(signal.SIGTERM)
        assert second.ended(LEAVE) == 0
        third.wait("its work", lambda: any(one.get("counted") for one in third.all("commit")), 300)
        assert disagreements([first, third]) == []


def test_a_node_that_stands_by_exits_when_the_run_has_finished(tmp_path):
    rules = {"nodes": 1, "max_group": 1, "quorum": 1, "by": "time", "every": 3.0, "grace": 0.0}
    manifest = small_manifest(text_folder(tmp_path / "text"), round=rules, rounds=12)
    with place(tmp_path) as here:
        swarm = Swarm(here, manifest)
        nodes = [swarm.start("first"), swarm.start("second")]
        assert [node.ended(300) for node in nodes] == [0, 0]
        assert sorted(bool(node.all("rest", state="finished")) for node in nodes) == [False, True]
        assert all(node.last("exit")["finished"] for node in nodes)


def test_a_trainer_takes_its_share_on_average_also_after_a_restart():
    async def body(island, events):
        island.set_batch(2.5)
        await island.resume(reload=True, spent=1, outer_step=0)
        for steps in (10, 20):
            island.lease([Span(100 * steps, 26 if steps == 10 else 25)])
            await until(lambda steps=steps: island.progress().steps == steps)
            progress = island.progress()
            assert (progress.units, progress.tokens, progress.leased) == (2.5 * steps, 32 * 2.5 * steps, 0)
            os.kill(island.pid, signal.SIGKILL)

    run(body)


def test_a_lora_node_takes_over_the_batch_of_one_that_leaves(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_CACHE", str(tmp_path / "cache"))
    model = {"source": "hf", "name": str(tiny_models.write_model(tmp_path / "model", "llama")), "context": 16}
    rules = {"nodes": 2, "quorum": 1, "inner_steps": 150, "silence": silence()}
    manifest = new_manifest(
        "lora",
        data=tiny_models.write_corpus(tmp_path / "text"),
        model=model | {"lora_rank": 2},
        inner={"batch": 3},
        round=rules,
        rounds=10_000,
    ).sign(OWNER)
    publish(list(Tables.of(manifest.model_dump()).model.pins().values()), tmp_path / "run.files")
    with place(tmp_path) as here:
        environment = here.environment
        here.environment = lambda: environment() | {"ATOLL_CACHE": str(tmp_path / "cache")}
        swarm = Swarm(here, manifest)
        stays, leaves = swarm.start("stays"), swarm.start("leaves")
        shared = stays.wait("commits of both", lambda: together(stays, leaves, 0.0)[2:])[0]
        leaves.signal(signal.SIGTERM)
        assert leaves.ended(LEAVE) == 0
        step = stays.next("commit")["outer_step"]

        def whole_batches():
            """Smaller ones come first, to make up for the steps that the node took until it could commit alone."""
            later = [event for event in stays.all("commit") if event["outer_step"] > step + 1]
            return [event for event in later if event["batch"] >= 0.8 * manifest.batch]

        assert shared["batch"] < 0.8 * manifest.batch
        before = stays.wait("the whole batch", whole_batches)[0]
        after = stays.wait_for("commit", outer_step=before["outer_step"] + 3)
        assert after["tokens"] - before["tokens"] == pytest.approx(3 * manifest.round_tokens, rel=0.3)
        assert disagreements([stays, leaves]) == []
        losses = [event["loss"] for event in stays.all("progress") if event["loss"] is not None]
        assert min(losses[-3:]) < losses[0]
