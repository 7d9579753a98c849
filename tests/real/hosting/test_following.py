"""Two CPU nodes with --follow, one started as its service would be, go from an owner's first run to the second."""

import json
import shlex
import signal
import sys
import time
from pathlib import Path

import pytest

from atoll.node.reporting.events import last_event, read_events
from atoll.protocol.base.event_log import EVENT_FILE
from tests.support.hosting import corpus, free_port, small_run

from .. import harness
from ..harness import LEAVE, START, Process, place
from .owner_commands import atoll

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.cold,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]


@pytest.mark.timeout(900)
def test_nodes_follow_their_owner_through_two_runs(tmp_path, monkeypatch):
    def succeed(*words):
        done = atoll(here, *words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def host(name, *words):
        server = Process(here, name, ["host", *words, "--no-observer", "--json"], home / name)
        return server, json.loads(server.wait("its address", server.out.read_text, 3 * START))

    def newest(folder, event):
        return last_event(folder / EVENT_FILE, [event])

    def has_both(folder):
        return len(newest(folder, "commit").get("contributors", ())) == 2

    def is_waiting(node, folder):
        return newest(folder, "rest").get("state") == "waiting" and not node.below()

    def traffic(folder):
        return sum(int(line.split()[1]) for line in (folder / "traffic").read_text().splitlines())

    monkeypatch.setattr(harness, "STATE_HOME", tmp_path / "state")
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    home = tmp_path / "state" / "atoll"
    url = f"http://127.0.0.1:{free_port()}"
    plan = [*small_run(), "--nodes", "2"]
    first_data = corpus(tmp_path / "corpus")
    second_data = tmp_path / "other.jsonl"
    second_data.write_text("\n".join(json.dumps({"text": f"{i} squared is {i * i}"}) for i in range(20_000)))
    ports = "--listen", f"127.0.0.1:{free_port()}", "--http", url.removeprefix("http://")
    joining = ["node", url, "--follow", "--device", "cpu", "--threads", "1"]

    with place(tmp_path) as here:
        server, first = host("host", *plan, "--data", first_data, "--public-name", "127.0.0.1", *ports)
        succeed(*joining, "--service", "systemd")
        (unit,) = (tmp_path / "config").rglob("*.service")
        words = shlex.split(unit.read_text().partition("ExecStart=")[2].splitlines()[0])
        folder = home / first["run_id"][:12]
        service = Process(here, "service", words[words.index("node") :], folder)
        # The second run has other files, so this node could not join it with its --data.
        other = Process(here, "other", [*joining, "--data", first_data, "--state", str(tmp_path / "other")])
        service.wait("a commit of both", lambda: has_both(folder) and has_both(other.state), 3 * START)
        start = newest(folder, "start")

        succeed("run", "stop", first["address"], "--key", str(server.state / "owner.key"), "--yes")
        for node in (service, other):
            node.wait("its wait", lambda node=node: is_waiting(node, node.state), 2 * START)
        assert "libtorch" not in Path(f"/proc/{service.pid}/maps").read_text()
        assert "next run" in succeed("status")
        assert succeed("pause") == f"{folder}: paused\n"
        used = traffic(folder)
        assert used > 0
        server.signal(signal.SIGTERM)
        assert server.ended(LEAVE) == 0

        began = time.time()
        server, second = host("host-2", "--after", str(server.state), *plan, "--data", str(second_data))
        assert (second["url"], second["run_id"] != first["run_id"]) == (first["url"], True)
        old, folder = folder, home / second["run_id"][:12]
        service.wait("its pause", lambda: newest(folder, "rest").get("state") == "paused", 3 * START)
        assert not old.exists()
        assert not [event for event in read_events(folder / EVENT_FILE) if event["event"] == "trainer"]
        succeed("resume", url)
        service.wait("a commit of both", lambda: has_both(folder) and has_both(other.state), 3 * START)
        print(f"both nodes are in a commit {time.time() - began:.0f} s after `atoll host --after`")
        again = newest(folder, "start")
        assert (again["run"], again["peer"], again["name"]) == (second["run_id"], start["peer"], start["name"])

        # Whatever is older than the second run must be one of the files that belong to the machine.
        for state in (folder, other.state):
            kept = {file.name for file in state.rglob("*") if file.is_file() and file.stat().st_mtime < began}
            assert {name for name in kept if not (state / "pages" / name).exists()} <= {"identity.key", "traffic"}
        succeed(*joining, "--service", "systemd")
        assert list((tmp_path / "config").rglob("*.service")) == [unit]

        service.signal(signal.SIGTERM)
        other.signal(signal.SIGINT)
        assert (service.ended(2 * LEAVE), other.ended(2 * LEAVE)) == (0, 130)
        assert traffic(folder) > used
        assert service.out.read_text().count("has ended, and its organiser's next run") == 1
