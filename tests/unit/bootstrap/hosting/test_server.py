"""How ``atoll host`` tells a child that has finished from one that was stopped. The children are stand-ins."""

import asyncio
import contextlib
import json
from types import SimpleNamespace

import pytest

from atoll.bootstrap.hosting import server
from atoll.bootstrap.hosting.folder import HostFolder
from atoll.node.runtime.session import log_exit
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.identity import Ed25519Signer

PEER = Ed25519Signer.from_seed(bytes(32)).peer_id
LOCAL = "/ip4/127.0.0.1/tcp/9"
SERVED = {"address": f"atoll:{'ab' * 32}@{LOCAL}/p2p/{PEER}", "peer": PEER}
FINISHED, STOPPED = {"finished": True}, {"finished": False}
EVENTS = [
    {"event": "ticket", "ticket": "3f9a", "expires": 3e8},
    {"event": "start", "rounds": 8},
    {"event": "progress", "state": "observing", "peers": 0},
    {"event": "commit", "members": ["x" * 100_000]},
    {"event": "evaluation", "outer_step": 2, "val_loss": 1.5},
    {"event": "published", "outer_step": 2, "url": "hub/model"},
    {"event": "rest", "state": "lacking data", "reason": "no peer has it", "step": "asked"},
    {"event": "warning", "message": "--publish has failed"},
    {"event": "exit", "code": 0, "finished": True},
]
OUTPUT = "".join(f"{json.dumps(event)}\n" for event in EVENTS).encode() + b"atoll: error: no disk\n"


@pytest.fixture
def serve(tmp_path, monkeypatch):
    """Return a function that serves until the host waits for an extension, and returns the observers and warnings.

    Each observer logs the next of ``exits``, unless that is None, and exits with code 0.
    """

    def serve(*exits, earlier=None, code=4, **fields):
        lives, warnings, is_idle = [], [], asyncio.Event()

        def log(event):
            with (tmp_path / "observer" / "events.jsonl").open("a") as file:
                file.write(json.dumps({"t": len(lives), "event": "exit", "code": 0} | event) + "\n")

        async def observe():
            lives.append(exits[len(lives)])
            if lives[-1] is not None:
                log(lives[-1])
            return 0

        async def bootstrap():
            await is_idle.wait()
            return code

        async def until(condition):
            if not condition():
                is_idle.set()
                await asyncio.Future()

        @contextlib.asynccontextmanager
        async def running(_, words, output, errors=None, niceness=0):
            stdout = asyncio.StreamReader()
            if words[0] == "bootstrap":
                stdout.feed_data(json.dumps(SERVED).encode() + b"\n")
            else:
                stdout.feed_data(OUTPUT)
            stdout.feed_eof()
            yield SimpleNamespace(stdout=stdout, wait={"observe": observe, "bootstrap": bootstrap}[words[0]])

        (tmp_path / "observer").mkdir()
        if earlier:
            log(earlier)
        monkeypatch.setattr(server, "_running", running)
        monkeypatch.setattr(server, "_until", until)
        monkeypatch.setattr(server, "RESTART_AFTER", (0.001, 1.0))
        fields = {"has_tickets": False, "key": None} | fields
        given = server.Server(HostFolder(tmp_path), [], [], {}, Multiaddr.parse(LOCAL), **fields)
        assert asyncio.run(asyncio.wait_for(server.serve(given, lambda _: None, warnings.append), 30)) == code
        return len(lives), warnings

    return serve


def test_an_observer_that_was_stopped_starts_again_until_it_has_finished(serve):
    lives, warnings = serve(STOPPED, None, FINISHED)
    assert lives == 3
    assert [warning.partition(".")[0] for warning in warnings] == ["the observer was stopped by another process"] * 2


def test_the_report_of_an_earlier_observer_does_not_count(serve):
    assert serve(None, FINISHED, earlier=FINISHED)[0] == 2


def test_a_bootstrap_peer_that_was_stopped_is_a_failure(serve):
    with pytest.raises(ResourceError, match="the server's main process was stopped"):
        serve(FINISHED, code=0)


def test_the_server_runs_on_if_the_observer_gets_no_ticket(serve, tmp_path):
    lives, (warning,) = serve(has_tickets=True, key=tmp_path / "lost.key")
    assert (lives, warning.startswith("the observer got no invitation"), "lost.key" in warning) == (0, True, True)


@pytest.mark.parametrize("state", ["running", "stopped"])
def test_a_peer_that_ends_without_a_signal_reports_that_it_has_finished(state):
    event = {}
    log_exit(
        SimpleNamespace(phase=SimpleNamespace(state=state, number=3), event=lambda _, **fields: event.update(fields))
    )
    assert (event["finished"], event["last_phase"]) == (True, 3)


def test_the_organiser_sees_only_the_observers_results_and_failures_under_its_name(serve, capsys):
    serve(FINISHED)
    assert [line.partition(" ")[2] for line in capsys.readouterr().err.splitlines()] == [
        "25.0 % done: held-out loss 1.5000 (step 2)",
        "25.0 % done: uploaded to hub/model (step 2)",
        "observer: now lacking data: no peer has it",
        "observer: warning: --publish has failed",
        "observer: error: no disk",
    ]


@pytest.mark.parametrize(
    ("kinds", "last_phase", "is_needed"),
    [
        ([], 0, False),  # Only the run's end or an announcement was written.
        (["stop"], 1, False),
        (["stop"], 0, False),
        (["pause", "rewind", "stop"], 3, False),
        (["extend"], 1, False),
        (["extend"], 0, True),
        (["stop", "resume"], 1, True),
        (["stop", "rewind"], 1, True),
    ],
)
def test_a_finished_observer_returns_only_if_the_run_goes_on(tmp_path, monkeypatch, kinds, last_phase, is_needed):
    new_work = server._NewWork(HostFolder(tmp_path))
    transitions = [None, *(SimpleNamespace(kind=kind) for kind in kinds)]
    log = SimpleNamespace(phases=[SimpleNamespace(transition=transition) for transition in transitions])
    monkeypatch.setattr(server, "load_signed", lambda _: None)
    monkeypatch.setattr(server.PhaseLog, "read", lambda *_: log)
    for folder in (server.FOLDER, "observer"):
        (tmp_path / folder).mkdir()
    (tmp_path / server.FOLDER / server.FILE).touch()
    (tmp_path / "observer" / "events.jsonl").write_text(json.dumps({"event": "exit", "last_phase": last_phase}) + "\n")
    assert new_work.has_come() is is_needed


def test_a_finished_observer_returns_for_prompts_that_it_has_not_answered(tmp_path):
    new_work = server._NewWork(HostFolder(tmp_path))
    (tmp_path / "observer").mkdir()
    (tmp_path / "observer" / server.PROMPTS_FILE).touch()
    assert new_work.has_come()
    (tmp_path / "observer" / server.ANSWERS_FILE).touch()
    assert not new_work.has_come()
