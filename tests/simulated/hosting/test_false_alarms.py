"""What the page says while the nodes follow a change, while a slow observer works, and after a new link."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from atoll.bootstrap.monitor.board import Board
from atoll.bootstrap.monitor.history import History
from atoll.bootstrap.observer import observer
from atoll.bootstrap.observer.best_keeper import BestKeeper
from atoll.protocol.base.disk import MemoryDisk
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.status.poller import Poller
from atoll.protocol.status.service import describe_run, old_links_of
from atoll.protocol.storage.store import Store
from atoll.protocol.watch.feed import Feed
from atoll.protocol.wire.private_link import PrivateLink, new_secret

from ...sim.signer import FastSigner
from ..steered import SteeredRun, steerable
from ..support.steered_runs import reach
from ..swarm import manifest
from ..tickets import BOOTSTRAP, OWNER, SECOND, TicketSwarm, with_tickets

LOADING = 12.0
EVALUATING = 90.0
"""The seconds for which a node loads a phase, and the observer evaluates a model."""
RESUME = "atoll run resume ADDRESS --key owner.key"


class WatchedRun(SteeredRun):
    """Its peers answer a monitor as nodes do. The one named ``archive`` stands for the observer."""

    def __init__(self, rounds=1000, data=None):
        super().__init__(steerable(manifest(budget={"rounds": rounds}).replace(data=data or {})))
        self.feeds, self.views = {}, []

    async def _follow(self, name, transport):
        is_observer = name == "archive"
        store = Store(MemoryDisk(), self.manifest.run_id, self.manifest.layout)
        feed = Feed(transport, store, lambda peer: True, name=name, is_observer=is_observer, evaluates=is_observer)
        self.feeds[name] = feed
        await feed.start()
        return await super()._follow(name, transport)

    async def _prepare(self, follower, disks, chain):
        await asyncio.sleep(LOADING if chain.phase else 0)
        return await super()._prepare(follower, disks, chain)

    async def _attend(self, name, follower, peer):
        self.feeds[name].report_on(0, peer.store, peer.manifest.phase)
        await super()._attend(name, follower, peer)

    def _note(self, name, event, /, **fields):
        super()._note(name, event, **fields)
        self.feeds[name].on_event({"event": event, **fields})

    def watch(self, main, *names):
        """Run ``main`` beside a monitor, which hears of each change three seconds after its publication."""
        log = PhaseLog(self.manifest, FastSigner("monitor"))

        async def monitor(transport):
            board = Board(describe_run(self.manifest, "ADDRESS"), history, clock=transport.wall)
            poller = Poller(transport, FastSigner(transport.peer_id), self.manifest, phases=log)

            def on_update(update):
                update.run = describe_run(poller.manifest, "ADDRESS")
                board.apply(update)
                self.views.append(board.view())
                if self.changes[-1][0] + 3 < self.network.loop.time():
                    log.load(self.log.dump())

            await poller.run(on_update)

        async def whole():
            self.network.host("monitor").run(monitor)
            await reach(self, 3)
            await main()

        for name in names:
            self.add(name, **({"peer_id": SECOND.peer_id} if name == "c" else {}))  # Only a real id can be banned.
        with contextlib.closing(History(None, "run")) as history:
            self.network.run(whole())
        assert self.violations == []


@pytest.mark.parametrize("change", ["set", "ban", "rewind"])
def test_nodes_that_follow_a_change_have_not_left(change):
    run = WatchedRun()

    async def main():
        await asyncio.sleep(5)
        run.views.clear()
        if change == "ban":
            phase = await run.change("set", access={"banned": [run.hosts["c"].peer_id]})
            run.crash("c")
        else:
            phase = await run.change(change, outer={"lr": 0.4})
        await reach(run, phase.outer_step + 2, without=["c"] if change == "ban" else [])
        await asyncio.sleep(5)

    run.watch(main, "a", "b", "c")
    assert [view["standstill"] for view in run.views if view["standstill"]] == []
    assert [view["just_left"] for view in run.views if view["just_left"]] == []
    assert any(view["next_round"].startswith("The nodes are following a change") for view in run.views)
    assert (run.views[-1]["state"], run.views[-1]["nodes"]) == ("training", 2 if change == "ban" else 3)


def test_a_node_that_dies_during_a_change_is_still_missed():
    run = WatchedRun()

    async def main():
        await run.change("set", outer={"lr": 0.4})
        await asyncio.sleep(5)
        run.crash("b")
        await asyncio.sleep(40)

    run.watch(main, "a", "b")
    assert [node["name"] for node in run.views[-1]["standstill"]["left"]] == ["b"]


def slow_observer(run, monkeypatch, *jobs):
    """Return the real observer of the peer ``archive``, with an evaluator that takes long and reads no data."""

    async def base_model(session, phase):
        return SimpleNamespace(params=np.zeros(1), position=phase.bases[0])

    async def start_evaluator(self):
        await asyncio.sleep(EVALUATING)
        return SimpleNamespace(loss=lambda params: 1.0, drift=lambda params: None)

    async def call(work):
        return work()

    replaced = {
        "base_model": base_model,
        "run_in_thread": call,
        "fetch_model_files": lambda *_: asyncio.sleep(0),
        "open_data": lambda *_: contextlib.nullcontext(),
        "_answering": lambda session: SimpleNamespace(answer=lambda *_, **__: None),
    }
    for name, value in replaced.items():
        monkeypatch.setattr(observer, name, value)
    monkeypatch.setattr(observer._Observer, "_start_evaluator", start_evaluator)
    session = SimpleNamespace(
        manifest=run.manifest,
        phase=run.log.newest,
        bootstrap=list,
        event=lambda event, **fields: run._note("archive", event, **fields),
    )
    options = SimpleNamespace(every=1, device="cpu", timeout=1.0, data_cache=None, threads=1)
    return observer._Observer(session, options, jobs)


def verdicts_of(run):
    return list(dict.fromkeys(view["verdict"]["text"] for view in run.views if view["verdict"]))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_changed_in_pause", [False, True])
def test_the_last_step_of_a_stopped_run_is_evaluated_and_it_can_be_resumed(is_changed_in_pause, monkeypatch, tmp_path):
    run = WatchedRun()

    async def main():
        for step, loss in enumerate([5.0, 4.0]):
            run._note("archive", "evaluation", outer_step=step, val_loss=loss)
        await reach(run, 8)
        await run.change("pause")
        if is_changed_in_pause:
            await run.change("set", outer={"lr": 0.4})
        await run.change("stop")
        await asyncio.sleep(3)
        stopped = run.log.newest  # An observer that starts now has this manifest, under which nothing was trained.
        keeper = BestKeeper(SimpleNamespace(folder=tmp_path, phase=stopped, manifest=stopped.manifest))
        monkeypatch.setattr(keeper, "offer", Mock())
        await slow_observer(run, monkeypatch, keeper).on_idle(stopped)
        keeper.offer.assert_called_once()
        await asyncio.sleep(5)

    run.watch(main, "a", "b", "archive")
    last_step = run.log.newest.outer_step
    pending, final = verdicts_of(run)
    assert pending.startswith(f"The evaluation of outer step {last_step} is still running.")
    assert f"from 5 before training to 1 at outer step {last_step}." in final
    assert {view["verdict"]["command"] for view in run.views if view["verdict"]} == {RESUME}


def test_a_run_that_holds_out_nothing_waits_for_no_evaluation():
    run = WatchedRun(rounds=6, data={"too_small": True})

    async def main():
        await reach(run, 6)
        await asyncio.sleep(10)

    run.watch(main, "a", "b", "archive")
    assert run.views[-1]["verdict"] is not None
    assert not any(view["evaluating"] for view in run.views)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("does_finish", [True, False])
def test_a_finished_run_is_judged_only_when_its_observer_is_done_or_gone(does_finish):
    run = WatchedRun(rounds=6)

    async def main():
        run._note("archive", "evaluation", outer_step=0, val_loss=5.0)
        await reach(run, 6)
        await asyncio.sleep(EVALUATING)
        assert verdicts_of(run) == ["The evaluation of outer step 6 is still running."]
        if does_finish:
            run._note("archive", "evaluation", outer_step=6, val_loss=1.0)
        else:
            run.crash("archive")
        await asyncio.sleep(30)

    run.watch(main, "a", "b", "archive")
    view = run.views[-1]
    assert (view["evaluating"], view["verdict"]["trend"]) == (False, "falling" if does_finish else "unknown")


def test_a_server_knows_which_nodes_a_new_link_has_shut_out():
    swarm = TicketSwarm(with_tickets(manifest()))
    run_id = swarm.manifest.run_id
    old, new = (PrivateLink.sign(new_secret(), run_id, OWNER, [BOOTSTRAP.peer_id], issued) for issued in (100, 200))
    invited = swarm.issue()

    async def main():
        await asyncio.sleep(1)
        server = swarm.admissions["bootstrap"]
        server.add(old.issue)
        for name, invitation in {"ada": old.invitation(run_id), "invited": invited}.items():
            swarm.invitations[name] = invitation
            swarm.add(name)
        await asyncio.sleep(10)
        before = old_links_of(server)
        server.add(new.issue)
        swarm.revoke(old.invitation(run_id))
        return before, old_links_of(server)

    before, after = swarm.network.run(main())
    assert (before.replaced_at, before.nodes) == ((), frozenset())
    assert (after.replaced_at, after.nodes) == ((200,), {swarm.hosts["ada"].peer_id})
