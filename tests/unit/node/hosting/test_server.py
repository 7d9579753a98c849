"""How ``atoll host`` tells a child that has finished from one that was stopped. The children are stand-ins."""

import asyncio
import contextlib
import json
from types import SimpleNamespace

import pytest

from atoll.node.hosting import server
from atoll.node.hosting.folder import HostFolder
from atoll.node.runtime.session import log_exit
from atoll.protocol.base.errors import ResourceError
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.identity import Ed25519Signer

PEER = Ed25519Signer.from_seed(bytes(32)).peer_id
LOCAL = "/ip4/127.0.0.1/tcp/9"
SERVED = {"address": f"atoll:{'ab' * 32}@{LOCAL}/p2p/{PEER}", "peer": PEER}
FINISHED, STOPPED = {"finished": True}, {"finished": False}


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
        async def running(_, words, output):
            stdout = asyncio.StreamReader()
            stdout.feed_data(json.dumps(SERVED).encode() + b"\n")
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
    with pytest.raises(ResourceError, match="the bootstrap peer was stopped"):
        serve(FINISHED, code=0)


def test_the_server_runs_on_if_the_observer_gets_no_ticket(serve, tmp_path):
    lives, (warning,) = serve(has_tickets=True, key=tmp_path / "lost.key")
    assert (lives, warning.startswith("the observer got no ticket"), "lost.key" in warning) == (0, True, True)


@pytest.mark.parametrize("state", ["running", "stopped"])
def test_a_peer_that_ends_without_a_signal_reports_that_it_has_finished(state):
    event = {}
    log_exit(SimpleNamespace(phase=SimpleNamespace(state=state), event=lambda _, **fields: event.update(fields)))
    assert event["finished"] is True
