"""A server tells its run's date to other processes. No node is started."""

import json
import sys

import pytest

from atoll.protocol.wire.identity import load_or_create_identity
from tests.support.hosting import free_port

from ..harness import Process, place

pytestmark = [
    pytest.mark.real,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]


@pytest.mark.timeout(400)
def test_the_status_shows_the_date_of_a_server_without_a_page_and_follows_an_extension(tmp_path):
    def command(name, *words):
        process = Process(here, name, [*words, "--json"])
        return json.loads(process.wait("its output", process.out.read_text))

    folder = tmp_path / "server"
    with place(tmp_path) as here:
        words = ["--preset", "demo", "--gpu", "cpu", "--data", "private", "--days", "2", "--no-observer"]
        words += ["--public-name", "127.0.0.1", "--listen", f"127.0.0.1:{free_port()}", "--http", "off"]
        served = command("host", "host", *words, "--state", str(folder))
        owner = [served["address"], "--key", str(folder / "owner.key"), "--yes"]

        def shows(name, until):
            statuses = (command(f"{name}-{number}", "status", served["address"]) for number in range(8))
            return any(status["until"] == until and status["date_status"] == "unknown" for status in statuses)

        assert shows("before", served["until"])
        moved = command("extend", "run", "extend", *owner, "--days", "7")["until"]
        assert moved == round(served["until"] + 7 * 86400)
        assert shows("after", moved)


@pytest.mark.timeout(400)
def test_with_an_access_list_only_a_command_with_the_key_is_told_the_date(tmp_path):
    def command(name, *words):
        process = Process(here, name, [*words, "--json"])
        return json.loads(process.wait("its output", process.out.read_text))

    folder = tmp_path / "server"
    folder.mkdir()
    keys = [folder / "identity.key", tmp_path / "a.key", tmp_path / "b.key"]
    peers = ",".join(load_or_create_identity(key).peer_id for key in keys)
    with place(tmp_path) as here:
        words = ["--preset", "demo", "--gpu", "cpu", "--nodes", "2", "--data", "private", "--days", "2"]
        words += ["--no-observer", "--admit", "list", f"--set=access.peers={peers}"]
        words += ["--public-name", "127.0.0.1", "--listen", f"127.0.0.1:{free_port()}", "--http", "off"]
        served = command("host", "host", *words, "--state", str(folder))
        owner = [served["address"], "--key", str(folder / "owner.key"), "--yes"]
        command("rewind", "run", "rewind", *owner, "--to", "0")  # This says that no node has trained yet.

        for weeks in (1, 2):
            moved = command(f"extend-{weeks}", "run", "extend", *owner, "--days", "7")["until"]
            assert moved == round(served["until"] + weeks * 7 * 86400)
        assert command("after", "status", served["address"])["until"] is None
