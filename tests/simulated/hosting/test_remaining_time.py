"""The remaining time on the page, against the time at which a simulated run really ends."""

import asyncio
import contextlib

import pytest

from atoll.bootstrap.monitor.board import Board
from atoll.bootstrap.monitor.history import History
from atoll.protocol.status.poller import Poller
from atoll.protocol.status.service import describe_run
from atoll.protocol.watch.feed import Feed
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..swarm import Swarm, manifest

ROUNDS = 30
OUTAGE = 60.0


class WatchedSwarm(Swarm):
    """Its peers answer a monitor, as nodes do."""

    def __post_init__(self):
        super().__post_init__()
        self.feeds = {}

    def _life(self, name, transport, trains, theta0=None):
        life = super()._life(name, transport, trains, theta0)
        feed = self.feeds[name] = Feed(transport, life.peer.store, lambda peer: True, name=name)
        run = life.peer.run

        async def watched_run():
            await feed.start()
            await run()

        override(life.peer, "run", watched_run)
        return life

    def _event(self, name, event, fields):
        super()._event(name, event, fields)
        if name in self.feeds:
            self.feeds[name].on_event({"event": event, **fields})


@pytest.mark.slow
def test_the_remaining_time_foretells_the_end_and_fits_the_speed_also_just_after_an_outage():
    swarm = WatchedSwarm(manifest(budget={"rounds": ROUNDS}), seed=1, steps={"p0": 0.25, "p1": 0.25})
    swarm.add("p0")
    swarm.add("p1")
    now = swarm.network.loop.time
    boards = []

    async def monitor(transport):
        with contextlib.closing(History(None, "run")) as history:
            boards.append(Board(describe_run(swarm.manifest, "address"), history, clock=transport.wall))
            await Poller(transport, FastSigner(transport.peer_id), swarm.manifest).run(boards[0].apply)

    async def until(condition):
        async with asyncio.timeout(600):
            while not condition(boards[0].view()):
                await asyncio.sleep(0.5)
        return now(), boards[0].view()

    async def main():
        swarm.network.host("monitor").run(monitor)
        await asyncio.sleep(1)
        await until(lambda view: view["outer_step"] >= 10)
        swarm.crash("p1")
        await asyncio.sleep(OUTAGE)
        assert boards[0].view()["eta_seconds"] is None
        swarm.restart("p1")
        visits = [await until(lambda view: view["state"] == "training")]
        visits += [await until(lambda view, step=step: view["outer_step"] >= step) for step in (14, 22)]
        await until(lambda view: swarm.best.outer_step == ROUNDS)
        return visits

    visits = swarm.network.run(main())
    assert swarm.violations == []
    end = swarm.commit_times()[-1]
    for visited_at, view in visits:
        a_round = view["seconds_per_outer_step"]
        tokens_left = view["tokens"] / view["outer_step"] * (ROUNDS - view["outer_step"])
        assert view["eta_seconds"] == pytest.approx(end - visited_at, abs=a_round + 0.1 * (end - visited_at))
        assert view["eta_seconds"] == pytest.approx(tokens_left / view["tokens_per_second"], rel=0.25)
