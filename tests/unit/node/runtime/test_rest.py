"""The reasons for which a node rests, and the commands that give them."""

import asyncio
import contextlib
import json
import time
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from atoll.__main__ import run
from atoll.node.reporting.console import ConsoleEcho, LogStyle
from atoll.node.runtime import owner_limits
from atoll.node.runtime.options import NodeOptions
from atoll.node.runtime.own_pc.giving_way import GivingWay
from atoll.node.runtime.owner_limits import OwnerLimits
from atoll.node.runtime.rest import Rest, RestRequested
from atoll.protocol.base.errors import UsageError
from atoll.protocol.rules.cost import Load
from atoll.protocol.status.attendance.hours import read_node_hours
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS, Member, Partition, Roster
from tests.support.manifests import new_manifest

ADDRESS = f"atoll:{'ab' * 32}@/ip4/127.0.0.1/tcp/1/p2p/{Ed25519Signer.from_seed(bytes(32)).peer_id}"
MODEL = {"width": 16, "heads": 2, "kv_heads": 2, "ffn": 32, "layers": 1, "context": 8}


@pytest.fixture
def start(small_corpus, tmp_path):
    """Start the limits of a new process on the same state folder."""
    manifest = new_manifest(data=small_corpus, model=MODEL)

    def start(source="text", **options):
        events, transport = [], SimpleNamespace(bytes_sent=0, bytes_received=0)
        session = SimpleNamespace(
            folder=tmp_path,
            manifest=manifest,
            transport=transport,
            data=SimpleNamespace(source=source),
            event=lambda event, **fields: events.append(fields),
            chains=[],
        )
        rest = Rest(session)
        limits = OwnerLimits(session, NodeOptions(ADDRESS, **options), rest)
        return SimpleNamespace(limits=limits, rest=rest, transport=transport, events=events, session=session)

    return start


def reasons_at(node, monkeypatch, when):
    monkeypatch.setattr(owner_limits.time, "localtime", lambda: time.strptime(when, "%Y-%m-%d %H:%M"))
    node.limits.poll()
    return list(node.rest.reasons)


@pytest.mark.parametrize(
    ("text", "count"),
    [
        ("22:00-07:00", 540),
        ("0-24", 1440),
        ("9-12, 13:30-14", 210),
        ("9-5", 1200),
        ("2 2 : 01 - 7", 539),
        ("23:59-0:01", 2),
        pytest.param(",".join(f"{hour:02}:{m}0-{hour:02}:{m}1" for hour in range(24) for m in (0, 3)), 48, id="long"),
    ],
)
def test_hours_of_the_day_cover_their_minutes(text, count):
    hours = read_node_hours(text)
    assert sum(hours.includes(0, *divmod(minute, 60)) for minute in range(1440)) == count


@pytest.mark.parametrize("text", ["night", "7-7", "24-3", "22:60-7", "1-25", ",", "٢-٣"])
def test_other_hours_are_refused(text):
    with pytest.raises(UsageError, match=r"^--hours: .*22:00-07:00"):
        read_node_hours(text)


@pytest.mark.parametrize(
    ("text", "inside", "outside"),
    [
        ("10pm-7am", "01 06:59", "01 07:00"),
        ("sat,sun", "05 00:00", "04 23:59"),
        ("mon-fri 9-17", "04 09:00", "05 09:00"),
        ("sun 22-02", "07 01:59", "06 01:59"),
    ],
)
def test_a_node_keeps_the_hours_that_an_organiser_can_expect(start, monkeypatch, text, inside, outside):
    """The first of January 2030 is a Tuesday."""
    node = start(hours=text)
    assert reasons_at(node, monkeypatch, f"2030-01-{inside}") == []
    assert reasons_at(node, monkeypatch, f"2030-01-{outside}") == ["hours"]


@pytest.mark.parametrize(("day", "reasons"), [("2030-01-01", ["hours"]), ("2030-07-01", [])])
def test_hours_follow_their_zone_and_its_summer_time(start, monkeypatch, day, reasons):
    now = datetime.fromisoformat(f"{day} 16:30").replace(tzinfo=UTC)
    monkeypatch.setattr(owner_limits, "datetime", SimpleNamespace(now=now.astimezone))
    assert reasons_at(start(hours="18-23 Europe/Berlin"), monkeypatch, f"{day} 16:30") == reasons


@pytest.mark.parametrize(("text", "count"), [("9-5", 1), ("sat 9:00-5", 1), ("09-05", 0), ("9am-5", 0), ("22-7", 0)])
def test_unclear_hours_get_a_warning_that_says_how_they_were_read(tmp_path, monkeypatch, capsys, text, count):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert run(["node", ADDRESS, "--hours", text, "--service", "systemd"]) == 0
    run(["plan", "--expected-hours", text, "--days", "never"])  # The error spares the planning.
    assert capsys.readouterr().err.count("09:00 until 05:00 on the next day, which is 20 hours") == 2 * count


@pytest.mark.parametrize(
    ("time_of_day", "reasons"), [("08:14", ["hours"]), ("08:15", []), ("17:44", []), ("17:45", ["hours"])]
)
def test_hours_begin_and_end_on_the_minute(start, monkeypatch, time_of_day, reasons):
    assert reasons_at(start(hours="08:15-17:45"), monkeypatch, f"2030-01-01 {time_of_day}") == reasons


@pytest.mark.parametrize(("box_size", "reasons"), [(1, []), (3, []), (4, ["traffic"])])
def test_the_nodes_of_a_box_share_the_traffic_cap(start, monkeypatch, box_size, reasons):
    """250 MB count as 275 MB on the line, which is less than a third of the cap and more than a quarter."""
    node = start(max_traffic=10**9, box_size=box_size)
    node.transport.bytes_sent = 250_000_000
    assert reasons_at(node, monkeypatch, "2030-01-30 12:00") == reasons


def test_a_node_trains_only_when_no_reason_is_left(start, tmp_path, monkeypatch):
    node = start(hours="22:00-07:00")
    assert reasons_at(node, monkeypatch, "2030-01-01 06:59") == []
    assert reasons_at(node, monkeypatch, "2030-01-01 07:00") == ["hours"]
    node.rest._log_step("left")
    (tmp_path / "paused").touch()
    assert reasons_at(node, monkeypatch, "2030-01-01 22:00") == ["owner"]
    (tmp_path / "paused").unlink()
    assert reasons_at(node, monkeypatch, "2030-01-01 22:01") == []
    assert [(event["state"], event["step"]) for event in node.events][-2:] == [("paused", "left"), ("", "over")]


def test_the_traffic_of_a_month_adds_up_across_restarts(start, monkeypatch):
    async def stop(node):
        task = asyncio.create_task(node.limits.run())
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])

    first = start(max_traffic=10**9)
    first.transport.bytes_sent = 500_000_000
    assert reasons_at(first, monkeypatch, "2030-01-30 12:00") == []
    asyncio.run(stop(first))
    second = start(max_traffic=10**9)
    assert reasons_at(second, monkeypatch, "2030-01-31 12:00") == []
    second.transport.bytes_received = 409_090_000  # The cap is not reached, but another round would exceed it.
    assert reasons_at(second, monkeypatch, "2030-01-31 13:00") == ["traffic"]
    assert reasons_at(second, monkeypatch, "2030-02-01 00:00") == []
    assert "does not count" in start("hub", max_traffic=10**9).events[0]["message"]


@pytest.mark.parametrize(("peer", "reasons"), [("0", ["traffic"]), ("1", [])], ids=["open-port", "behind-nat"])
def test_a_node_that_averages_for_the_others_keeps_more_of_its_cap_in_reserve(start, monkeypatch, peer, reasons):
    manifest = start().session.manifest
    members = [Member(str(number), bytes(16), 1, 1, 0, 0.0, 0.0, number == 0) for number in range(12)]
    seal = Roster(
        bytes(32), 1, 0, GENESIS, "0", bytes(16), members, [Partition(0, 0, manifest.layout.count)], False, 60.0
    )
    commit = SimpleNamespace(body=SimpleNamespace(roster=seal, chunks=[b""]))
    store = SimpleNamespace(seen=SimpleNamespace(id=b"head"), commit=lambda _: commit)
    load = Load.of(manifest.layout.wire(0), manifest.codec.format, members)
    # The only reducer exchanges the fragment with eleven others, so this cap is just too small for its last rounds.
    node = start(max_traffic=round(11 * (load.contribution + load.average) * (manifest.round.fragments + 1)))
    node.session.chains.append(SimpleNamespace(manifest=manifest, store=store, transport=SimpleNamespace(peer_id=peer)))
    assert reasons_at(node, monkeypatch, "2030-01-30 12:00") == reasons
    node.session.chains.clear()  # A node that rests closes its chain.
    assert reasons_at(node, monkeypatch, "2030-01-30 12:01") == reasons
    assert reasons_at(node, monkeypatch, "2030-02-01 00:00") == []


def test_a_reason_interrupts_the_start_of_a_trainer(start):
    async def main():
        rest = start().rest
        asyncio.get_running_loop().call_soon(rest.set, "owner", "a game")
        async with rest.cancel_on_rest():
            await asyncio.sleep(60)

    with pytest.raises(RestRequested):
        asyncio.run(main())


def test_the_commands_find_the_nodes_of_this_machine(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert run(["pause"]) == 6
    assert "--state" in capsys.readouterr().err
    node, observer = tmp_path / "atoll" / ("ab" * 6), tmp_path / "atoll" / f"observer-{'ab' * 6}"
    for folder in (node, node / "node-1", observer):
        folder.mkdir(parents=True)
        (folder / "events.jsonl").touch()
    assert run(["pause", "--json"]) == 0
    assert json.loads(capsys.readouterr().out) == {"nodes": {str(node): "not running"}}
    assert {path.parent for path in tmp_path.rglob("paused")} == {node, node / "node-1"}
    assert run(["resume", ADDRESS]) == 0
    assert not list(tmp_path.rglob("paused"))


def test_a_pause_that_cannot_work_says_so(tmp_path, monkeypatch, capsys):
    assert run(["pause", "--state", str(tmp_path / ("x" * 300))]) == 6
    (tmp_path / "events.jsonl").touch()
    monkeypatch.setattr("atoll.cli.commands.pause.CONFIRM_WITHIN", 0.0)
    monkeypatch.setattr("atoll.protocol.base.file_lock.is_locked", lambda path: True)
    assert run(["pause", "--state", str(tmp_path)]) == 0
    assert "may be in a long step" in capsys.readouterr().err


def test_a_user_unit_repeats_the_command(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("ATOLL_THREADS", "2")
    options = ["--hours", "22-7", "--max-traffic", "1TB", "--data", "a $b%", "--name", "", "--compile"]
    assert run(["node", ADDRESS, *options, "--service", "systemd"]) == 0
    assert "systemctl --user restart atoll-node-abababababab " in capsys.readouterr().out
    (unit,) = tmp_path.glob("systemd/user/*.service")
    (line,) = [line for line in unit.read_text().splitlines() if line.startswith("ExecStart=")]
    words = '"--name=" "--threads=2" "--data=a $$b%%" "--compile" "--hours=22-7" "--max-traffic=1000.0" "--"'
    assert line.endswith(f'"node" {words} "{ADDRESS}"')
    assert unit.stat().st_mode & 0o077 == 0
    for folder in ("first", "second", "first"):
        assert run(["node", ADDRESS, "--state", str(tmp_path / folder), "--service", "systemd"]) == 0
    assert len(list(unit.parent.glob("*.service"))) == 3


def test_the_advice_about_nat_appears_once(capsys):
    echo = ConsoleEcho(LogStyle.plain)
    for is_reachable in (False, False, True, False):
        echo({"t": 0, "event": "reachable", "reachable": is_reachable, "ports": [1]})
    shown = capsys.readouterr().out
    assert (shown.count("forward it in the router"), shown.count("cannot open connections")) == (1, 2)


def test_a_paused_node_does_not_say_that_it_trains(capsys):
    echo = ConsoleEcho(LogStyle.plain)
    for state, step in (("paused", "freed"), ("", "over")):
        echo({"t": 0, "event": "rest", "state": state, "reason": state, "step": step})
        echo({"t": 0, "event": "state", "state": "training"})
        assert ("now training" in capsys.readouterr().out) == (step == "over")


def test_a_pause_after_a_withdrawn_one_is_not_confirmed_early(start):
    node = start()
    node.rest.set("owner", "paused")
    node.rest.set("owner", "")
    node.rest._log_step("freed")
    node.rest.set("owner", "paused")
    assert node.events[-1]["step"] == "asked"


@pytest.mark.parametrize("wrong", ["2030-02-01 00:00", "1970-01-01 00:00"])
def test_a_clock_that_visits_another_month_does_not_reset_the_traffic(start, monkeypatch, wrong):
    node = start(max_traffic=10**9)
    node.transport.bytes_sent = 10**9
    assert reasons_at(node, monkeypatch, "2030-01-30 12:00") == ["traffic"]
    reasons_at(node, monkeypatch, wrong)
    assert reasons_at(node, monkeypatch, "2030-01-30 12:01") == ["traffic"]
    assert reasons_at(node, monkeypatch, "2030-02-01 00:00") == []


def test_a_node_stays_off_the_network_for_as_long_as_its_cap_holds(start, monkeypatch):
    node, switched = start(), asyncio.Queue()

    @contextlib.asynccontextmanager
    async def switched_off():
        switched.put_nowait("off")
        yield
        switched.put_nowait("on")

    async def main():
        node.rest.set("traffic", "the cap")
        task = asyncio.create_task(node.rest._save_traffic())
        assert await asyncio.wait_for(switched.get(), 10) == "off"
        node.rest.set("traffic", "")
        assert await asyncio.wait_for(switched.get(), 10) == "on"
        task.cancel()

    node.transport.switched_off = switched_off
    monkeypatch.setattr("atoll.node.runtime.rest.ONLINE_FOR", 0.01)
    asyncio.run(main())


def log_in(folder, *events):
    folder.mkdir(parents=True)
    lines = [json.dumps({"t": 1.0 + number} | event) + "\n" for number, event in enumerate(events)]
    (folder / "events.jsonl").write_text("".join(lines))


def test_resume_names_what_keeps_a_node_paused(tmp_path, monkeypatch, capsys):
    log_in(tmp_path / "node", {"event": "rest", "state": "paused", "reason": "it trains only at night", "step": "left"})
    monkeypatch.setattr("atoll.protocol.base.file_lock.is_locked", lambda path: True)
    assert run(["resume", "--state", str(tmp_path / "node")]) == 0
    assert capsys.readouterr().out.endswith("node: paused: it trains only at night\n")


def test_status_finds_the_local_nodes_and_says_which_run_has_finished(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert run(["status"]) == 2
    for name, is_finished in (("ab" * 6, True), ("cd" * 6, False)):
        log_in(tmp_path / "atoll" / name, {"event": "exit", "code": 0, "finished": is_finished})
    assert run(["status"]) == 0
    first, _, second = capsys.readouterr().out.partition("cd" * 6)
    assert ("the run has finished" in first, "the run has finished" in second) == (True, False)
    assert run(["status", "--json"]) == 0
    assert [node["finished"] for node in json.loads(capsys.readouterr().out)["nodes"].values()] == [True, False]


def test_only_this_machine_learns_for_which_program_a_node_rests(start, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(GivingWay, "poll", lambda self: "secret.exe is running")
    node = start(pause_for=("secret.exe",))
    node.limits.poll()
    (event,) = node.events
    assert [key for key, value in event.items() if "secret" in value] == ["detail"]
    assert owner_limits.why_resting(node.limits._options, node.session.manifest, tmp_path) == event["reason"]
    log_in(tmp_path / "node", {"event": "rest"} | event)
    monkeypatch.setattr("atoll.protocol.base.file_lock.is_locked", lambda path: True)
    for command in ("status", "resume"):
        assert run([command, "--state", str(tmp_path / "node")]) == 0
        assert "paused: secret.exe is running" in capsys.readouterr().out
