"""Following, observing, exporting and holding a chain do the same in a run with one chain and in a run with stages."""

import asyncio
import contextlib
import math
import shutil
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from atoll.bootstrap.observer import observer
from atoll.node.data.corpus import library_advice
from atoll.node.islands.trainer.base_supervisor import TrainerLost
from atoll.node.models import export as checkpoints
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.node.runtime import life, pausable_node, peer_runner, session_phases, training_node
from atoll.node.runtime.options import NodeOptions
from atoll.node.runtime.remote_weights import download_model
from atoll.node.runtime.session import MANIFEST_FILE, PhaseContext, Session, open_chains
from atoll.node.runtime.stages import stage_node
from atoll.organiser.exports.saved_weights import read_weights
from atoll.protocol.base.errors import CheckpointError, NetworkError
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.base.vectors import ROLES
from atoll.protocol.chains.transports import chain_transports
from atoll.protocol.engine.peer import Peer, PeerConfig
from atoll.protocol.phases.disks import FolderDisks
from atoll.protocol.phases.follower import PhaseFollower
from atoll.protocol.phases.gossip import PhaseGossip
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.phases.offers import ask_offers
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import UPGRADE_ADVICE
from atoll.protocol.rules.stages import model_digest
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS, Head, encode
from atoll.protocol.wire.peer_records import Record, bucket_of, dht_key, sign_record
from atoll.protocol.wire.requests import anybody, serve_requests
from atoll.protocol.wire.transition import Base
from tests.sim.network import SimNetwork
from tests.support.manifests import new_manifest

from ....sim.signer import FastSigner
from ....simulated.island import SimulatedIsland
from ....simulated.lanes import SHAPE
from .fake_peers import opening_peer

ROUNDS = 4
MODEL = {"width": 16, "layers": 2, "heads": 2, "kv_heads": 2, "ffn": 32, "context": 16}


class Run:
    """A simulated run with one trainer for each chain. Their state folders are in ``nodes``."""

    def __init__(self, manifest, folder, stack):
        self.manifest, self.folder, self.nodes, self.stack = manifest, folder, folder / "nodes", stack
        self.network, self.peers, self.events = SimNetwork(), {}, []
        self.states = [{} for _ in manifest.chains]
        """For each chain and outer step, the weights and their digest."""
        self.nodes.mkdir()
        (self.nodes / MANIFEST_FILE).write_text(manifest.to_toml())

    def store(self, folder, chain):
        store = Store.open(folder / chain.subfolder / "store", chain.run_id, chain.layout, warn=print)
        self.stack.callback(store.close)
        return store

    def train(self, *, slowest=0.1):
        """Start the trainers. That of the last chain takes ``slowest`` seconds for a step."""

        async def program(transport, chain):
            async def on_head(position):
                replica = peer.replica
                self.states[chain.index][position.head.outer_step] = replica.params.copy(), replica.state.digest()

            folder = self.nodes / f"node-{chain.index}"
            self.store(folder, self.manifest.chains[0]).close()
            shutil.copy(self.nodes / MANIFEST_FILE, folder)
            step_time = slowest if chain is self.manifest.chains[-1] else 0.1
            peer = self.peers[chain.index] = Peer(
                transport=chain_transports(transport, self.manifest)[chain.index],
                signer=FastSigner(transport.peer_id),
                manifest=chain,
                store=self.store(folder, chain),
                events=lambda *_, **__: None,
                theta0=spec_of(read_model_table(chain.model)).initial,
                island=SimulatedIsland(chain.state.parameters, step_time=step_time),
                config=PeerConfig(on_head=on_head, name=folder.name, linger=math.inf),
            )
            await peer.run()

        for chain in self.manifest.chains:
            self.network.host(f"node-{chain.index}").run(lambda transport, chain=chain: program(transport, chain))

    async def reach(self, step):
        while not all(step in states for states in self.states):  # noqa: ASYNC110
            await asyncio.sleep(0.05)

    async def follow(self, name, work):
        """Await ``work(session)`` on a new host. All of them use one state folder."""

        async def program(transport):
            transport.listening, transport.seed_status, transport.is_relay_full = list, dict, False
            manifest, folder = self.manifest, self.folder / "follower"
            signer, disks, events = (
                FastSigner(transport.peer_id),
                FolderDisks(folder),
                EventLog(None, echo=self.events.append),
            )
            with contextlib.closing(self.store(folder, manifest.chains[0])) as store:
                async with PhaseGossip(transport, PhaseLog(manifest, signer), events=events.write) as gossip:
                    follower = PhaseFollower(
                        gossip, signer, disks, initial=lambda chain: spec_of(read_model_table(chain.model)).initial()
                    )
                    session = Session(
                        folder,
                        manifest.run_id,
                        manifest,
                        read_model_table(manifest.model),
                        None,
                        InnerConfig.from_table(manifest.inner),
                        signer,
                        transport,
                        store,
                        events,
                        phase_context=PhaseContext(follower, transport, None),
                    )
                    return await work(session)

        return await self.network.host(name).run(program)

    def download(self, name):
        return self.follow(name, lambda session: download_model(session, [], 30.0))

    def finish(self):
        async def main():
            self.train()
            await self.reach(ROUNDS)

        self.network.run(main(), limit=600)

    def weights(self, step):
        return b"".join(states[step][0].tobytes() for states in self.states)

    def check(self, found, step):
        digests = [states[step][1] for states in self.states]
        digest = model_digest(self.manifest.run_id, step, digests) if len(digests) > 1 else digests[0]
        assert (found.metadata.outer_step, found.metadata.digest) == (step, digest.hex())
        assert (found.metadata.run, found.model.to_table().get("stage")) == (self.manifest.run_id.hex(), None)
        assert found.params.tobytes() == self.weights(step)


@pytest.fixture(scope="module", params=[1, 2], ids=["plain", "stages"])
def manifest(request, small_corpus):
    return new_manifest(
        data=small_corpus,
        model=MODEL,
        batch=4,
        rounds=ROUNDS,
        codec="float32",
        stages={"count": request.param},
        round={"inner_steps": 50, "quorum": 1},
    )


@pytest.fixture
def run(manifest, tmp_path, monkeypatch):
    async def inline(function):
        return function()

    monkeypatch.setattr("atoll.bootstrap.observer.observer.run_in_thread", inline)
    for module in ("duties.divergence", "fetching.model_download", "training_node", "exporter"):
        monkeypatch.setattr(f"atoll.node.runtime.{module}.run_in_thread", inline)
    for module in (pausable_node, peer_runner, session_phases):
        monkeypatch.setattr(module, "on_signals", lambda stop: contextlib.nullcontext())
    with contextlib.ExitStack() as stack:
        yield Run(manifest, tmp_path, stack)


@pytest.mark.slow
def test_a_session_can_close_its_chains_and_open_them_again(run):
    async def work(session):
        for _ in range(2):
            async with open_chains(session, [], 30.0):
                assert [chain.manifest for chain in session.chains] == list(run.manifest.chains)
                assert [chain.store.run_id for chain in session.chains] == [one.run_id for one in run.manifest.chains]
            assert session.chains == []
        return await download_model(session, [], 30.0)

    async def main():
        run.train()
        await run.reach(ROUNDS)
        await asyncio.sleep(15)
        return await run.follow("follower", work)

    run.check(run.network.run(main(), limit=600), ROUNDS)


@pytest.mark.slow
def test_a_download_into_a_used_folder_is_current_and_credits_the_commits(run):
    async def main():
        run.train()
        await run.reach(1)
        early = await run.download("early")
        await run.reach(ROUNDS)
        await asyncio.sleep(15)
        return early, await run.download("late")

    early, late = run.network.run(main(), limit=600)
    assert early.metadata.outer_step < ROUNDS
    run.check(early, early.metadata.outer_step)
    run.check(late, ROUNDS)
    assert early.provenance.contributors == {peer.signer.peer_id: peer.config.name for peer in run.peers.values()}


@pytest.mark.parametrize("has_just_committed", [False, True])
def test_a_download_says_at_once_that_nothing_is_trained_unless_the_records_lag(run, has_just_committed):
    async def server(transport):
        async def reply(peer, request):
            head = Head(b"h" * 32, 1, 1, 1, 1) if has_just_committed else GENESIS
            return encode([[Base(request[0], head, bytes(32), 0, 0)]])

        await serve_requests(transport, "offers/1", tuple[bytes], reply, admits=anybody, limit=64, timeout=5.0)
        for chain, scoped in zip(run.manifest.chains, chain_transports(transport, run.manifest), strict=True):
            folder = run.nodes / f"server-{chain.index}"
            peer = Peer(
                transport=scoped,
                signer=FastSigner(transport.peer_id),
                manifest=chain,
                store=run.store(folder, chain),
                events=lambda *_, **__: None,
                theta0=spec_of(read_model_table(chain.model)).initial,
                island=None,
            )
            following.append(asyncio.create_task(peer.run()))
        await asyncio.gather(*following)

    async def main():
        run.network.host("server").run(server)
        await asyncio.sleep(60)
        with pytest.raises(NetworkError, match="nobody has sent" if has_just_committed else "nothing is trained yet"):
            await run.download("early")
        assert (run.network.loop.time() < 65) != has_just_committed

    following = []
    run.network.run(main(), limit=600)


def test_a_download_does_not_pass_off_its_old_state_when_nobody_answers(run):
    async def main():
        run.train()
        await run.reach(1)
        await run.download("early")
        for peer in run.peers.values():
            peer.stop()
        await asyncio.sleep(200)
        with pytest.raises(NetworkError, match="nobody has sent trained weights for 30 s"):
            await run.download("late")

    run.network.run(main(), limit=600)


@pytest.mark.slow
def test_a_download_stops_waiting_for_a_step_that_only_a_crashed_peer_advertises(run):
    async def claim(transport):
        for chain in run.manifest.chains:
            head, now = Head(bytes(32), 99, 99, 99, 99), transport.wall()
            record = Record(chain.run_id, transport.peer_id, now, now + 60, (), "training", head)
            sealed = sign_record(record, FastSigner(transport.peer_id))
            await transport.dht.publish(dht_key(chain.run_id, bucket_of(transport.peer_id)), sealed, 60)

    async def main():
        run.train()
        await run.reach(ROUNDS)
        await asyncio.sleep(15)
        await run.network.host("crashed").run(claim)
        await asyncio.sleep(10)
        return await run.download("late")

    run.check(run.network.run(main(), limit=600), ROUNDS)


def download_apart(run, steps, checkpoint_every):
    """Let each stage stop training at its own outer step, and download the model."""
    run.manifest = run.manifest.replace(state={"checkpoint_every": checkpoint_every}, budget={"rounds": 100})

    async def main():
        run.train()
        for stage in (1, 0):
            while steps[stage] not in run.states[stage]:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            run.peers[stage].island.step_time = 1e6
        await asyncio.sleep(15)
        assert tuple(peer.head.outer_step for peer in run.peers.values()) == steps
        async with asyncio.timeout(15):
            return await run.download("late")

    return run.network.run(main(), limit=600)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("manifest", [2], indirect=True)
@pytest.mark.parametrize(("steps", "every"), [((4, 3), 1), ((4, 3), 2), ((4, 3), 10), ((5, 3), 2)])
def test_a_download_takes_the_common_step_of_stages_that_have_stopped_apart(run, steps, every):
    run.check(download_apart(run, steps, every), 3)


@pytest.mark.parametrize("manifest", [2], indirect=True)
def test_a_download_fails_at_once_if_the_common_step_is_gone(run):
    with pytest.raises(NetworkError, match="stage 0 is at outer step 5 and another at 3"):
        download_apart(run, (5, 3), 1)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("fails", [False, True])
def test_the_drift_waits_while_it_is_costly_and_never_stops_the_validation_loss(run, monkeypatch, fails):
    def drift(params):
        if fails:
            raise MemoryError("no room")
        return 0.25

    evaluator = SimpleNamespace(loss=lambda _: 1.0, drift=drift)
    monkeypatch.setattr("atoll.bootstrap.observer.side_work.SHARE_OF_TIME", 1e-15)

    async def work(session):
        async with open_chains(session, [], 30.0):
            await observer.score_phase(session, SimpleNamespace(every=1, name=""), evaluator)

    async def main():
        run.train(slowest=0.12)
        await run.follow("observer", work)

    def logged(kind, field):
        return [event[field] for event in run.events if event["event"] == kind]

    run.network.run(main(), limit=600)
    assert logged("evaluation", "outer_step") == [0, 1, 2, 3, 4]
    if fails:
        assert logged("warning", "message") == ["the drift from the base was not measured: no room"]
    else:
        assert logged("metrics", "outer_step") == [0, 1, 4]
        assert logged("metrics", "values")[-1] == {"drift_from_base": 0.25}


def test_an_observer_scores_the_whole_model_and_reports_the_slowest_chain(run):
    scored = []

    def loss(params):
        scored.append(params.tobytes())
        return 1.0

    evaluator = SimpleNamespace(loss=loss, drift=lambda _: None)

    async def work(session):
        async with open_chains(session, [], 30.0):
            await observer.score_phase(session, SimpleNamespace(every=2, name=""), evaluator)

    async def main():
        run.train(slowest=0.12)
        await run.follow("observer", work)

    run.network.run(main(), limit=600)
    assert [event["outer_step"] for event in run.events if event["event"] == "evaluation"] == [0, 2, 4]
    assert scored == [run.weights(step) for step in (0, 2, 4)]
    reached = dict.fromkeys(chain.event_fields.get("stage") for chain in run.manifest.chains)
    for event in run.events:
        if event["event"] == "commit":
            reached[event.get("stage")] = event["outer_step"]
        elif event["event"] == "progress":
            assert event["outer_step"] <= min(step or 0 for step in reached.values())
    assert set(reached.values()) == {ROUNDS}


@pytest.mark.slow
def test_state_folders_give_the_newest_model(run, capsys):
    run.finish()
    run.stack.close()
    run.check(read_weights(run.nodes), ROUNDS)
    assert capsys.readouterr().err == ""


def test_the_folder_of_a_running_node_gives_its_checkpoint_with_a_warning(run, capsys):
    run.finish()
    with pytest.raises(CheckpointError, match="give the run's address"):
        read_weights(run.nodes)
    for chain, states in zip(run.manifest.chains, run.states, strict=True):
        metadata = checkpoints.Metadata(chain.run_id.hex(), "", dict(chain.model), 3, 2, 0, states[2][1].hex())
        checkpoints.save(run.nodes / f"node-{chain.index}" / chain.subfolder / "checkpoints", states[2][0], metadata)
    capsys.readouterr()
    run.check(read_weights(run.nodes), 2)
    assert capsys.readouterr().err.count("is in use") == len(run.manifest.chains)


@pytest.mark.slow_after(1)
def test_a_commit_that_cannot_be_restored_gives_the_model_before_it_with_a_warning(run, capsys, monkeypatch):
    run.finish()
    run.stack.close()
    load, last = Store.load, run.peers[len(run.peers) - 1].head.id
    monkeypatch.setattr(Store, "load", lambda store, target: None if target == last else load(store, target))
    run.check(read_weights(run.nodes), ROUNDS - 1)
    assert f"outer step {ROUNDS} cannot be read" in capsys.readouterr().err


def test_the_pinned_files_are_looked_for_beside_the_state_folder(run, monkeypatch):
    run.finish()
    run.stack.close()
    places = []
    monkeypatch.setattr(checkpoints, "obtain_model", lambda model, near: places.append(near))
    assert np.isfinite(read_weights(run.nodes).params).all()
    assert places[0].parent == run.nodes


@pytest.mark.parametrize("manifest", [2], indirect=True)
def test_a_stage_gets_the_trainer_options_and_starts_again_when_its_trainer_is_lost(run, monkeypatch):
    started, checked = [], []

    class Trainer:
        device, threads, local, frozen, shape = "cpu", 1, None, None, SHAPE

        def __init__(self, manifest, data, folder, *, options, log, restarts, **settings):
            started.append((manifest.index, options.compile, options.memory, restarts))
            log("trainer", {})

        async def start(self):
            return self

        def watch(self):
            return None

        async def close(self):
            pass

    async def check(options, manifest, folder, log, held):
        checked.append((options.skip_check, manifest.run_id))
        assert folder == run.folder / "follower" / "stage-1"
        return SimpleNamespace(on_disk=ROLES, shares_on_disk=False)

    async def run_peer(chain, island, options):
        assert options.export == chain.folder / "stage-1" / "checkpoints"
        assert chain.store.vectors.on_disk == set(ROLES)
        if len(started) == 1:
            raise TrainerLost("it was killed")

    monkeypatch.setattr(stage_node, "StageProcess", Trainer)
    monkeypatch.setattr(training_node, "open_peer", opening_peer(run_peer))
    monkeypatch.setattr(training_node, "check_resources", check)
    monkeypatch.setattr(training_node, "prepare_kernels", lambda *_, **__: None)
    address = RunAddress(run.manifest.run_id, [f"/ip4/127.0.0.1/tcp/9/p2p/{Ed25519Signer.generate().peer_id}"])
    options = NodeOptions(str(address), run.folder, stage=1, compile=True, device_memory=2**31)

    def work(session):
        return life.run_node_loop(session, stage_node.StageNode(session, options, "node"))

    run.network.run(run.follow("node", work), limit=600)
    assert started == [(1, True, 2**31, started[0][3])] * 2
    assert checked == [(skips, run.manifest.chains[1].run_id) for skips in (False, True)]
    told = [
        (event["event"], event.get("stage")) for event in run.events if event["event"] not in ("state", "preparing")
    ]
    assert told == [("stage", 1), ("trainer", 1), ("start", None), ("stage", 1), ("trainer", 1)]


def outdate(run):
    """Give a run that has not started the rules of protocol 3, in which it could not be steered."""
    tables = run.manifest.model_dump() | {"protocol": 3}
    tables["round"]["reclaim"] = False
    run.manifest = Manifest.from_dict(tables)


def node_of(run, session):
    """Return a node that fails if it checks the machine for a trainer, which comes before it opens the data."""
    address = RunAddress(run.manifest.run_id, [f"/ip4/127.0.0.1/tcp/9/p2p/{Ed25519Signer.generate().peer_id}"])
    kind = stage_node.StageNode if run.manifest.stage_manifests else training_node.TrainingNode
    node = kind(session, NodeOptions(str(address), run.folder), "node")
    node.attempt = lambda: pytest.fail("the node wants to train")
    return node


def test_a_node_exports_the_result_of_an_outdated_run_that_has_finished_and_exits(run):
    outdate(run)

    async def main():
        run.train()
        await run.reach(ROUNDS)
        await asyncio.sleep(15)
        await run.follow("node", lambda session: life.run_node_loop(session, node_of(run, session)))

    run.network.run(main(), limit=600)
    (exported,) = [event for event in run.events if event["event"] == "checkpoint"]
    assert exported["outer_step"] == ROUNDS
    assert Path(exported["path"]).parent == run.folder / "follower" / run.manifest.chains[0].subfolder / "checkpoints"
    assert [event["state"] for event in run.events if event["event"] == "state"][-1] == "finished"


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("cause", ["protocol", "python"])
def test_a_node_of_an_outdated_run_serves_the_chain_that_its_folder_has_and_counts_as_paused(run, cause):
    library = DataConfig(files="0" * 64, python="3.11.7")
    if cause == "protocol":
        outdate(run)
    last = run.manifest.chains[-1 if cause == "protocol" else 0]  # Only the first stage reads the data.

    async def work(session):
        node = node_of(run, session)
        if cause == "python":
            del node.attempt
            session.data = library
            node._options = replace(node._options, stage=0)
        living = asyncio.create_task(life.run_node_loop(session, node))
        await asyncio.sleep(60)
        assert not living.done()
        offers = await run.network.host("owner").run(
            lambda transport: ask_offers(transport, session.transport.peer_id, last.run_id, 5.0)
        )
        living.cancel()
        await asyncio.gather(living, return_exceptions=True)
        return offers[-1]

    async def main():
        run.train()
        await run.reach(2)
        for peer in run.peers.values():
            peer.stop()
        await asyncio.sleep(200)
        run.stack.close()
        shutil.copytree(run.nodes / f"node-{last.index}", run.folder / "follower")
        return await run.follow("node", work)

    base = run.network.run(main(), limit=600)
    step = max(run.states[last.index])
    assert (base.head.outer_step, base.digest) == (step, run.states[last.index][step][1])
    advice = UPGRADE_ADVICE if cause == "protocol" else library_advice(library)
    assert [event["message"] for event in run.events if event["event"] == "warning"] == [advice]
    states = {event["state"] for event in run.events if event["event"] in ("state", "progress")}
    assert states - ({"starting"} if cause == "python" else set()) == {"paused"}
    assert {event["outer_step"] for event in run.events if event["event"] == "progress"} == {step}
