"""The default output: the progress, one screen of status, and a volunteer's last lines."""

import asyncio
import contextlib
import json
import shlex
import signal
import weakref
from dataclasses import replace
from types import SimpleNamespace

import msgspec
import pytest

from atoll.node.reporting.console import LogStyle
from atoll.node.reporting.wording.exit_summary import exit_summary
from atoll.node.reporting.wording.lines import Wording
from atoll.node.runtime import life
from atoll.node.runtime.options import NodeOptions
from atoll.protocol.base.errors import RunOver, StateError, TicketRefused
from atoll.protocol.base.shutdown import on_signals, run_to_end
from atoll.protocol.base.units import format_progress
from atoll.protocol.membership.ticket_refusals import lapse_of, refusal_of
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.phase_rows import describe_change, describe_consequence
from atoll.protocol.watch.credits import CREDITS_FILE, Place, Tally
from atoll.protocol.watch.links import LinkStatus
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.ticket import LATEST
from tests.simulated.steered import steerable
from tests.simulated.swarm import manifest

from .snapshots import OTHER, PEER, lines, report, snapshot, told

ADDRESS = snapshot().address


def phase_of(**access):
    return Phase.first_of(steerable(manifest(budget={"rounds": 10}), **access))


def store(folder, outer_step, tokens=4000, stage=0):
    folder.mkdir(exist_ok=True)
    tally = Tally(Place.of(bytes(32), GENESIS), outer_step, tokens, {PEER: (1000, 3), OTHER: (3000, 9)})
    (folder / CREDITS_FILE).write_bytes(msgspec.json.encode({stage: tally}))
    (folder / "events.jsonl").write_text(json.dumps({"event": "digest", "outer_step": outer_step}) + "\n")


@pytest.mark.parametrize(
    ("figures", "text"),
    [
        ((0.29, 1.2e9, 302_400), "29.0 % done, 1.2B tokens, 3.5 days left"),
        ((0.99999, None, 0), "99.9 % done, 1 s left"),
        ((1, 5000, 3, "samples"), "100 % done, 5k samples"),
    ],
)
def test_progress_in_words(figures, text):
    assert format_progress(*figures) == text


@pytest.mark.parametrize(("is_verbose", "count"), [(False, 1), (True, 99)])
def test_catching_up_does_not_fill_the_screen(is_verbose, count):
    commits = [(0.0, {"event": "commit", "round": n, "outer_step": n, "took_part": False}) for n in range(1, 100)]
    assert len(lines(commits, is_verbose)) == count


def test_training_alone_is_explained_only_when_it_begins():
    commits = [(0.0, {"event": "commit", "outer_step": step, "lone": step != 3}) for step in (1, 2, 3, 4)]
    assert ["discarded" in line for line in lines(commits, width=200)] == [True, False, False, True]


def test_the_status_of_a_crowd_with_slow_links_fits_a_screen_and_keeps_the_rewind():
    records = tuple(msgspec.structs.replace(snapshot().records[0], peer=f"p{number}") for number in range(60))
    reports = {record.peer: report(link=LinkStatus(share=0.4, slow=True)) for record in records}
    shown = replace(snapshot(), records=records, reports=reports, phase=phase_of(), tokens=9000, restorable=[(0, 4)])
    screen = told(shown, width=80)[0].splitlines()
    assert len(screen) < 24
    assert screen[0] == "40.0 % done, 9k tokens"
    assert "the server can rewind the run to outer steps 0 to 4" in screen
    assert "more messages and 57 more nodes" in screen[-1]


@pytest.mark.parametrize(
    ("access", "held", "source"),
    [
        ({}, 10, ["{folder}"]),
        ({}, 4, [str(ADDRESS)]),
        ({"admit": "ticket"}, 4, ["INVITATION"]),
        ({"admit": "list", "peers": [PEER, OTHER]}, 4, [str(ADDRESS), "--state", "{folder}"]),
    ],
)
def test_the_model_is_exported_from_the_folder_only_if_that_has_the_last_weights(tmp_path, access, held, source):
    folder = tmp_path / "my  node"
    store(folder, held)
    total, _, command = exit_summary(folder, phase_of(**access), PEER, ADDRESS, is_interrupted=False)
    assert ("1k tokens" in total, "25 % of all" in total) == (True, held == 10)
    assert shlex.split(command) == [
        "atoll",
        "export",
        *(word.format(folder=folder) for word in source),
        "-o",
        "my-model",
    ]


def test_under_compose_the_model_is_exported_in_a_container_and_copied_to_the_host(tmp_path, monkeypatch):
    monkeypatch.setenv("ATOLL_COMPOSE_SERVICE", "node-2")
    monkeypatch.setenv("ATOLL_COMPOSE_PROJECT", "trial")
    store(tmp_path, 10)
    *_, command = exit_summary(tmp_path, phase_of(), PEER, ADDRESS, is_interrupted=False)
    compose = "docker compose -p trial -f docker/compose.yaml"
    assert command.strip().split(" && ") == [
        f"{compose} run --rm --no-deps -e TMPDIR=/state node-2 atoll export {tmp_path} -o my-model --force",
        f"{compose} cp node-2:/state/my-model .",
    ]


def test_the_total_includes_the_nodes_of_a_box_and_admits_gaps(tmp_path):
    assert "export" not in str(exit_summary(tmp_path, phase_of(), PEER, ADDRESS, is_interrupted=True))
    store(tmp_path, 4)
    store(tmp_path / "node-1", 4)
    store(tmp_path / "node-2", 4, tokens=5000, stage=1)
    assert "at least 2k tokens" in exit_summary(tmp_path, phase_of(), PEER, ADDRESS, is_interrupted=True)[0]


@pytest.mark.parametrize("error", [None, asyncio.CancelledError, StateError])
def test_a_node_says_farewell_after_its_session_has_closed_unless_it_fails(tmp_path, monkeypatch, capsys, error):
    phase = phase_of()
    folder = tmp_path / "my  node"
    session = SimpleNamespace(manifest=phase.manifest, phase=phase, folder=folder, signer=SimpleNamespace(peer_id=PEER))

    @contextlib.asynccontextmanager
    async def node_session(options, echo):
        yield session
        store(folder, 4 if error else 10)
        if error:
            raise error("the end")

    monkeypatch.setattr(life, "node_session", node_session)
    monkeypatch.setattr(life, "_build_node", lambda *_: SimpleNamespace(run=lambda _: asyncio.sleep(0)))
    with pytest.raises(error) if error else contextlib.nullcontext():
        asyncio.run(life.run_node(NodeOptions(str(ADDRESS), device="cpu", log=LogStyle.plain)))
    said = capsys.readouterr().out
    assert said.endswith(f"\n  atoll export '{folder}' -o my-model\n") == (error is not StateError)
    assert ("joins the run again" in said) == (error is asyncio.CancelledError)


def test_a_node_that_loses_its_seat_queues_again_and_still_hears_a_signal(tmp_path, monkeypatch, capsys):
    phase = phase_of()
    session = SimpleNamespace(
        manifest=phase.manifest, phase=phase, folder=tmp_path, signer=SimpleNamespace(peer_id=PEER)
    )
    errors = [lapse_of(phase.manifest)]

    @contextlib.asynccontextmanager
    async def node_session(options, echo):
        yield session
        if errors:
            with on_signals(lambda: None):  # As a node that trains does.
                raise errors.pop()
        signal.raise_signal(signal.SIGINT)
        await asyncio.sleep(30)

    monkeypatch.setattr(life, "node_session", node_session)
    monkeypatch.setattr(life, "_build_node", lambda *_: SimpleNamespace(run=lambda _: asyncio.sleep(0)))
    options = NodeOptions(str(ADDRESS), device="cpu", log=LogStyle.plain)
    assert run_to_end(life.run_node(options)) == 130
    said = capsys.readouterr().out
    assert (said.count("lost its admission"), said.count("joins the run again")) == (1, 1)

    errors.append(refusal_of("missing", phase.manifest, None))
    with pytest.raises(TicketRefused):
        run_to_end(life.run_node(options))


def test_a_node_that_waits_in_line_again_has_freed_its_model(tmp_path, monkeypatch):
    phase = phase_of()
    session = SimpleNamespace(
        manifest=phase.manifest, phase=phase, folder=tmp_path, signer=SimpleNamespace(peer_id=PEER)
    )
    nodes = weakref.WeakSet()
    held_at_each_start = []

    class Node:
        def __init__(self, *_):
            self.cycle = self
            nodes.add(self)

        async def run(self, loop):
            raise lapse_of(phase.manifest)

    @contextlib.asynccontextmanager
    async def node_session(options, echo):
        held_at_each_start.append(len(nodes))
        if len(held_at_each_start) == 2:
            raise RunOver("the run has finished")
        yield session

    monkeypatch.setattr(life, "node_session", node_session)
    monkeypatch.setattr(life, "_build_node", Node)
    assert run_to_end(life.run_node(NodeOptions(str(ADDRESS), device="cpu", log=LogStyle.plain))) == 0
    assert held_at_each_start == [0, 0]


@pytest.mark.parametrize(
    ("key", "text"), [("round.every", "round length: 1 -> 2"), ("round.max_lease", None), ("inner.schedule_done", None)]
)
def test_a_preview_has_no_key_that_nobody_has_typed(key, text):
    assert describe_consequence(key, {"before": 1, "after": 2}) == text


def test_a_share_of_the_schedule_is_rounded():
    key = "inner.schedule_done"
    assert describe_change(key, {"before": 1 / 3, "after": 0.5}) == f"{key}: 0.3333 -> 0.5"


@pytest.mark.parametrize("is_verbose", [False, True])
@pytest.mark.parametrize(
    ("names", "shown"),
    [(["observer", "archive"], ["observer", "server"]), (["archive", "bootstrap"], ["archive", "server"])],
)
def test_status_calls_only_the_runs_server_the_server(names, shown, is_verbose):
    records = [
        msgspec.structs.replace(record, name=name) for record, name in zip(snapshot().records, names, strict=True)
    ]
    text, fields = told(replace(snapshot(), records=tuple(records)), is_verbose=is_verbose)
    assert [line.split()[0] for line in text.splitlines()[-2:]] == shown
    assert [peer["name"] for peer in fields["peers"]] == names


def test_before_the_first_round_a_node_shows_its_steps_and_the_time_to_that_round():
    wording = Wording()
    wording.note({"event": "start", "rounds": 100})
    event = {"event": "progress", "state": "training", "outer_step": 0, "run_tokens": 0, "steps": 12}
    assert wording.line(event | {"round_eta": 45.2}) == "12 steps taken, first round in about 45 s: training"
    assert wording.line(event | {"round_eta": None}) == "12 steps taken for the first round: training"
    assert wording.line(event | {"outer_step": 1, "run_tokens": 900}) == "1.0 % done, 900 tokens: training"


@pytest.mark.parametrize(
    ("event", "line"),
    [
        ({"event": "looking", "run": "ab" * 32}, "looking for the run"),
        ({"event": "ticket", "ticket": "b318", "t": 0, "expires": LATEST}, None),
        (
            {"event": "ticket", "ticket": "b318", "t": 0, "expires": 3 * 86400},
            "this node's invitation expires in 3 days",
        ),
        ({"event": "start", "run_name": "run", "device": "cpu"}, "this node joins the run on cpu"),
        ({"event": "start", "run_name": "reef", "name": "ada", "device": "cpu"}, "ada joins the run reef on cpu"),
    ],
)
def test_the_first_lines_name_no_id(event, line):
    assert Wording().line(event) == line
