"""What a node does with its trainer, its machine and its data when the run changes."""

import asyncio
import contextlib
import gc
import time
import weakref
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.node.models.data_config import DataConfig
from atoll.node.runtime import life
from atoll.node.runtime import session as sessions
from atoll.node.runtime.machine import Devices
from atoll.node.runtime.obstacles import Obstacle
from atoll.node.runtime.options import NodeOptions
from atoll.node.runtime.session import MANIFEST_FILE, PhaseContext, Session, open_store
from atoll.node.runtime.session_start import _saved_manifest
from atoll.node.runtime.training_node import TrainingNode
from atoll.protocol.base.errors import (
    Banned,
    ConfigError,
    DataError,
    DataUnavailable,
    Lack,
    ManifestError,
    ModelUnavailable,
    NetworkError,
    NonFinite,
    ResourceError,
    StateError,
    TicketRefused,
)
from atoll.protocol.base.event_log import EventLog
from atoll.protocol.phases.disks import FolderDisks
from atoll.protocol.phases.follower import PhaseFollower, Superseded
from atoll.protocol.phases.gossip import PhaseGossip
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.phases import Phase, base_at
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS, NO_DIGEST
from atoll.protocol.wire.transition import sign_transition
from atoll.protocol.wire.transport import Admission
from tests.sim.network import SimNetwork
from tests.support.manifests import new_manifest

from ....sim.signer import FastSigner
from .fake_peers import opening_peer

COLLECT = gc.collect
"""The fixture ``live`` replaces it, because it is slow."""
OWNER = Ed25519Signer.from_seed(bytes(32))
MODEL = {"width": 16, "heads": 2, "kv_heads": 2, "ffn": 32, "layers": 1, "context": 8}
OWN_MISTAKES = [ResourceError("memory"), ConfigError("--encode"), DataError("another Python")]


@pytest.fixture(scope="module")
def first(small_corpus):
    return new_manifest(data=small_corpus, model=MODEL, optimizer="muon").sign(OWNER)


def transition(phase, kind, **tables):
    """Return a transition back to the initial weights, which every node can build."""
    settings = phase.manifest.replace(**tables) if tables else None
    base = base_at(phase.first, GENESIS, NO_DIGEST, 0, 0)
    return phase.next_transition(kind, [base], now=time.time(), settings=settings)


class Trainer:
    device, threads = "cpu", 1

    def __init__(self, calls):
        self._calls = calls

    async def change(self, manifest, data, feed, *, reset):
        self._calls.append("reset" if reset else "change")

    async def save_optimizer(self, path):
        path.touch()

    async def load_optimizer(self, path):
        self._calls.append("load")

    def watch(self):
        return None

    async def close(self):
        self._calls.append("end")


@pytest.fixture
def live(first, tmp_path, monkeypatch):
    """Run a node beside ``owner(steer, short, calls)``.

    While the list ``short`` has an error, the node's start fails with it. ``live.faults`` end its training.
    """

    async def inline(function):
        return function()

    for module in ("training_node", "fetching.model_download"):
        monkeypatch.setattr(f"atoll.node.runtime.{module}.run_in_thread", inline)
    monkeypatch.setattr("atoll.node.runtime.training_node.prepare_kernels", lambda *_, **__: None)
    monkeypatch.setattr("atoll.node.runtime.session_phases.on_signals", lambda stop: contextlib.nullcontext())
    monkeypatch.setattr("atoll.node.runtime.session_phases.open_feed", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr("atoll.node.runtime.session_phases.gc.collect", lambda: None)
    calls, short, faults, logged = [], [], [], []

    class Node(TrainingNode):
        async def _spawn_trainer(self, chain, feed, host):
            calls.append("start")
            return Trainer(calls)

    async def check(manifest, folder, log, held):
        if short:
            raise short[0]
        return SimpleNamespace(on_disk=())

    async def run_peer(*arguments):
        calls.append("train")
        if faults:
            raise faults.pop()
        await asyncio.Event().wait()

    monkeypatch.setattr("atoll.node.runtime.training_node.open_peer", opening_peer(run_peer))
    machine = SimpleNamespace(check=check, choose_devices=lambda session: Devices(("cpu",)))

    async def program(transport, owner):
        transport.use_threads = lambda count: None
        signer, disks, model = FastSigner(transport.peer_id), FolderDisks(tmp_path), read_model_table(first.model)
        log, events = PhaseLog(first, signer), EventLog(None, echo=logged.append)
        address = RunAddress(first.run_id, [f"/ip4/127.0.0.1/tcp/9/p2p/{OWNER.peer_id}"])

        async def steer(kind, **tables):
            """Return what the node does within a minute."""
            calls.clear()
            await gossip.publish(sign_transition(transition(log.newest, kind, **tables), FastSigner(OWNER.peer_id)))
            await asyncio.wait([running], timeout=60)
            return running.result() if running.done() else " ".join(calls)

        async with contextlib.AsyncExitStack() as stack, PhaseGossip(transport, log, disks) as gossip:
            follower = PhaseFollower(gossip, signer, disks, initial=lambda chain: spec_of(model).initial())
            session = Session(
                tmp_path,
                first.run_id,
                first,
                model,
                DataConfig(),
                InnerConfig(),
                signer,
                transport,
                stack.enter_context(open_store(tmp_path, first, events)),
                events,
                phase_context=PhaseContext(follower, transport, None),
            )
            session.files = SimpleNamespace()
            node = Node(session, NodeOptions(str(address), device="cpu"), "", machine=machine)
            running = asyncio.create_task(life.run_node_loop(session, node))
            await asyncio.sleep(1)
            try:
                await owner(steer, short, calls)
            finally:
                running.cancel()
                await asyncio.gather(running, return_exceptions=True)

    def run(owner):
        network = SimNetwork()

        async def main():
            await network.host("node").run(lambda transport: program(transport, owner))

        network.run(main(), limit=3600)

    run.short, run.faults = short, faults
    run.rests = lambda: [(event["state"], event["step"]) for event in logged if event["event"] == "rest"]
    return run


def test_the_trainer_and_its_optimizer_state_last_as_long_as_they_can(live, first):
    async def owner(steer, short, calls):
        assert await steer("set", inner=first.inner | {"lr": 0.5}) == "change train"
        assert await steer("set", inner=first.inner | {"batch": 7}) == "end start load train"  # It sizes the passes.
        assert await steer("rewind") == "reset train"
        assert await steer("pause") == "end"
        assert await steer("resume") == "start load train"
        assert await steer("set", round={"overlap": 2}) == "end start load train"
        assert await steer("set", inner=first.inner | {"optimizer": "adamw"}) == "end start train"
        assert await steer("pause") == "end"
        assert await steer("rewind") == "start train"

    live(owner)


def test_a_peer_and_its_copy_of_the_model_are_freed_before_the_next_phase_loads(live, first, monkeypatch):
    models, held = weakref.WeakSet(), []

    async def run_peer(*arguments):
        model = Trainer([])
        models.add(model)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            raise Superseded from None  # Its traceback holds this frame, as it holds a real peer.

    def collect():
        if models:
            COLLECT()
        held.append(len(models))

    async def owner(steer, short, calls):
        await steer("set", inner=first.inner | {"lr": 0.5})
        assert held == [0, 0]

    monkeypatch.setattr("atoll.node.runtime.training_node.open_peer", opening_peer(run_peer))
    monkeypatch.setattr(gc, "collect", collect)
    live(owner)


def test_a_node_waits_for_what_a_change_needs_and_leaves_if_it_is_shut_out(live):
    async def owner(steer, short, calls):
        short.append(ResourceError("too little memory"))
        assert await steer("set", codec={"name": "float32"}) == "end"
        short.clear()
        await asyncio.sleep(60)
        assert calls == ["end", "start", "load", "train"]
        with pytest.raises(NetworkError, match="admits only listed peer ids"):
            await steer("set", round={"quorum": 1}, access={"admit": "list", "peers": [OWNER.peer_id]})

    live(owner)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "state"),
    [
        (DataUnavailable("gated"), "lacking data"),
        (ModelUnavailable("deleted"), "lacking the model"),
        (NetworkError("HTTP 402"), "lacking the model"),
    ],
)
def test_a_newcomer_waits_for_what_the_organiser_can_mend_and_reports_it_once(live, first, error, state):
    async def owner(steer, short, calls):
        await asyncio.sleep(1000)
        assert await steer("set", inner=first.inner | {"lr": 0.5}) == ""
        short.clear()
        await asyncio.sleep(300)
        assert calls == ["start", "train"]

    live.short.append(error)
    live(owner)
    assert live.rests() == [(state, "asked"), (state, "left"), ("", "over")]


@pytest.mark.parametrize("error", [*OWN_MISTAKES, Banned("for lying"), NonFinite("this device")])
def test_an_own_mistake_at_the_start_a_ban_or_a_faulty_device_ends_a_node(live, error):
    async def owner(steer, short, calls):
        with pytest.raises(type(error)):
            await steer("pause")

    (live.short if error in OWN_MISTAKES else live.faults).append(error)
    live(owner)


def test_no_weights_are_downloaded_until_the_machine_has_passed_its_check(live, monkeypatch):
    fetch_model = AsyncMock()

    async def owner(steer, short, calls):
        assert not fetch_model.called
        short.clear()
        await asyncio.sleep(10)
        assert fetch_model.called

    monkeypatch.setattr(sessions, "fetch_model", fetch_model)
    live.short.append(ModelUnavailable("gated"))
    live(owner)


@pytest.mark.parametrize("error", [ResourceError("it keeps dying"), DataError("the text is gone")])
def test_a_node_whose_trainer_gives_up_ends_it_and_tries_again(live, error):
    async def owner(steer, short, calls):
        assert calls == ["start", "train", "end"]
        await asyncio.sleep(10)
        assert calls[3:] == ["start", "train"]

    live.faults.append(error)
    live(owner)
    assert [state for state, _ in live.rests()] == ["blocked", "blocked", ""]


def test_a_waiting_node_leaves_when_its_ticket_ends(live, monkeypatch):
    def refuse(admission):
        raise TicketRefused("revoked")

    async def owner(steer, short, calls):
        monkeypatch.setattr(Admission, "check", refuse)
        with pytest.raises(TicketRefused):
            await steer("rewind")

    live.short.append(NetworkError("no peer sent the model"))
    live(owner)


def test_the_page_learns_neither_a_volunteers_folders_nor_their_mirror():
    text = "/home/ann/a.txt, ./b and ~/c differ (http://ann:pw@mirror.lan/x); see reef/corpus on https://huggingface.co"
    expected = "[path], [path] and [path] differ ([mirror]); see reef/corpus on https://huggingface.co"
    assert Obstacle(Lack.OTHER, DataError(text)).public_reason == expected
    assert Obstacle(Lack.DATA, DataError("use `/home/ann/bin/hf auth`")).public_reason == "use `hf auth`"


def test_the_data_of_a_later_phase_is_pinned_and_never_read_from_a_path_that_it_names(first):
    def data_in(tables, path):
        start = Phase.first_of(first)
        manifest = start.followed_by(transition(start, "set", data=tables), bytes(32)).manifest
        return sessions.data_in_phase(manifest, path, None)

    other = first.data | {"path": "/home/volunteer/secrets", "files": "ab" * 32}
    assert data_in(other, None).path is None
    assert data_in(other, "mine").path == "mine"
    with pytest.raises(ManifestError, match="files: missing"):
        data_in({"files": ""}, None)


def test_the_folder_of_another_run_is_refused_even_without_its_first_store(first, tmp_path):
    (tmp_path / MANIFEST_FILE).write_text(first.to_toml())
    with pytest.raises(StateError, match="belongs to another run"):
        _saved_manifest(tmp_path, bytes(32))
