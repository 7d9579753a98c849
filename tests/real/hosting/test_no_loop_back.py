"""A server at home, behind a router that forwards ports but does not loop connections back."""

import signal
import subprocess
import sys
from functools import partial

import pytest
from bench.support.network import Unavailable, _quietly, _run, enter

from tests.support.hosting import corpus, small_run

from ..harness import LEAVE, START, Process, disagreements, place
from ..namespaces import Internet
from .onlooker import commit_together

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs network namespaces"),
]


def test_the_home_trains_with_a_friend_who_follows_the_server(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")  # The page exists only in these namespaces.
    try:
        with Internet(["cone", "symmetric"]) as internet, place(tmp_path) as here:
            laptop = f"{internet.names[0]}2"
            try:
                scenario(tmp_path, internet, here, laptop)
            finally:
                _quietly("ip", "netns", "del", laptop)
    except Unavailable as error:
        pytest.skip(str(error))


def add_machine(name, router):
    """Put a second machine into the router's home."""
    _run("ip", "netns", "add", name)
    _run("ip", "link", "add", "name", "eth0", "netns", name, "type", "veth", "peer", "name", "wifi", "netns", router)
    for namespace, device, address in ((router, "wifi", "192.168.100.1/24"), (name, "eth0", "192.168.100.2/24")):
        _run("ip", "-n", namespace, "addr", "add", address, "dev", device)
        _run("ip", "-n", namespace, "link", "set", device, "up")
    _run("ip", "-n", name, "link", "set", "lo", "up")
    _run("ip", "-n", name, "route", "add", "default", "via", "192.168.100.1")


def scenario(tmp_path, internet, here, laptop):
    home, abroad = internet.names
    router, public = home.removesuffix("h"), internet.addresses[0]

    def forward(outside, inside):
        rule = f"-t nat -A PREROUTING -i eth0 -p tcp --dport {outside} -j DNAT --to 192.168.0.2:{inside}"
        _run("ip", "netns", "exec", router, "iptables", *rule.split())

    def start(network, name, *words):
        return Process(here, name, [*words, "--state", str(tmp_path / name)], network=network)

    def host(outside, inside, *words):
        forward(outside, inside)
        ports = ["--public-name", f"{public}:{outside}", "--listen", str(inside)]
        server = start(home, "server", "host", *words, *ports, "--skip-check", "--no-observer")
        server.wait("the join command", lambda: "atoll node" in server.out.read_text())
        return server

    def command(network, *words):
        words, entering = [sys.executable, "-m", "atoll", *words], partial(enter, network)
        env = here.environment()
        return subprocess.run(words, capture_output=True, text=True, env=env, preexec_fn=entering, timeout=START)

    add_machine(laptop, router)
    forward(8080, 8080)
    corpus(tmp_path / "corpus")
    server = host(40000, 31337, *small_run(), "--data", str(tmp_path / "corpus"))
    urls = {home: "http://127.0.0.1:8080", laptop: "http://192.168.0.2:8080", abroad: f"http://{public}:8080"}
    nodes = [
        start(network, name, "node", urls[network], "--device", "cpu", "--threads", "1")
        for name, network in (("own", home), ("laptop", laptop), ("friend", abroad))
    ]
    commit_together(nodes)
    for node in nodes[:2]:
        node.wait_for("reachable", reachable=False, relayed=True)

    for network, address in ((home, f"@{server.state}/address"), (laptop, urls[laptop])):
        status = command(network, "status", address)
        assert status.returncode == 0, status.stderr
    assert "loop connections back" in command(laptop, "status", urls[abroad]).stderr
    full_address = (server.state / "address").read_text().strip()
    assert "the page's local URL" in command(laptop, "status", full_address, "--timeout", "2").stderr

    server.signal(signal.SIGINT)
    server.ended(LEAVE)
    friend = nodes[2]  # The returning server may dial the others before they miss it.
    friend.wait_for("offline", follows_page=True)
    host(40001, 31338)
    friend.wait("the move", lambda: any("/40001/" in warning["message"] for warning in friend.all("warning")))
    commit_together(nodes)
    assert not disagreements(nodes)
