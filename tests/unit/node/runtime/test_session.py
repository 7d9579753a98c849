"""What a node makes of a manifest before it takes part."""

import asyncio
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from atoll.bootstrap.peer.options import load_run
from atoll.node.runtime import exporter, peer_runner
from atoll.node.runtime.duties import reachability as duty
from atoll.node.runtime.session import data_of
from atoll.node.sizing.writes import saving_every
from atoll.organiser.swarm.launch import text_of
from atoll.protocol.base.errors import DataError, ManifestError, UsageError
from atoll.protocol.base.vectors import Vectors
from atoll.protocol.chains.transports import ScopedTransport, StageNetwork
from atoll.protocol.libp2p.nat import reachability
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.position import Position
from atoll.protocol.rules.versions import PROTOCOL
from atoll.protocol.watch.credits import Credits
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import Head
from atoll.protocol.wire.transport import Admission

from ....support.unsigned_manifest import unsigned_manifest

FILES = "ab" * 32


def pinning(**data: str) -> Manifest:
    manifest = unsigned_manifest("pinned", parameters=1000, theta0="00" * 32, data=data)
    return manifest.sign(Ed25519Signer.from_seed(bytes(32)))


def test_a_manifest_makes_nobody_read_files_of_his_own(tmp_path: Path) -> None:
    manifest = pinning(source="text", path="~/letters", files=FILES)
    with pytest.raises(DataError, match="--data PATH"):
        data_of(manifest, None)
    assert data_of(manifest, tmp_path).path == str(tmp_path)
    # Whoever starts a swarm on his own machine has named them in his own manifest.
    assert text_of(manifest) == Path.home() / "letters"

    manifest = pinning(source="stdlib", files=FILES)
    assert data_of(manifest, None).files == FILES
    assert text_of(manifest) is None
    with pytest.raises(UsageError, match="leave it out"):
        data_of(manifest, tmp_path)


@pytest.mark.parametrize("source", ["text", "stdlib"])
def test_data_that_are_not_pinned_are_refused_by_nodes_and_bootstrap_peers(source: str, tmp_path: Path) -> None:
    manifest = pinning(source=source)
    with pytest.raises(ManifestError, match=r"data\.files: missing"):
        data_of(manifest, tmp_path if source == "text" else None)
    (tmp_path / "run.toml").write_text(manifest.to_toml())
    with pytest.raises(ManifestError, match=r"run\.toml: data\.files: missing"):
        load_run(tmp_path / "run.toml", tmp_path)


def test_a_small_model_is_saved_often_and_a_large_one_does_not_wear_out_the_disk() -> None:
    assert saving_every(10**5) == 5.0
    for parameters in (10**7, 10**8, 10**10):  # A save and its scratch copy take 8 bytes for each.
        assert 8 * parameters * 86_400 / saving_every(parameters) == pytest.approx(10e9)


class Exports:
    """Checkpoints for people, where the disk takes as long as the test says."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.go, self.written = threading.Event(), list[int]()
        self.events: list[str] = []
        model = SimpleNamespace(to_table=dict)
        state = SimpleNamespace(checkpoint_every=1, parameters=1)
        manifest = SimpleNamespace(name="x", outer_steps=99, state=state, run_id=bytes(32), model={}, data={})
        manifest.is_elastic, manifest.protocol = False, PROTOCOL
        session = SimpleNamespace(
            run_id=bytes(32), model=model, manifest=manifest, event=lambda name, **_: self.events.append(name)
        )
        manifest.first, manifest.chains, manifest.inner, session.stage = manifest, [manifest], {}, 0
        session.store = SimpleNamespace(vectors=Vectors())
        monkeypatch.setattr(exporter.checkpoint, "save", self._save)
        monkeypatch.setattr(exporter, "LEAVING", 0.05)
        session.folder = session.phase = session.audits = None
        monkeypatch.setattr(exporter, "credits_at", lambda *_: Credits())
        monkeypatch.setattr(exporter, "with_data_history", lambda provenance, *_: provenance)
        self.told = asyncio.Event()
        self.exporter = exporter.Exporter(cast(Any, session), Path("unused"))

    def _save(self, folder: Path, params: Any, metadata: Any, provenance: Any) -> Path:
        assert self.go.wait(20)
        self.written.append(metadata.outer_step)
        return folder

    async def close(self) -> None:
        await self.exporter.close(partial(peer_runner._wait, self.told))

    async def step(self, number: int) -> None:
        """The digest of a head may be known before its parameters are copied, and after."""
        head = Head(bytes([number]) * 32, number, number, number, number)
        if number % 2:
            self.exporter.digest(head.id.hex(), "00")
        await self.exporter.head(Position(head, 0, 0), np.zeros(1, np.float32))
        if not number % 2:
            self.exporter.digest(head.id.hex(), "00")


def test_checkpoints_for_people_are_written_one_after_another_and_the_newest_always(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def run() -> list[int]:
        exports = Exports(monkeypatch)
        await exports.step(1)
        await asyncio.sleep(0)
        for number in range(2, 9):
            await exports.step(number)
        exports.go.set()
        await exports.close()
        return exports.written

    assert asyncio.run(run()) == [1, 5, 6, 7, 8]


@pytest.mark.parametrize("late", [False, True])
def test_who_is_told_to_leave_waits_for_no_slow_disk(monkeypatch: pytest.MonkeyPatch, late: bool) -> None:
    """Nor who is told it while it waits already, for the run had ended."""

    async def run() -> list[str]:
        exports = Exports(monkeypatch)
        await exports.step(1)
        if late:
            asyncio.get_running_loop().call_later(0.2, exports.told.set)
        else:
            exports.told.set()
        try:
            async with asyncio.timeout(10):
                await exports.close()
        finally:
            exports.go.set()
        return exports.events

    assert asyncio.run(run()) == ["warning"]


def test_the_bootstrap_peer_of_a_listed_run_is_asked_whether_the_node_is_reachable(monkeypatch):
    monkeypatch.setattr(duty, "ReachabilityWatch", watch := Mock(return_value=AsyncMock()))
    admits = {"member", "in my box"}.__contains__
    transport = SimpleNamespace(local_peers=["in my box"], admission=Admission(admits, ["bootstrap"]), passes=None)
    transport.addresses, transport.listening = list, Mock()
    session = SimpleNamespace(transport=transport, manifest=SimpleNamespace(admits=lambda peer, passes: admits(peer)))
    asyncio.run(duty.run(SimpleNamespace(session=session, peers=[Mock()], asks_reachability=True)))
    asked = filter(watch.call_args.args[3], ["member", "in my box", "bootstrap", "stranger"])
    assert list(asked) == ["member", "bootstrap"]


def test_a_stage_in_a_later_phase_asks_for_a_dial_back_under_the_name_that_every_peer_serves():
    base = Mock(open=AsyncMock())
    stage = StageNetwork(ScopedTransport(base, "phase/ab/")).stage(1)
    for protocol in (reachability.PROTOCOL, "reduce/1"):
        asyncio.run(stage.open("peer", protocol, timeout=1))
    assert [call.args[1] for call in base.open.call_args_list] == ["dialback/1", "phase/ab/stage/1/reduce/1"]
