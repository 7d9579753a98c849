"""Real nodes that each hold one stage of a model."""

import asyncio
import json
import os
import signal

import numpy as np
import pytest

from atoll.node.data.loader import open_samples
from atoll.node.models.catalog import spec_of
from atoll.node.models.data_config import DataConfig
from atoll.node.training.learner import Learner
from atoll.organiser.data import pinning
from atoll.organiser.drafts.tables import Tables
from atoll.organiser.exports.saved_weights import read_weights
from atoll.protocol.averaging.island import Island, Progress
from atoll.protocol.averaging.replica import Replica
from atoll.protocol.averaging.snapshot import Snapshot
from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.base.errors import CheckpointError
from atoll.protocol.codecs import get_codec
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.engine.peer import Peer, PeerConfig
from atoll.protocol.rules.stages import model_digest
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.identity import load_or_create_identity
from tests.sim.network import SimNetwork
from tests.support.manifests import new_manifest

from ..sim.signer import FastSigner
from ..stopping import stop
from ..support.slowness import scaled
from .harness import LEAVE, LOOPBACK, MODEL, OWNER, START, Process, Swarm, place, silence, text_folder

pytestmark = pytest.mark.slow

STEPS, BATCH, ROUNDS = 5, 4, 3


def exact_manifest(data, **stages):
    """A run in which every lease lasts for exactly one round, so that timing cannot change what is trained.

    A lane gets a second lease if the other has made no step after half the failure timeout, so that timeout is long.
    """
    lease = STEPS * BATCH
    patience = min(scaled(60.0), 120.0)  # A manifest allows no more.
    return new_manifest(
        data=data,
        model=MODEL | {"layers": 3},
        inner={"batch": BATCH, "grad_clip": 0.05},
        codec="float32",
        rounds=ROUNDS,
        round={"inner_steps": STEPS, "first_lease": lease, "max_lease": lease, "silence": patience},
        stages=stages,
    ).sign(OWNER)


class WholeIsland(Island):
    """Trains the whole model on a lease as soon as it may, with the micro-batches of a lane."""

    def __init__(self, manifest):
        tables = Tables.of(manifest.model_dump())
        spec = spec_of(tables.model)
        self.local = np.zeros(spec.parameters, np.float32)
        samples = open_samples(tables.data, spec)
        self.learner = Learner(
            tables.model, tables.inner, STEPS, ROUNDS, samples, self.local, device="cpu", micro_batch=1
        )
        self.units, self.steps = [], 0

    def progress(self):
        return Progress(self.steps, self.steps * self.learner.tokens_per_step, self.steps * BATCH, len(self.units))

    def lease(self, spans):
        self.units += [unit for span in spans for unit in range(span.start, span.start + span.count)]

    async def freeze(self):
        done = self.progress()
        return Snapshot(done.steps, done.tokens, done.units, done.leased)

    async def resume(self, *, spent, outer_step, **others):
        self.steps = round(self.steps * (1 - spent))
        while self.units:
            self.learner.step(np.array(self.units[:BATCH]), outer_step, self.steps)
            self.units, self.steps = self.units[BATCH:], self.steps + 1

    revoke = keep = restore = snapshot = move = close = None


def vectors(replica):
    return replica.state.params.copy(), replica.state.momentum.copy()


def whole_states(manifest):
    """Return the global weights and the outer momentum of two whole-model peers after each outer step."""
    network, states = SimNetwork(), {}

    async def take_part(transport):
        async def on_head(position):
            states[position.head.outer_step] = vectors(peer.replica)

        store = Store(MemoryDisk(), manifest.run_id, manifest.layout, warn=print)
        island = WholeIsland(manifest)
        peer = Peer(
            transport=transport,
            signer=FastSigner(transport.peer_id),
            manifest=manifest,
            store=store,
            island=island,
            theta0=spec_of(Tables.of(manifest.model_dump()).model).initial,
            events=lambda *_, **fields: None,
            config=PeerConfig(on_head=on_head),
        )
        await peer.run()

    async def main():
        await asyncio.gather(*(network.host(name).run(take_part) for name in "ab"))

    network.run(main(), limit=600)
    return states


def stage_states(manifest, node):
    """Replay a node's commit log, and check each state against the digest that the node has logged for it."""
    stage = manifest.stage_manifests[node.last("stage")["stage"]]
    logged = {event["commit"]: event["digest"] for event in node.all("digest")}
    store = Store.open(node.state / f"stage-{stage.index}" / "store", stage.run_id, stage.layout, warn=print)
    try:
        state = GlobalState.fresh(stage.layout, spec_of(Tables.of(stage.model_dump()).model).initial())
        replica, states = Replica(stage, stage.layout, get_codec("float32"), state), {}
        for entry in store.chain(store.best().id, 1):
            replica.apply(store.commit(entry.id).body, entry.id, store.chunks(entry.id))
            assert replica.state.digest().hex() == logged[entry.id.hex()]
            states[entry.head.outer_step] = vectors(replica)
    finally:
        store.close()
    return states


def start_two_lanes(swarm):
    """Start six nodes, and let no lane train before both have formed.

    A lane that trained alone would get a second lease, and so other samples than two whole-model peers get.
    """
    nodes = [swarm.start(f"node-{number}", "--stage", str(number % 3)) for number in (0, 1, 2, 4, 5)]
    # The first stage lacks its quorum so far, so nobody has a lease.
    members = nodes[0].wait_for("lane")["members"]
    last = next(node for node in nodes if node.poll() and node.peer == members[-1])
    last.wait_for("lane")
    stop(held := last.trainer())
    try:
        nodes.insert(3, swarm.start("node-3", "--stage", "0"))
        for node in nodes:
            node.wait_for("lane")
    finally:
        os.kill(held, signal.SIGCONT)
    return nodes


def regular_run(folder, manifest):
    """Return the states of six nodes in a run in which both lanes trained on one lease in every round."""
    with place(folder) as here:
        swarm = Swarm(here, manifest)
        nodes = start_two_lanes(swarm)
        assert [node.ended(2 * START) for node in nodes] == [0] * 6, swarm.story()
        regular = [2 * STEPS * BATCH * MODEL["context"] * step for step in range(1, ROUNDS + 1)]
        assert [event["tokens"] for event in nodes[0].all("commit") if event["tokens"]] == regular, swarm.story()
        return [stage_states(manifest, node) for node in nodes]


@pytest.mark.early
@pytest.mark.long
def test_two_lanes_equal_two_whole_model_peers_bit_for_bit(tmp_path):
    data = text_folder(tmp_path / "text")
    manifest = exact_manifest(data, count=3, activations="float32")
    staged = regular_run(tmp_path, manifest)
    whole = whole_states(exact_manifest(data))
    unclipped = whole_states(exact_manifest(data).replace(inner={"grad_clip": 0}))
    for step in range(1, ROUNDS + 1):
        assert whole[step][0].tobytes() != unclipped[step][0].tobytes()
        for lane in (staged[:3], staged[3:]):
            for vector in (0, 1):
                assert b"".join(states[step][vector].tobytes() for states in lane) == whole[step][vector].tobytes()


def command(here, *arguments):
    """Run a command to its end, and return the JSON that it prints."""
    process = Process(here, arguments[0], [*map(str, arguments), "--json"])
    assert process.ended(START) == 0, process.err.read_text()
    return json.loads(process.out.read_text().splitlines()[-1])


@pytest.mark.long
def test_a_swarm_with_stages_learns_and_leaves_the_whole_model(tmp_path):
    with place(tmp_path) as here:
        out, data = tmp_path / "out", text_folder(tmp_path / "text")
        report = command(here, "swarm", "--stages", 2, "-n", 2, "-r", 3, "-H", 10, "--data", data, "--out", out)
    assert sorted(report["stages"].values()) == [0, 1]
    assert (report["outer_steps"], report["digests_equal"]) == (3, True)
    assert report["val_loss"][-1][0] == 3
    assert report["final_val_loss"] < report["val_loss"][0][1] - 1
    joined, observed = read_weights(out), read_weights(out / "observer")
    assert (joined.metadata, joined.params.tobytes()) == (observed.metadata, observed.params.tobytes())
    assert "sample" in report["files"]
    with pytest.raises(CheckpointError, match="holds no trained weights of stage"):
        read_weights(out / "node-0")


@pytest.mark.long
def test_a_ticket_run_survives_the_loss_of_a_stage_and_its_tools_see_the_whole_model(tmp_path):
    data, key = text_folder(tmp_path / "text"), tmp_path / "owner.key"
    manifest = new_manifest(
        data=data,
        model=MODEL | {"layers": 2},
        batch=2,
        rounds=10_000,
        overlap=5,
        stages={"count": 2},
        round={"inner_steps": 100, "silence": silence(), "quorum": 1, "robust": True},
        access={"admit": "ticket"},
    ).sign(load_or_create_identity(key))
    (tmp_path / "run.toml").write_text(manifest.to_toml())
    pinning.publish(DataConfig.from_table(manifest.data), tmp_path / "run.files")
    with place(tmp_path) as here:
        common = ["--listen", LOOPBACK]
        serving = ["bootstrap", "--manifest", str(tmp_path / "run.toml"), "--state", str(tmp_path / "archive")]
        archive = Process(here, "archive", [*serving, *common, "--archive", "--anchor-every", "1", "--share-data"])
        address = archive.wait("the address", lambda: archive.out.read_text().strip())
        command(here, "anchor", "delegate", address, "--key", key, "-o", archive.state / "delegation")
        invitation = command(here, "ticket", "issue", address, "--key", key, "--uses", 5)["invitation"]

        def start(name):
            own = ["--state", str(tmp_path / name), "--device", "cpu", "--log", "quiet"]
            return Process(here, name, ["node", invitation, *own, *common])

        def contributed(node):
            return [event["outer_step"] for event in node.all("commit", took_part=True, averaged=True)]

        nodes = [start("a"), start("b")]
        for node in nodes:
            node.wait("two outer steps", lambda node=node: len(contributed(node)) >= 2)
        first, last = sorted(nodes, key=lambda node: node.last("stage")["stage"])
        os.kill(first.last("trainer")["pid"], signal.SIGKILL)
        first.next("trainer")
        first.next("commit", averaged=True)
        for node in (first, last):
            node.wait_for("anchor", held=True)

        last.signal(signal.SIGTERM)
        assert last.ended(LEAVE) == 0
        status = command(here, "status", invitation)
        assert status["problems"][0].startswith("stage 1 has no node")
        assert {peer.get("stage") for peer in status["peers"]} == {None, 0, 1}
        newcomer = start("c")
        newcomer.wait("an outer step", lambda: contributed(newcomer))
        assert contributed(newcomer)[0] > contributed(last)[-1] - 1 > 0

        anchored = command(here, "anchor", address, "--key", key)
        assert [stage["outer_step"] for stage in anchored["stages"]] == [anchored["outer_step"]] * 2
        newcomer.wait_for("anchor", commit=anchored["stages"][1]["commit"])
        exported = command(here, "export", invitation, "-o", tmp_path / "model")
        logged = [
            archive.wait_for("digest", stage=stage, commit=commit)
            for stage, commit in enumerate(exported["commit"].split(","))
        ]
        assert [event["outer_step"] for event in logged] == [exported["outer_step"]] * 2
        digests = [bytes.fromhex(event["digest"]) for event in logged]
        assert exported["digest"] == model_digest(manifest.run_id, exported["outer_step"], digests).hex()
        for node in (first, newcomer):
            node.signal(signal.SIGTERM)
        for source in (invitation, archive.state):
            verified = command(here, "verify", source)
            assert verified["ok"]
            assert verified["outer_step"] >= exported["outer_step"]
