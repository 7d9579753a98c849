"""A hosted run that is open to strangers, who join by its URL from homes in network namespaces."""

import json
import subprocess
import sys
from functools import partial

import pytest
from bench.support.network import Unavailable, enter

from atoll.protocol.audit.records import PASSES_FOR_TRUST
from atoll.protocol.base.errors import Removed
from atoll.protocol.wire.identity import Ed25519Signer
from tests.support.hosting import corpus, small_run

from ..harness import START, Process, place
from ..namespaces import Internet

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs network namespaces"),
]

GET = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1], timeout=20).read().decode())"


def test_a_stranger_waits_enters_and_passes_while_a_second_identity_stays_in_line(tmp_path, monkeypatch):
    in_namespaces(scenario, tmp_path, monkeypatch)


def test_a_stranger_waits_neither_with_too_small_a_device_nor_for_a_run_that_is_over(tmp_path, monkeypatch):
    in_namespaces(refusals, tmp_path, monkeypatch)


def test_a_stranger_that_rests_holds_no_seat(tmp_path, monkeypatch):
    in_namespaces(resting, tmp_path, monkeypatch)


def test_the_server_admits_an_honest_stranger_and_removes_a_lazy_one(tmp_path, monkeypatch):
    in_namespaces(laziness, tmp_path, monkeypatch)


def in_namespaces(play, tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")  # The page exists only in these namespaces.
    try:
        with Internet(["public", "public", "public"]) as internet, place(tmp_path) as here:
            play(tmp_path, internet, here)
    except Unavailable as error:
        pytest.skip(str(error))


def scenario(tmp_path, internet, here):
    home, abroad, elsewhere = internet.names
    url = f"http://{internet.addresses[0]}:8080"

    def start(network, name, *words):
        return Process(here, name, [*words, "--state", str(tmp_path / name)], network=network)

    def node(network, name, address):
        return start(network, name, "node", address, "--device", "cpu", "--threads", "1", "--log", "plain")

    def python(*words):
        options = {"env": here.environment(), "preexec_fn": partial(enter, home), "timeout": START}
        done = subprocess.run([sys.executable, *words], capture_output=True, text=True, **options)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def page():
        return json.loads(python("-c", GET, f"{url}/api/run"))

    key = "--key", str(tmp_path / "owner.key")
    settings = [word for word in small_run() if word != "--no-audit"]
    settings += ["--data", corpus(tmp_path / "corpus"), "--quorum", "2", "--admit", "earned", "--audit"]
    server = start(home, "server", "host", *settings, *key, "--public-name", internet.addresses[0], "--skip-check")
    server.wait("the join command", lambda: f"atoll node {url}" in server.out.read_text())
    invitation = python("-m", "atoll", "ticket", "issue", f"@{server.state}/address", *key).strip()
    own = node(home, "own", invitation)
    own.wait_for("start")

    # The first stranger fills the quorum.
    stranger = node(abroad, "stranger", url)
    stranger.wait_for("ticket")
    assert "unprotected" in server.wait("the page's warning", lambda: unprotected(page()))

    first = node(elsewhere, "first", url)
    first.wait_for("queued", place=1)
    second = node(elsewhere, "second", url)
    second.wait_for("queued")
    assert "waiting for admission (place 1 of 1" in first.out.read_text()
    assert not any("trainer" in command for command in first.below().values())

    wait_for_trust(stranger)
    first.wait_for("ticket")
    second.wait_for("queued", place=1)
    assert not second.all("ticket")
    first.wait_for("audited", 2 * START)

    def credit():
        rows = [row for row in page()["peers"] if row["peer"] == first.peer and row["passed_audits"]]
        return rows and rows[0]["tokens"]

    server.wait("the credit", credit)


def laziness(tmp_path, internet, here):
    home, abroad, elsewhere = internet.names
    url, key = f"http://{internet.addresses[0]}:8080", ("--key", str(tmp_path / "owner.key"))

    def start(network, name, *words, module="atoll"):
        return Process(here, name, [*words, "--state", str(tmp_path / name)], network=network, module=(module,))

    settings = ["--preset", "tiny", "--gpu", "cpu", "--nodes", "2", "--batch", "16", "--inner-steps", "40"]
    settings += ["--tokens", "10M", "--quorum", "1", "--admit", "earned"]
    server = start(home, "server", "host", *settings, *key, "--public-name", internet.addresses[0], "--skip-check")
    server.wait("the join command", lambda: f"atoll node {url}" in server.out.read_text())
    node = "node", url, "--device", "cpu", "--threads", "1", "--log", "plain"
    honest = start(abroad, "honest", *node)
    wait_for_trust(honest)
    lazy = start(elsewhere, "lazy", *node, module="tests.support.lazy_node")

    assert lazy.ended(4 * START) == Removed.exit_code
    assert [event["from"] for event in server.all("named", removed=True)] == [lazy.peer]
    assert not any(event["failures"] or "share" in event for event in honest.all("audited"))


def refusals(tmp_path, internet, here):
    home, abroad, _ = internet.names
    url, key = f"http://{internet.addresses[0]}:8080", ("--key", str(tmp_path / "owner.key"))

    def start(network, name, *words):
        return Process(here, name, [*words, "--state", str(tmp_path / name)], network=network)

    settings = [word for word in small_run() if word != "--no-audit"]
    settings += ["--data", corpus(tmp_path / "corpus"), "--admit", "earned", "--audit"]
    server = start(home, "server", "host", *settings, *key, "--public-name", internet.addresses[0], "--skip-check")
    server.wait("the join command", lambda: f"atoll node {url}" in server.out.read_text())

    node = "node", url, "--device", "cpu", "--log", "plain"
    small = start(abroad, "small", *node, "--device-memory", "100kB")
    assert small.ended(START) == 7
    assert not small.all("queued") + small.all("ticket")

    stop = Process(here, "stop", ["run", "stop", f"@{server.state}/address", *key, "--yes"], network=home)
    assert stop.ended(START) == 0, stop.story()
    late = start(abroad, "late", *node)
    assert late.ended(START) == 0
    assert late.last("exit")["finished"]
    assert "the run is over" in late.out.read_text()


def resting(tmp_path, internet, here):
    """The auditor is absent, so there is one seat, and nobody passes. Both strangers are in one network."""
    home, abroad, _ = internet.names
    url, key = f"http://{internet.addresses[0]}:8080", ("--key", str(tmp_path / "owner.key"))

    def start(network, name, *words):
        return Process(here, name, [*words, "--state", str(tmp_path / name)], network=network)

    settings = [word for word in small_run() if word != "--no-audit"]
    settings += ["--data", corpus(tmp_path / "corpus"), "--admit", "earned", "--quorum", "1"]
    settings += ["--set", f"audit.auditor={Ed25519Signer.generate().peer_id}"]
    server = start(home, "server", "host", *settings, *key, "--public-name", internet.addresses[0], "--skip-check")
    server.wait("the join command", lambda: f"atoll node {url}" in server.out.read_text())

    node = "node", url, "--device", "cpu", "--threads", "1", "--log", "plain"
    paused = tmp_path / "early" / "paused"
    paused.parent.mkdir()
    paused.touch()
    early = start(abroad, "early", *node)
    early.wait("its reason", lambda: "it joins the line when it can train" in early.out.read_text())
    assert not early.all("ticket")
    paused.unlink()
    early.wait_for("start")
    late = start(abroad, "late", *node)
    late.wait_for("queued", place=1)

    paused.touch()
    late.wait_for("ticket")
    assert server.all("seat", held=False, reason="it rests")
    early.wait("its new start", lambda: early.last("queued")["t"] > early.last("start")["t"])
    assert "it joins the line when it can train" in early.last("queued")["reason"]
    paused.unlink()
    early.wait_for("queued", place=1)


def wait_for_trust(node):
    """A node can learn of several passes at once."""

    def is_trusted():
        return any(event["passed"] >= PASSES_FOR_TRUST for event in node.all("audited"))

    node.wait("its trust", is_trusted, 3 * START)


def unprotected(page):
    seats = (page.get("audits") or {}).get("seats")
    return seats and not seats["protected"] and seats["summary"]
