"""What ``atoll status`` and the web page show, in plain runs and in runs with stages."""

import asyncio
import io
import math

import msgspec
import pytest
from rich.console import Console

from atoll.bootstrap.monitor.board import Board
from atoll.bootstrap.monitor.history import History
from atoll.cli.output.status import render
from atoll.node.lookup.run_client import RunClient
from atoll.node.lookup.snapshot import Snapshot, with_stages
from atoll.node.reporting.transfers import describe_link
from atoll.protocol.base.errors import NetworkError
from atoll.protocol.chains.census import Census
from atoll.protocol.phases.log import PhaseLog
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.poller import Poller
from atoll.protocol.status.service import describe_run
from atoll.protocol.watch.feed import Feed
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.anchor import Anchor
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import dht_key

from ...sim.signer import FastSigner
from ..lanes import StagedRun, staged_manifest
from ..support.peer_records import SEED, records_of
from ..support.slow_links import LINK, shaped
from ..support.staged_runs import ONE_LANE, play, reach
from ..support.threads import no_threads  # noqa: F401
from ..swarm import Swarm, manifest


class WatchedRun(StagedRun):
    """A run whose nodes serve ``watch/1``."""

    def __init__(self, manifest):
        super().__init__(manifest)
        self.feeds = {}

    async def _volunteer(self, name, transport, pinned):
        feed = self.feeds[name] = Feed(transport, None, lambda peer: True)
        feed.on_event({"event": "start", "name": name, "device": "cpu"})
        await feed.start()
        await super()._volunteer(name, transport, pinned)

    def _arguments(self, name, transport, manifest):
        arguments = super()._arguments(name, transport, manifest)
        self.feeds[name].report_on(manifest.index, arguments["store"])
        return arguments

    def _on_event(self, event):
        super()._on_event(event)
        self.feeds[event.name].on_event({"event": event.kind, "stage": event.stage, **event.fields})


def start_page(network, manifest):
    """Start a monitor, and return its board and a list that receives its poller."""
    board = Board(describe_run(manifest, "address"), History(None, "run"), clock=network.loop.time)
    pollers = []

    async def monitor(transport):
        pollers.append(Poller(transport, FastSigner(transport.peer_id), manifest))
        await pollers[0].run(board.apply)

    network.host("monitor").run(monitor)
    return board, pollers


def test_the_page_shows_devices_credit_aborted_rounds_and_divergence_of_every_stage():
    run = WatchedRun(staged_manifest(**ONE_LANE))

    async def scenario():
        run.add_lanes(1)
        board, _ = start_page(run.network, run.manifest)
        await reach(run, 3)
        for stage in range(3):
            run.feeds[f"a{stage}"].on_event({"event": "void", "stage": stage, "round": 900, "reason": "late"})
        run.feeds["a2"].on_event({"event": "diverged", "reason": "the loss rose"})
        await asyncio.sleep(4)
        view = board.view()
        peers = {(row["name"], row["stage"], row["device"], row["outer_step"] >= 3) for row in view["peers"]}
        assert peers == {(f"a{stage}", stage, "CPU", True) for stage in range(3)}
        assert {row["name"] for row in view["leaderboard"]} == {"a0", "a1", "a2"}
        aborted = {row["reason"] for row in view["rounds"] if row["round"] == 900}
        assert aborted == {"late", "stage 1: late", "stage 2: late"}
        assert view["diverged_peers"] == 1
        assert board.history._db.execute("SELECT count(seconds) FROM commits2").fetchone()[0] > 0, "from watch/1"

    play(run, scenario)


def test_the_page_follows_stages_whose_nodes_serve_only_sync():
    run = StagedRun(staged_manifest(**ONE_LANE))

    async def scenario():
        run.add_lanes(1)
        board, _ = start_page(run.network, run.manifest)
        assert await run.until(lambda: board.view()["outer_step"] >= 2, 120) < math.inf
        assert board.view()["outer_step"] <= min(run.outer_steps())
        assert await run.until(lambda: board.view()["contributor_count"] == 3, 30) < math.inf

    play(run, scenario)


@pytest.mark.slow
def test_the_page_has_rounds_without_watch_and_can_switch_to_other_chains():
    swarm = Swarm(manifest(budget={"rounds": 1000}), seed=1)
    swarm.add("p0")
    swarm.add("p1")

    async def main():
        board, pollers = start_page(swarm.network, manifest(budget={"rounds": 999}))
        await asyncio.sleep(30)
        assert swarm.commits
        assert board.view()["peers"] == board.view()["rounds"] == []
        pollers[0].follow(Phase.first_of(swarm.manifest))
        await asyncio.sleep(25)
        assert {row["name"] for row in board.view()["leaderboard"]} == {"p0", "p1"}
        assert bytes.fromhex(board.history.commits(1)[0]["id"]) in swarm.commits

    swarm.network.run(main())
    assert swarm.violations == []


@pytest.mark.long_after(1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("pace", "words"), [("majority", "% of its work is averaged"), ("slowest", "the link of this node sets the pace")]
)
def test_a_slow_uplink_is_named_on_the_page_and_in_its_terminal(pace, words):
    swarm = shaped((LINK / 8, LINK), is_declared=True, pace=pace)

    async def main():
        await asyncio.sleep(45)
        for name in "abcd":
            feed = Feed(swarm.life(name).peer.transport, swarm.life(name).peer.store, lambda peer: True)
            feed.on_event({"event": "start", "name": name, "device": "cpu"})
            feed.on_event({"event": "state", "state": "training"})
            events = [fields for _, who, fields in swarm.named("link") if who == name]
            feed.on_event(link := {"event": "link", "peer": swarm.hosts[name].peer_id, **events[-1]})
            await feed.start()
            assert (words in (describe_link(link) or "")) == (name == "d")
        board, _ = start_page(swarm.network, swarm.manifest)
        await asyncio.sleep(8)
        return board.view()

    view = swarm.network.run(main())
    slow = next(row for row in view["peers"] if row["name"] == "d")
    assert slow["upload"] <= LINK / 8
    if pace == "majority":
        assert (view["slow_nodes"], view["pace_setter"], slow["slow"]) == (1, None, True)
        assert slow["averaged_share"] < 0.5
        assert slow["needed_upload"] > slow["upload"]
    else:
        assert (view["slow_nodes"], view["pace_setter"]["name"]) == (0, "d")


def test_status_reports_for_the_whole_run_what_it_finds_in_the_stages():
    run = StagedRun(staged_manifest(**ONE_LANE))

    async def status(transport):
        await transport.dht.publish(dht_key(run.manifest.chains[2].run_id, 0), b"no record", 60)
        client = RunClient(RunAddress(run.manifest.run_id, [SEED]), transport, FastSigner(transport.peer_id))
        client._manifest = run.manifest
        client._log = PhaseLog(run.manifest, client.signer)  # These peers do not serve the phases.
        fields = (await client.read(1.0)).to_json(transport.wall())  # No bootstrap peer has a record.
        assert fields["lone_commits"] == max(stage["lone_commits"] for stage in fields["stages"]) > 0
        assert [fields["refused"], *(stage["refused"] for stage in fields["stages"])] == [1, 0, 0, 1]
        for stage in range(3):
            run.network.hosts[f"a{stage}"].crash()
        await asyncio.sleep(200)
        with pytest.raises(NetworkError, match="nobody in run"):
            await client.read(0.0)

    async def scenario():
        run.add_lanes(1)
        await reach(run, 3)
        await asyncio.sleep(10)
        await run.network.host("status").run(status)

    play(run, scenario)


def test_the_summary_of_stages_names_offenders_the_anchor_and_bootstrap_peers_and_admits_what_is_unknown():
    run = staged_manifest(2)
    address, row = RunAddress(run.run_id, [SEED]), {"peer": "x"}

    def summary(*stages):
        whole = Snapshot(address, tuple(records_of(run, GENESIS, "seed")), 0, lone=0, offenders=[])
        return with_stages(whole, tuple(Snapshot(address, (), 0, **one) for one in stages), Census(run, [(), ()], 0.0))

    def anchor(step):
        fields = dict.fromkeys(Anchor.__struct_fields__, 0)
        return Anchor(**fields | {"head": msgspec.structs.replace(GENESIS, outer_step=step)})

    found = summary({"anchor": anchor(5)}, {"lone": 2, "offenders": [row], "anchor": anchor(4)})
    assert (found.lone, found.offenders, found.anchor) == (2, [row], anchor(4))
    unknown = summary({"lone": 0, "offenders": [], "anchor": anchor(5)}, {})
    assert (unknown.lone, unknown.offenders, unknown.anchor) == (None, None, None)
    console = Console(file=io.StringIO(), width=200)
    console.print(render(summary({}, {}), 0.0))
    assert "seed" in console.file.getvalue()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("is_killed", [True, False])
def test_the_page_drops_a_killed_node_like_the_nodes_but_not_one_that_only_it_cannot_reach(is_killed):
    run = WatchedRun(staged_manifest(**ONE_LANE))

    async def main():
        board, _ = start_page(run.network, run.manifest)
        for name in "abc":
            run.add(name)
        await reach(run, 2)
        assert board.view()["nodes"] == 3
        if is_killed:
            run.network.hosts["b"].crash()
        else:
            run.network.cut(["b"], ["monitor"])
        await asyncio.sleep(run.manifest.round.silence + 3 if is_killed else 30)
        assert board.view()["nodes"] == 3 - is_killed

    run.network.run(main())
