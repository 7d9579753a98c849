"""Real nodes follow what the owner does with ``atoll run``."""

import asyncio
import json
import signal
import sys
import threading

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from atoll.node.data.loader import open_samples
from atoll.node.islands.process_island import TrainerProcess
from atoll.node.islands.ranks.world import World
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.node.runtime.session_start import SessionOptions, start_session
from atoll.node.training.learner import Learner
from atoll.organiser.data.pinning import publish
from atoll.protocol.libp2p.peers.discovery import Discovery
from atoll.protocol.wire.messages import Span
from tests.support.manifests import new_manifest

from ...support.api_models import count_up, counter, floats
from .. import leaks
from ..harness import (
    LEAVE,
    LOOPBACK,
    MODEL,
    OWNER,
    START,
    Process,
    Swarm,
    lies_at,
    place,
    silence,
    small_manifest,
    text_folder,
)
from ..harness import until as wait_until
from ..trainers.api_lab import EXACT, lab  # noqa: F401
from ..trainers.processes import until
from .owner_commands import atoll, key

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc")]
ENDLESS = {"budget": {"rounds": 100_000}}


class ArchivedSwarm(Swarm):
    def start_bootstrap(self):
        folder = self.here.folder
        publish(DataConfig.from_table(self.manifest.data), folder / "run.files")
        command = ["bootstrap", "-m", str(folder / "run.toml"), "--state", str(folder / "bootstrap"), "--archive"]
        self.bootstrap = Process(self.here, "bootstrap", [*command, "--listen", LOOPBACK, "--share-data"])
        self.address = self.bootstrap.wait("the printed address", lambda: self.bootstrap.out.read_text().strip())


def answer(here, *arguments):
    done = atoll(here, *map(str, arguments), "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def steer(here, address, command, *arguments):
    options = ["--key", here.folder / "owner.key", "--yes", *([] if command == "announce" else ["--wait", 0])]
    return answer(here, "run", command, address, *options, *arguments)


def train_in(phase, *nodes):
    """Wait until every node's work has been averaged in a phase, and check that equal commits gave equal states."""
    digests = {}
    for node in nodes:
        node.wait_for("commit", phase=phase or None, took_part=True, averaged=True)
        for event in node.all("digest", phase=phase or None):
            assert digests.setdefault((event.get("stage"), event["commit"]), event["digest"]) == event["digest"]


@pytest.mark.early
@pytest.mark.long
def test_nodes_follow_every_kind_of_change(tmp_path):
    key(tmp_path / "owner.key", OWNER)
    (other := tmp_path / "anneal").mkdir()
    (other / "words.txt").write_text("".join(f"word {number * 31 % 977} follows\n" for number in range(40_000)))
    with place(tmp_path) as here:
        swarm = ArchivedSwarm(here, small_manifest(text_folder(tmp_path / "text"), **ENDLESS))
        a, b = swarm.start("a"), swarm.start("b", "--finish", "stay")

        def run(*arguments):
            return steer(here, swarm.address, *arguments)

        train_in(0, a, b)
        trainer, second = a.trainer(), a.wait_for("digest", outer_step=2)
        run("set", "inner.lr=0.01", "round.inner_steps=80", "codec.name=float16")
        train_in(1, a, b)
        assert a.all("commit", phase=1, averaged=True)[0]["outer_step"] == a.last("phase")["outer_step"] + 1
        run("set", "--data", other)
        train_in(2, a, b)
        assert a.trainer() == trainer

        run("announce", "Upgrade <b>now</b>", "--min-version", "99.0")
        assert b.wait_for("announcement")["text"] == "Upgrade <b>now</b>"
        run("pause")
        a.wait("the end of the trainer", lambda: not leaks.alive(trainer))
        assert (a.state / "optimizer.state").exists()
        a.wait_for("progress", state="paused")
        assert answer(here, "status", "--state", a.state, "--max-age", 60)["healthy"]
        run("resume", "round.overlap=5", "inner.batch=3")  # Either needs a new trainer.
        train_in(4, a, b)

        run("rewind", "--to", 2, "budget.rounds=4")
        train_in(5, a, b)
        assert a.all("digest", phase=5)[0]["digest"] == second["digest"]
        assert a.ended(60) == 0
        b.wait_for("state", state="finished")
        run("extend", "--rounds", 100_000)
        returned, newcomer = swarm.start("a"), swarm.start("c")
        train_in(6, returned, b, newcomer)
        assert b.all("commit", phase=6, averaged=True)[0]["outer_step"] == 5
        assert returned.peer == a.peer

        ban = run("ban", "c", "--reason", "for <b>testing</b>")
        assert [(one["peer"], one["name"]) for one in ban["peers"]] == [(newcomer.peer, "c")]
        assert ban["can_return"]
        assert 4 <= ban["rewind_to"] == ban["peers"][0]["first_step"]
        for banned in (lambda: newcomer, lambda: swarm.start("c")):
            assert (node := banned()).ended(60) == 4
            assert "with the reason: for <b>testing</b>" in node.last("exit")["reason"]
            assert "was not published" not in node.err.read_text()
        run("rewind", "--to", ban["rewind_to"])
        train_in(8, returned, b)
        assert [one["peer"] for one in answer(here, "run", "bans", swarm.address)["bans"]] == [newcomer.peer]
        run("unban", newcomer.peer[-6:])
        train_in(9, returned, b, newcomer := swarm.start("c"))

        run("stop")
        late = swarm.start("late")
        for node in (returned, b, newcomer, late):
            assert node.ended(60) == 0
            assert "the run is over" in node.last("exit")["reason"]
        assert not late.all("trainer")
        assert not [event for node in (a, b) for event in node.all("warning") if "optimizer" in event["message"]]
        last = json.loads(max((b.state / "checkpoints").glob("*.json")).read_text())
        assert last["outer_step"] == b.last("phase")["outer_step"]
        assert answer(here, "verify", swarm.address)["digest"] == last["digest"]
        for number, source in enumerate((swarm.address, b.state)):
            assert answer(here, "export", source, "-o", tmp_path / f"model-{number}")["digest"] == last["digest"]


@pytest.mark.long
def test_a_returning_node_learns_the_changes_before_it_acts_on_its_saved_settings(tmp_path, monkeypatch):
    greet = Discovery._greet

    async def greet_from_afar(self, item):
        await asyncio.sleep(1)
        return await greet(self, item)

    async def announcements(address):
        options = SessionOptions(
            address=address,
            state=tmp_path / "node",
            prefix="node",
            listen=(LOOPBACK,),
            announce=(),
            client_mode=True,
            seed=0,
            timeout=START,
            data=None,
            echo=None,
            needs_data=False,
            defers_model=True,
        )
        async with start_session(options) as session:
            return [told.text for told in session.phases.announcements]

    monkeypatch.setattr(Discovery, "_greet", greet_from_afar)
    key(tmp_path / "owner.key", OWNER)
    with place(tmp_path) as here:
        swarm = ArchivedSwarm(here, small_manifest(text_folder(tmp_path / "text"), **ENDLESS))
        assert asyncio.run(announcements(swarm.address)) == []
        steer(here, swarm.address, "announce", "Welcome back")
        assert asyncio.run(announcements(swarm.address)) == ["Welcome back"]


@pytest.mark.long
def test_stages_and_an_observer_follow(tmp_path):
    key(tmp_path / "owner.key", OWNER)
    manifest = new_manifest(
        data=text_folder(tmp_path / "text"),
        model=MODEL | {"layers": 2},
        batch=2,
        stages={"count": 2},
        round={"inner_steps": 30, "quorum": 1, "silence": silence()},
        **ENDLESS,
    ).sign(OWNER)
    with place(tmp_path) as here:
        swarm = ArchivedSwarm(here, manifest)
        nodes = [swarm.start(f"node-{stage}", "--stage", str(stage)) for stage in range(2)]
        arguments = ["--state", str(tmp_path / "observer"), "--max-tokens", "256", *lies_at(manifest)]
        observer = Process(here, "observer", ["observe", swarm.address, *arguments])
        train_in(0, *nodes)
        trainers, first = (
            [node.trainer() for node in nodes],
            observer.wait("a trained model", lambda: observer.all("evaluation")[1:])[0],
        )
        steer(here, swarm.address, "set", "inner.lr=0.01")
        train_in(1, *nodes)
        assert [node.trainer() for node in nodes] == trainers
        steer(here, swarm.address, "pause")
        wait_until("the end of the trainers", lambda: not any(map(leaks.alive, trainers)), START)
        steer(here, swarm.address, "rewind", "--to", first["outer_step"])
        steer(here, swarm.address, "resume")
        train_in(5, *nodes)
        assert observer.wait_for("evaluation", phase=5)["val_loss"] == first["val_loss"]
        steer(here, swarm.address, "pause")
        nodes[0].wait_for("state", state="paused", phase=6)
        nodes[0].signal(signal.SIGINT)
        assert nodes[0].ended(LEAVE) == 130
        steer(here, swarm.address, "stop")
        assert [nodes[1].ended(60), observer.ended(60)] == [0, 0]


@pytest.mark.long
def test_a_loop_follows(lab):  # noqa: F811
    settings = EXACT | {"state": {"checkpoint_every": 1000}}
    address = lab.start(counter(), codec="float32", settings=settings, rounds=1000, quorum=1, inner_steps=50)
    model, changes, weights = counter(), [], {}
    has_begun = threading.Event()

    def loop():
        with lab.join(address, model, "loop") as run:
            run.on_change(lambda change: changes.append((change, run.outer_steps, run.progress, floats(model))))

            @run.on_commit
            def note(commit):
                with run.global_weights():
                    weights.setdefault(run.outer_step, floats(model))
                if commit.outer_step >= 3:
                    has_begun.set()

            while not run.finished:
                count_up(model, run)

    def owner():
        assert has_begun.wait(START)
        steer(lab.here, address, "pause")
        wait_until("the pause", lambda: '"paused"' in (lab.folder / "loop" / "events.jsonl").read_text(), START)
        steer(lab.here, address, "resume", "budget.rounds=100000")
        wait_until("the resumed loop", lambda: changes, START)
        steer(lab.here, address, "rewind", "--to", 2)
        wait_until("the rewound loop", lambda: changes[1:], START)
        steer(lab.here, address, "stop")

    lab.together(loop, owner)
    (resumed, outer_steps, progress, _), (rewound, _, _, loaded) = changes
    assert (resumed.phase, resumed.is_rewind, outer_steps) == (2, False, 100_000)
    assert (rewound.phase, rewound.is_rewind, rewound.outer_step, loaded) == (3, True, 2, weights[2])
    assert progress == pytest.approx(resumed.outer_step / 100_000, abs=2e-5)
    exported = answer(lab.here, "export", lab.folder / "loop", "-o", lab.folder / "model")
    assert exported["outer_step"] >= 2
    assert torch.equal(load_file(lab.folder / "model" / "model.safetensors")["0"], model[0].detach())


@pytest.mark.long
def test_a_late_loop_with_frozen_weights_starts_from_a_checkpoint_without_the_base(lab):  # noqa: F811
    def partly_frozen():
        model = counter()
        model[3].requires_grad_(False)
        return model

    settings = EXACT | {"state": {"checkpoint_every": 3}}
    options = {"codec": "float32", "rounds": 1000, "quorum": 1, "inner_steps": 100}
    # The run has protocol 7, in which a peer skips the base only if an archive keeps it.
    address = lab.start(partly_frozen(), settings=settings, flags=["--archive"], **options)
    weights = {"early": {}, "late": {}}

    def loop(name):
        model = partly_frozen()
        with lab.join(address, model, name) as run:

            @run.on_commit
            def note(commit):
                with run.global_weights():
                    weights[name][run.outer_step] = floats(model)

            while len(weights["late"].keys() & weights["early"].keys()) < 3:
                count_up(model[:3], run)
            run.close(quiet=True)

    def change_and_join():
        wait_until("two rounds", lambda: max(weights["early"], default=0) >= 2, START)
        base = steer(lab.here, address, "set", "budget.rounds=2000")["outer_step"]
        wait_until("a checkpoint", lambda: max(weights["early"]) > base + 6, START)
        loop("late")

    lab.together(lambda: loop("early"), change_and_join)
    last = max(weights["late"].keys() & weights["early"].keys())
    assert weights["late"][last] == weights["early"][last]
    bases = {name: len(list((lab.folder / name).glob("phases/bases-0/*/*.safetensors"))) for name in weights}
    assert bases == {"early": 1, "late": 0}
    assert answer(lab.here, "export", lab.folder / "late", "-o", lab.folder / "model")["outer_step"] >= last


@pytest.mark.long
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_trainer_keeps_its_optimizer_state_unless_the_run_is_rewound(ranks, tmp_path):
    first = small_manifest(text_folder(tmp_path / "text"), budget={"rounds": 10})
    second = first.replace(inner=first.inner | {"lr": 0.05, "momentum": 0.8}, budget={"rounds": 4})
    model, data, steps = read_model_table(first.model), DataConfig.from_table(first.data), first.round.inner_steps
    inners = [InnerConfig.from_table(manifest.inner) for manifest in (first, second)]
    spec, world = spec_of(model), World(["cpu"] * ranks) if ranks > 1 else None
    samples, expected = open_samples(data, spec), spec.initial()

    async def compare(island, learner, outer_step):
        island.local[:] = expected
        island.restore(json.dumps({"steps": 0, "tokens": 0, "units": 0, "spans": []}))
        island.lease([Span(8 * outer_step, 8)])
        await island.resume(reload=True, spent=0, outer_step=outer_step)
        for step in range(4):
            learner.step(8 * outer_step + np.arange(2 * step, 2 * step + 2), outer_step, step)
        await until(lambda: island.progress().steps == 4)
        await island.freeze()
        np.testing.assert_allclose(island.local, expected, atol=2e-4)

    async def main():
        learner = Learner(model, inners[0], steps, 10, samples, expected, device="cpu")
        island = await TrainerProcess.start(model, data, inners[0], steps, 10, device="cpu", world=world)
        try:
            await compare(island, learner, 1)
            await island.change(second, data, None, reset=False)
            learner.rounds = 4
            learner.state.optimizer.configure(inners[1])
            await compare(island, learner, 2)
            await island.save_optimizer(tmp_path / "state")
            await island.close()
            island = await TrainerProcess.start(model, data, inners[1], steps, 4, device="cpu", world=world)
            await island.load_optimizer(tmp_path / "state")
            await compare(island, learner, 3)
            await island.change(second, data, None, reset=True)
            await compare(island, Learner(model, inners[1], steps, 4, samples, expected, device="cpu"), 1)
        finally:
            await island.close()

    asyncio.run(main())


@pytest.mark.long
def test_a_new_bootstrap_peer_joins_the_run_and_training_continues(tmp_path):
    key(tmp_path / "owner.key", OWNER)
    with place(tmp_path) as here:
        swarm = ArchivedSwarm(here, small_manifest(text_folder(tmp_path / "text"), round={"quorum": 1}, **ENDLESS))
        node = swarm.start("a")
        command = ["bootstrap", "-m", str(tmp_path / "run.toml"), "--state", str(tmp_path / "second")]
        second = Process(here, "second", [*command, "--listen", LOOPBACK])
        address = second.wait("the printed address", lambda: second.out.read_text().strip())
        train_in(0, node)
        steer(here, swarm.address, "set", "--peer", address.partition("@")[2])
        train_in(1, node)
        second.wait_for("phase")
        assert answer(here, "run", "history", address)["phases"][-1]["number"] == 1
