"""The observer of ``atoll host``, in a run with tickets."""

import os
import signal

import pytest

from atoll.node.monitor.events import read_events
from tests.support.hosting import SMALL, free_port

from ..harness import LEAVE, Process, place

pytestmark = [pytest.mark.real, pytest.mark.slow]


def test_the_observer_restarts_after_sigterm(tmp_path):
    def logged(kind):
        return [event for event in read_events(host.state / "observer" / "events.jsonl") if event["event"] == kind]

    server = "--public-name", "127.0.0.1", "--listen", f"127.0.0.1:{free_port()}", "--http", "off", "--json"
    observer = "--observer", "--on-checkpoint", "true"  # With private data, it needs no torch.
    with place(tmp_path) as here:
        words = ["host", *SMALL, "--data", "private", "--admit", "ticket", *server, *observer]
        host = Process(here, "host", [*words, "--state", str(tmp_path / "host")])
        os.kill(host.wait("the observer", lambda: logged("start"))[0]["pid"], signal.SIGTERM)
        host.wait("another observer", lambda: logged("start")[1:])
        assert (logged("exit")[0]["code"], logged("exit")[0].get("finished", False)) == (0, False)
        host.signal(signal.SIGTERM)
        assert host.ended(LEAVE) == 0
        assert host.err.read_text().count("It restarts") == 1
