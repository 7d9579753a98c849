"""A node's console, ``atoll status`` and the page word a run's progress alike, also after changes."""

import asyncio
import contextlib
import re
from itertools import pairwise
from types import SimpleNamespace

import pytest

from atoll.bootstrap.monitor.board import Board
from atoll.bootstrap.monitor.history import History
from atoll.node.reporting.wording.lines import Wording
from atoll.node.runtime.duties import forecast
from atoll.node.runtime.duties.progress import ProgressReporter
from atoll.organiser.steering.changes import Change
from atoll.protocol.status.poller import Poller
from atoll.protocol.status.service import describe_run
from atoll.protocol.watch.outlook import Outlook, serve_outlook

from ..steered import SIGNER
from ..support.terminal import no_daemon_threads, play  # noqa: F401
from ..support.threads import no_threads  # noqa: F401
from ..swarm import manifest

pytestmark = pytest.mark.slow

JARGON = re.compile(r"\b(phase|head|anchor|fragment|round \d+|(round|inner|outer|budget)\.\w+)\b")


def console_of(run, name):
    wording = Wording()
    wording.note({"event": "start", "rounds": run.manifest.outer_steps})
    lines = []
    for _, who, kind, fields in run.events:
        if who == name and kind != "seal":
            wording.note({"event": kind, **fields})
            lines.append(wording.line({"event": kind, **fields}))
    return list(filter(None, lines))


def test_shorter_rounds_do_not_set_the_progress_back():
    async def scenario(terminal):
        run = terminal.run
        await terminal.open()
        board = Board(describe_run(run.manifest, "address"), History(None, "run"), clock=run.network.loop.time)
        poller = Poller(terminal.client.transport, SIGNER, run.manifest, phases=terminal.client._log)
        polling = asyncio.create_task(poller.run(board.apply))
        await terminal.reach(4)
        changed = await terminal.do("set", Change.read(["round.every=1000"]))
        assert changed["changes"]["budget.rounds"]["after"] > 100
        await terminal.reach(changed["outer_step"] + 3)
        running = (await terminal.status())[1]
        await terminal.do("pause")
        paused = (await terminal.status())[1]
        lines = console_of(terminal.run, "p0")
        rounds = [line.partition(":")[0] for line in lines if "averaged by" in line]
        percentages = [float(line.split()[0]) for line in rounds]
        assert all(0 < after - before <= 2.5 for before, after in pairwise(percentages))
        assert running.splitlines()[0] in rounds
        assert paused.partition(":")[0] in rounds[-2:]
        assert not JARGON.search("\n".join([*lines, running, paused]))
        await asyncio.sleep(10)
        polling.cancel()
        with contextlib.closing(board.history):
            assert board.view()["progress"] == paused.partition(":")[0]

    play(manifest(round={"by": "tokens", "every": 4000, "grace": 0}, budget={"rounds": 40}), scenario)


def test_a_node_takes_the_time_left_from_the_servers_forecast_of_its_phase():
    async def scenario(terminal):
        await terminal.reach(1)
        server = terminal.client.transport
        outlook = Outlook(phase=0, time=100.0, end=90_100.0)
        await serve_outlook(server, lambda: outlook, bool)
        (peer,) = terminal.run.peers["p0"]
        gossip = SimpleNamespace(transport=peer.transport, bootstrap=[server.peer_id])
        event = {}
        session = SimpleNamespace(
            transport=SimpleNamespace(now=peer.transport.now, bytes_sent=0, bytes_received=0),
            manifest=peer.manifest,
            follows_page=False,
            phase_context=SimpleNamespace(follower=SimpleNamespace(gossip=gossip)),
            event=lambda _, **fields: event.update(fields),
        )
        reporter = ProgressReporter(session)
        following = asyncio.create_task(forecast.run(SimpleNamespace(session=session, reporter=reporter)))
        await asyncio.sleep(5)
        reporter.log_progress([peer])
        assert event["eta"] == pytest.approx(89_995, abs=1)
        assert event["run_tokens"] == peer.replica.position.tokens > 0
        assert event["round_eta"] == pytest.approx((100 - event["steps"]) * event["step_time"], abs=2.5)
        outlook = Outlook(phase=1, time=100.0, end=90_100.0)
        await asyncio.sleep(forecast.FORECAST_EVERY)
        reporter.log_progress([peer])
        following.cancel()
        assert (event["eta"], peer.finished) == (None, False)

    play(manifest(round={"inner_steps": 100}, budget={"rounds": 40}), scenario, nodes=2)
