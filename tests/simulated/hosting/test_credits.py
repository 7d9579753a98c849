"""Exports, ``verify`` and the leaderboard credit the same peers after changes, a rewind, a departure and a restart."""

import asyncio
import contextlib
import math
import shutil
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from atoll.bootstrap.observer import observer
from atoll.bootstrap.observer.checkpoint_command import CheckpointCommand, CommandOptions
from atoll.bootstrap.peer.archive import keep_manifest
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import read_model_table
from atoll.node.reporting.wording.exit_summary import exit_summary
from atoll.node.runtime import peer_runner
from atoll.node.runtime.contributors import whole_checkpoint
from atoll.node.runtime.duties import divergence
from atoll.node.runtime.options import ObserverOptions
from atoll.organiser.exports.saved_weights import read_weights
from atoll.protocol.base.event_log import EVENT_FILE, EventLog
from atoll.protocol.base.units import format_count
from atoll.protocol.chains.transports import chain_transports
from atoll.protocol.engine.peer import Peer, PeerConfig
from atoll.protocol.membership.names import serve_names
from atoll.protocol.phases.disks import FolderDisks, store_folder
from atoll.protocol.phases.follower import PhaseFollower
from atoll.protocol.storage.store import Store
from atoll.protocol.watch import credit_keeper
from atoll.protocol.watch.credit_keeper import ask_credits
from atoll.protocol.watch.credits import CREDITS_FILE, Credits, Ledger, read_credits
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.transition import sign_transition
from tests.support.manifests import new_manifest

from ...real.harness import text_folder
from ...sim.signer import FastSigner
from ..island import SimulatedIsland
from ..steered import SIGNER
from ..support.downloads import MODEL, download
from ..support.served_run import ServedRun, simulated_signatures  # noqa: F401
from ..tickets import OWNER

pytestmark = pytest.mark.slow


def initial(chain):
    return spec_of(read_model_table(chain.model)).initial()


class CreditedRun(ServedRun):
    """Every peer has a state folder on disk and keeps its credits. Node ``pN`` holds stage N modulo their number."""

    keeps_credits = True

    async def _follow(self, name, transport):
        signer, folder = FastSigner(transport.peer_id), self.folder if name == "archive" else self.node(name)
        await serve_names(transport, folder, lambda peer: True)
        if name == "archive":
            return await super()._follow(name, transport)
        folder.mkdir(parents=True, exist_ok=True)
        keep_manifest(folder, self.manifest)
        self.tasks[name] = asyncio.current_task()
        async with self.join(name, transport, FolderDisks(folder)) as run:
            follower = PhaseFollower(run.gossip, signer, run.disks, initial=initial)
            return await follower.run(partial(self._train, name, follower))

    async def _train(self, name, follower, phase, transport):
        chain = phase.manifest.chains[int(name[1:]) % len(phase.manifest.chains)]
        folder = self.node(name) / store_folder(chain)
        with contextlib.closing(Store.open(folder, chain.run_id, chain.layout, start=chain.start)) as store:
            peer = Peer(
                transport=chain_transports(transport, phase.manifest)[chain.index],
                signer=FastSigner(transport.peer_id),
                manifest=chain,
                store=store,
                theta0=await follower.prepare(chain, store),
                events=partial(self._log_digest, name, chain),
                island=SimulatedIsland(chain.state.parameters, step_time=0.1),
                config=PeerConfig(name=name, linger=math.inf),
            )
            await self._attend(name, follower, peer)

    def _log_digest(self, name, chain, event, /, **fields):
        if event == "digest":
            with contextlib.closing(EventLog(self.node(name) / EVENT_FILE)) as log:
                log.write(event, **chain.event_fields, **fields)

    def node(self, name):
        return self.folder.with_name("nodes") / name

    async def leave(self, name):
        self.tasks.pop(name).cancel()
        await asyncio.sleep(5)
        self.crash(name)

    async def set(self, **changes):
        bases, phase = (await self.points()).bases, self.log.newest
        settings = phase.manifest.replace(**changes)
        transition = phase.next_transition("set", bases, now=self.network.loop.time(), settings=settings)
        await self.publish(sign_transition(transition, SIGNER), ["archive"])

    def play(self, main):
        async def whole():
            try:
                await main()
            finally:
                for name in list(self.tasks):
                    await self.leave(name)

        super().play(whole)


@pytest.fixture
def make_run(tmp_path, monkeypatch):
    async def inline(function):
        return function()

    monkeypatch.setattr(credit_keeper, "run_in_thread", inline)
    monkeypatch.setattr("atoll.node.runtime.fetching.model_download.run_in_thread", inline)
    monkeypatch.setattr("atoll.node.runtime.session_phases.on_signals", lambda stop: contextlib.nullcontext())
    monkeypatch.setattr("atoll.node.runtime.session_phases.gc.collect", int)

    def make(stages):
        first = new_manifest(
            data=text_folder(tmp_path / "text"),
            model=MODEL | {"layers": 2},
            batch=4,
            rounds=10**5,
            codec="float32",
            round={"inner_steps": 50, "quorum": 1},
            state={"checkpoint_every": 8},
            stages={"count": stages},
        )
        (tmp_path / "archive").mkdir()
        run = CreditedRun(tmp_path / "archive", first, nodes=stages + 1)
        run.tasks = {}
        return run

    return make


def on_card(found):
    provenance = found.provenance
    assert provenance.uncredited == 0
    return {peer: (name, provenance.credits[peer]) for peer, name in provenance.contributors.items()}


@pytest.mark.long
@pytest.mark.parametrize("stages", [1, 2])
def test_every_source_credits_those_who_left_and_exports_the_same_model(make_run, stages):
    run, left, late, exports = make_run(stages), f"p{stages}", f"p{2 * stages}", []

    async def compare():
        exports[:] = read_weights(run.folder), await download(run)
        assert not isinstance(exports[1], Exception), exports[1]
        assert exports[0].metadata == exports[1].metadata
        assert exports[0].params.tobytes() == exports[1].params.tobytes()
        assert on_card(exports[0]) == on_card(exports[1])

    async def main():
        await run.train(4)
        await run.leave(left)
        early = (await run.points()).bases
        await run.train(2)
        await run.set(outer={"lr": 0.3})
        await run.train(2)
        await run.start_from("rewind", early)
        await run.train(5)
        await asyncio.sleep(120)  # The record of the node that has left expires.
        await run.stop_archive()
        (run.folder / CREDITS_FILE).unlink()
        run.restart("archive")
        run.add(late)
        await run.train(4)
        await asyncio.gather(*map(run.leave, list(run.tasks)))
        await asyncio.sleep(10)  # Their records may still show a step that the archive lacks.
        await compare()
        for name in (late, "p1")[:stages]:
            run.restart(name)
        await run.train(exports[0].metadata.outer_step + 1 - max(run.outer_step(), run.log.newest.outer_step))
        await run.start_from("pause", (await run.points()).bases)
        await asyncio.sleep(30)
        await compare()

    run.play(main)
    verified, expected = run.verified(), Counter()
    assert verified.exit_code(complete=True) == 0
    for stage in getattr(verified, "stages", [verified]):
        expected += stage.report.contributors
    names = {run.hosts[name].peer_id: name for name in (*(f"p{number}" for number in range(stages)), left, late)}
    expected = {peer: (name, expected[peer]) for peer, name in names.items()}
    assert on_card(exports[0]) == expected
    assert {row["peer"]: (row["name"], row["tokens"]) for row in verified.to_json()["credits"]} == expected
    for folder in (run.folder, run.node(late)):
        saved = read_credits(folder)
        assert saved.covers(stages)
        assert {peer: credit[:2] for peer, credit in saved.contributors().items()} == expected
    for name in ("p0", left):
        shutil.rmtree(run.node(name))
    assert on_card(read_weights(run.node(late).parent)) == expected


@pytest.mark.long
@pytest.mark.parametrize("stages", [1, 2])
def test_on_checkpoint_gets_a_credited_model_after_a_change_and_at_a_stop(make_run, monkeypatch, stages):
    run, seen = make_run(stages), []

    class Command(CheckpointCommand):
        async def _run_all(self):
            while self._waiting is not None:
                (whole, phase, _), self._waiting = self._waiting, None
                seen.append((phase.number, await whole_checkpoint(self._session, phase, whole, [run.peer])))

    async def observe(session):
        session.transport.listening, session.transport.seed_status = list, dict
        session.transport.is_relay_full = False
        address = RunAddress(run.manifest.run_id, [f"/ip4/127.0.0.1/tcp/9/p2p/{OWNER.peer_id}"])
        options = ObserverOptions(str(address), every=0)
        await observer.observe(session, options, Command(session, CommandOptions([], 4)))

    async def main():
        await run.train(2)
        observing = asyncio.ensure_future(download(run, observe))
        await run.train(3)
        await run.set(outer={"lr": 0.3})
        await run.train(4)
        await run.until(lambda: run.outer_step() % 4 == 2, 100)
        await run.start_from("stop", (await run.points()).bases)
        await observing

    monkeypatch.setattr(observer, "prepare_kernels", lambda *_, **__: None)
    monkeypatch.setattr(peer_runner, "on_signals", lambda stop: contextlib.nullcontext())
    for module in (observer, divergence):
        monkeypatch.setattr(module, "run_in_thread", credit_keeper.run_in_thread)
    run.play(main)
    final = read_weights(run.folder)
    assert {number for number, _ in seen} == {0, 1, 2}
    assert (seen[-1][1].metadata, on_card(seen[-1][1])) == (final.metadata, on_card(final))
    assert not any(found.provenance.uncredited for _, found in seen)


@pytest.mark.long
def test_a_farewell_counts_over_a_restart_and_a_change_and_names_a_folder_with_the_model(make_run):
    run = make_run(1)

    async def main():
        await run.train(2)
        await run.leave("p1")
        await run.set(budget={"rounds": run.outer_step() + 6})
        run.restart("p1")
        assert await run.until(lambda: run.outer_step() >= run.log.newest.manifest.outer_steps, 300)
        await asyncio.sleep(10)

    run.play(main)
    peer = run.hosts["p1"].peer_id
    final = read_weights(run.folder)
    total, _, command = exit_summary(run.node("p1"), run.log.newest, peer, None, is_interrupted=False)
    assert f"contributed {format_count(final.provenance.credits[peer])} tokens (" in total
    assert command == f"  atoll export {run.node('p1')} -o my-model"
    assert read_weights(run.node("p1")).metadata == final.metadata


def test_only_a_bootstrap_peer_can_lower_what_a_peer_has_counted(make_run):
    run = make_run(1)

    async def boast(transport):
        async def handle(stream):
            await stream.receive()
            await stream.send(encode(replace(whole, counts={"boaster": (whole.tokens, 1)})))
            await asyncio.sleep(1)

        await transport.serve(credit_keeper.PROTOCOL, handle)
        await asyncio.sleep(1000)

    async def ask(bootstrap, transport):
        peer, (tokens, rounds) = next(iter(whole.counts.items()))
        own = Credits({0: replace(whole, counts={peer: (tokens // 2, rounds)})})
        record = SimpleNamespace(
            peer=liar.peer_id, head=whole.place, state="training", reachable=True, run=b"", name=""
        )
        found = await ask_credits(transport, Ledger(None, run.log.phases), own, bootstrap, [record])
        return found.tallies[0].counts.keys()

    async def main():
        nonlocal whole
        await run.train(3)
        whole = read_credits(run.folder).tallies[0]
        liar.run(boast)
        await asyncio.sleep(1)
        assert "boaster" not in await run.visit(partial(ask, []))
        assert await run.visit(partial(ask, [run.peer])) == whole.counts.keys()
        assert await run.visit(partial(ask, [liar.peer_id])) == {"boaster"}

    whole, liar = None, run.network.host("liar")
    run.play(main)
