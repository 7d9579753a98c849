"""What a false date, pace or clock can make the owner sign, and who is told the outlook."""

import asyncio
import contextlib
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from atoll.bootstrap.peer.server_watch import ServerWatch
from atoll.organiser.expiry import DAY, Pace
from atoll.organiser.steering.changes import Change
from atoll.organiser.steering.extension import propose_extension
from atoll.organiser.steering.more_time import propose_more_time
from atoll.organiser.tuning.commands import SETTLING_ROUNDS, examine
from atoll.organiser.tuning.goal import Goal
from atoll.protocol.base.errors import NetworkError, TransportError, UsageError
from atoll.protocol.membership.clock_skew import serve_clock
from atoll.protocol.status.attendance.record import DATE_FILE
from atoll.protocol.status.options import WatchOptions
from atoll.protocol.status.sources import Sources
from atoll.protocol.watch import page_texts
from atoll.protocol.watch.outlook import Outlook, ask_outlook, serve_outlook
from atoll.protocol.wire.requests import ask
from atoll.protocol.wire.ticket import format_time
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..steered import SIGNER
from ..support.surveyed import serving_reports
from ..support.terminal import NOTHING, no_daemon_threads, play  # noqa: F401
from ..support.threads import no_threads  # noqa: F401
from ..swarm import manifest
from ..tickets import BOOTSTRAP

RULES = {"nodes": 3, "max_group": 3, "quorum": 2, "by": "tokens", "every": 1920, "grace": 0.0}
RUN = manifest(round=RULES, inner={"batch": 4}, model={"context": 8}, budget={"rounds": 40, "by": "tokens"})
TEN_ROUNDS_A_DAY = 10 * 1920 / DAY


class Server:
    """States ``outlook``, which a test may replace."""

    def __init__(self, terminal, name="server", peer_id=BOOTSTRAP.peer_id):
        self.outlook = None
        terminal.run.network.host(name, peer_id=peer_id).run(self._serve)

    async def _serve(self, transport):
        await serve_outlook(transport, lambda: self.outlook, bool)
        await asyncio.Event().wait()


async def start(terminal, *settings, days=1, permitted_days=2):
    """Let the server tune the run, and return it with its date so many ``days`` ahead."""
    server = Server(terminal)
    await terminal.reach(1)
    now = round(terminal.client.wall())
    permission = [f"tuning.server={BOOTSTRAP.peer_id}", f"tuning.expires={now + permitted_days * DAY:.0f}"]
    await terminal.do("set", Change.read([*permission, *settings]))
    date = now + days * DAY
    server.outlook = Outlook(1, now, date, date, date, mean_speed=TEN_ROUNDS_A_DAY, is_tuned=True)
    return server


async def add_a_week(terminal):
    return await propose_more_time(await terminal.open(), NOTHING, 7 * DAY)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize(("permitted_days", "days"), [(2, 3), (2, 18000), (-1, 18000)])
def test_a_date_beyond_the_signed_ones_is_refused(permitted_days, days):
    async def scenario(terminal):
        server = await start(terminal, days=days, permitted_days=permitted_days)
        with pytest.raises(UsageError, match="what you have signed supports none after"):
            await add_a_week(terminal)
        date = round(server.outlook.until)
        await terminal.do("set", Change.read([f"tuning.until={date}"]))
        server.outlook = replace(server.outlook, phase=2)
        assert (await add_a_week(terminal)).settings.tuning.until == date + 7 * DAY

    play(RUN, scenario)


def test_the_permission_grows_only_with_the_added_time_and_the_preview_has_the_dates():
    async def scenario(terminal):
        server = await start(terminal, days=2)
        proposal = await add_a_week(terminal)
        expires = proposal.settings.tuning.expires
        assert expires - proposal.phase.manifest.tuning.expires == pytest.approx(1.5 * 7 * DAY, abs=1)
        preview = "\n".join(proposal.describe())
        assert f"its server states that it was {format_time(server.outlook.until)}" in preview
        assert f"times until {format_time(expires)}" in preview

    play(RUN, scenario)


def test_a_date_before_the_signed_one_is_pointed_out():
    async def scenario(terminal):
        await start(terminal, f"tuning.until={terminal.client.wall() + 30 * DAY:.0f}")
        assert any("earlier than the one that you signed" in text for text in (await add_a_week(terminal)).warnings)

    play(RUN, scenario)


def test_a_run_whose_budget_the_owner_has_fixed_gets_no_date():
    async def scenario(terminal):
        await start(terminal, "tuning.keep=budget.rounds")
        proposal = await add_a_week(terminal)
        assert proposal.settings.tuning == proposal.phase.manifest.tuning

    play(RUN, scenario)


def test_the_outlook_of_another_phase_does_not_count():
    async def scenario(terminal):
        server = await start(terminal)
        current = server.outlook
        server.outlook = replace(current, phase=0, until=current.until - 1000)
        with pytest.raises(NetworkError, match="for change 0 of the run, and the newest is change 1"):
            await add_a_week(terminal)
        assert (await propose_extension(await terminal.open(), NOTHING, rounds=5)).fields["predicted_end"] is None

        adding = asyncio.create_task(add_a_week(terminal))
        await asyncio.sleep(4)
        server.outlook = current
        assert (await adding).fields["until"] == current.until + 7 * DAY

    play(RUN, scenario)


def test_another_server_does_not_speak_for_the_one_that_tunes(monkeypatch):
    async def scenario(terminal):
        other = Server(terminal, "other", "sim-other")
        server = await start(terminal)
        other.outlook = replace(server.outlook, until=server.outlook.time)
        monkeypatch.setattr(type(terminal.client), "bootstrap", ["sim-other", BOOTSTRAP.peer_id])
        terminal.client.key = SIGNER
        assert await terminal.client.outlook() == server.outlook

    play(RUN, scenario)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("liar", "max_tokens", "rounds"), [("server", 0, 640), ("nodes", 0, 640), ("server", 1920000, 1000)]
)
def test_a_false_pace_cannot_raise_the_budget_at_will(monkeypatch, liar, max_tokens, rounds):
    monkeypatch.setattr("atoll.organiser.steering.more_time.measure_pace", AsyncMock(return_value=Pace(1, 1e-320)))

    async def scenario(terminal):
        server = await start(terminal, f"tuning.max_tokens={max_tokens}")
        server.outlook = replace(server.outlook, mean_speed=1e4) if liar == "server" else None
        proposal = await add_a_week(terminal)
        assert proposal.settings.budget.rounds == rounds
        assert any("the pace is unsigned" in warning for warning in proposal.warnings)

    play(RUN, scenario)


@pytest.mark.slow
def test_a_tuning_bounds_the_servers_mean_speed_and_names_it(monkeypatch):
    monkeypatch.setattr("atoll.organiser.tuning.commands.run_in_thread", asyncio.to_thread)

    async def scenario(terminal):
        Server(terminal).outlook = Outlook(0, 0.0, mean_speed=1e20)
        await terminal.reach(SETTLING_ROUNDS + 3)
        await terminal.open()
        verdict, _ = await examine(terminal.client, Path("unused"), 5.0, goal=Goal(until=terminal.client.wall() + DAY))
        assert "a mean speed of 16 times the present one, on the server's word" in verdict.lines[-1]

    with serving_reports():
        play(RUN, scenario)


@pytest.mark.parametrize(("key", "days", "moved"), [(SIGNER, 9000, 0), (SIGNER, 0.5, 0.5), (None, 9000, 9000)])
def test_peers_cannot_move_the_clock_of_a_command_with_a_key_far(capsys, key, days, moved):
    async def scenario(terminal):
        liars = [terminal.run.network.host(name, clock_offset=days * DAY) for name in ("one", "two")]
        for liar in liars:
            await liar.run(serve_clock)
        client = terminal.client
        override(client.transport, "contacts", lambda: [liar.peer_id for liar in liars])
        client.key = key
        before = client.wall()
        await client._ask_time()
        assert client.wall() - before == pytest.approx(moved * DAY, abs=10)
        assert ("too much to believe" in capsys.readouterr().err) == (not moved)

    play(RUN, scenario, nodes=0)


def test_an_access_list_keeps_the_outlook_and_the_texts_from_strangers(tmp_path, monkeypatch):
    monkeypatch.setattr("atoll.protocol.rules.tables.access_section.check_peer_id", str)
    monkeypatch.setattr(ServerWatch, "_supervise", lambda *_: asyncio.sleep(0))
    (tmp_path / DATE_FILE).write_text("{}")
    outlook = Outlook(0, 1.0)
    server = FastSigner(BOOTSTRAP.peer_id)

    async def answers(transport):
        texts = None
        with contextlib.suppress(TransportError):
            texts = await ask(transport, server.peer_id, page_texts.PROTOCOL, None, bytes, limit=1000, timeout=2)
        return await ask_outlook(transport, [server.peer_id]), texts is not None

    async def scenario(terminal):
        run, client = terminal.run, terminal.client

        async def serve(transport):
            watch = ServerWatch(WatchOptions())
            watch._outlook = outlook
            sources = Sources(transport, server, run.manifest, tmp_path, lambda: terminal.address)
            async with watch.watching(sources, print):
                await asyncio.Event().wait()

        run.network.host("server", peer_id=server.peer_id).run(serve)
        await asyncio.sleep(1)
        assert await run.network.host("listed").run(answers) == (outlook, True)
        for key, expected in ((None, None), (FastSigner("sim-listed"), None), (SIGNER, outlook)):
            client.key = key
            assert await client.outlook() == expected
        assert await run.network.host("stranger").run(answers) == (None, False)
        assert await run.network.host("key", peer_id=SIGNER.peer_id).run(answers) == (outlook, False)

    play(RUN, scenario, nodes=0, admit="list", peers=["sim-listed", "sim-p0", "sim-p1"])
