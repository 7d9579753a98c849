"""``atoll export`` gives the weights of a steered run's newest phase, from a state folder and from the network."""

from __future__ import annotations

import asyncio
import contextlib
import shutil

import pytest

from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.organiser.drafts.manifest_draft import new_manifest
from atoll.node.organiser.exports.saved_weights import read_weights
from atoll.protocol.base.errors import CheckpointError
from atoll.protocol.diloco.global_state import GlobalState

from ...real.harness import text_folder
from ..support.downloads import MODEL, download
from ..support.served_run import ServedRun, simulated_signatures  # noqa: F401
from ..swarm import start_params

pytestmark = pytest.mark.slow


@pytest.fixture
def run(tmp_path, monkeypatch):
    async def inline(function):
        return function()

    monkeypatch.setattr("atoll.node.runtime.fetching.model_download.aside", inline)
    monkeypatch.setattr("atoll.node.runtime.following.on_signals", lambda stop: contextlib.nullcontext())
    monkeypatch.setattr("atoll.node.runtime.following.gc.collect", int)
    first = new_manifest(
        data=text_folder(tmp_path / "text"),
        model=MODEL,
        batch=4,
        rounds=10**5,
        codec="float32",
        round={"inner_steps": 50},
    )
    initial = start_params(first.state.parameters)
    monkeypatch.setattr(type(spec_of(read_model_table(first.model))), "initial", lambda *_: initial.copy())
    theta0 = GlobalState.fresh(first.layout, initial).digest().hex()
    (tmp_path / "archive").mkdir()
    return ServedRun(tmp_path / "archive", first.replace(state={"theta0": theta0}))


def test_the_newest_phase_is_exported_when_running_rewound_paused_and_stopped(run):
    async def check(step, digest):
        for found in (read_weights(run.folder), await download(run)):
            assert (found.metadata.outer_step, found.metadata.digest) == (step, digest)
            assert found.metadata.run == run.manifest.run_id.hex()
            weights.setdefault(digest, found.params.tobytes())
            assert found.params.tobytes() == weights[digest]

    async def freeze():
        run.crash("p1")  # One node is no quorum.
        await asyncio.sleep(30)

    async def main():
        await run.train(3)
        early = (await run.points(1)).bases
        await run.change("set", outer={"lr": 0.3})
        await run.train(2)
        await freeze()
        peer = run.peers["p0"][0]
        await check(peer.head.outer_step, peer.replica.state.digest().hex())
        await run.start_from("rewind", early)
        await asyncio.sleep(30)
        await check(1, early[0].digest.hex())
        for kind in ("pause", "stop"):
            await run.start_from(kind, early)
            await asyncio.sleep(30)
            await check(1, early[0].digest.hex())
        await run.stop_archive()
        shutil.rmtree(run.folder / "phases" / "bases-0")
        assert read_weights(run.folder).params.tobytes() == weights[early[0].digest.hex()]
        shutil.rmtree(run.folder / "history" / "log")
        shutil.rmtree(run.folder / "store")
        with pytest.raises(CheckpointError, match="continued from outer step 1"):
            read_weights(run.folder)
        run.restart("archive")
        await asyncio.sleep(5)
        assert "no peer has sent the state of outer step 1" in str(await download(run))

    weights = {}
    run.play(main)
    (run.folder / "phases" / "records").unlink()
    with pytest.raises(CheckpointError, match="damaged or incomplete"):
        read_weights(run.folder)
