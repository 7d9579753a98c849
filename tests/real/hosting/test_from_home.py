"""A run that is hosted from home, through a router's UPnP or through nginx, with friends behind other routers."""

import json
import signal
import subprocess
import sys
import time
from functools import partial

import pytest
from bench.support.network import Unavailable, enter

from atoll.protocol.libp2p.nat.forwarding import LEASE
from tests.support.hosting import corpus, small_run

from ..harness import LEAVE, START, Process, disagreements, place
from .homes import NAME, Homes
from .onlooker import FETCH, commit_together, printed

pytestmark = [
    pytest.mark.real,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs network namespaces"),
]
ORGANISER, FRIEND = 1, 2
IDLE_TIMEOUT = 60
"""The seconds after which nginx, by default, closes a connection on which nothing has arrived."""


class World:
    def __init__(self, homes, here):
        self.homes, self.here = homes, here
        self.data = corpus(here.folder / "corpus")
        homes.point_name_at(homes.addresses[0])
        self.python = homes.with_name(sys.executable)

    def start(self, machine, name, *words):
        words = [*words, "--state", str(self.here.folder / name)]
        return Process(self.here, name, words, network=self.homes.names[machine], python=self.python)

    def host(self, *words):
        run = [*small_run(), "--quorum", "2", "--data", self.data, "--no-observer"]
        return self.start(ORGANISER, "server", "host", *run, *words)

    def refusal(self, *words):
        server = self.host(*words)
        assert server.ended(START) == 4, server.story()
        return server.err.read_text()

    def node(self, machine, name, url, *words):
        return self.start(machine, name, "node", url, "--device", "cpu", "--threads", "1", *words)

    def inside(self, machine, *words):
        entering, env = partial(enter, self.homes.names[machine]), self.here.environment()
        words = [self.python, *words]
        return subprocess.run(words, capture_output=True, text=True, env=env, preexec_fn=entering, timeout=START)

    def published(self, url):
        answer = self.inside(FRIEND, "-c", f"import socket; socket.setdefaulttimeout(3); {FETCH}", f"{url}/api/address")
        return json.loads(answer.stdout or "{}").get("address") or ""

    def steer(self, server, *words):
        command, *more = words
        address, key = f"@{server.state}/address", str(server.state / "owner.key")
        done = self.inside(FRIEND, "-m", "atoll", "run", command, address, "--key", key, "--yes", *more)
        assert done.returncode == 0, done.stderr

    def finish(self, server, nodes):
        """Shorten the run, so that the test need not guess how many rounds its steps take."""
        self.steer(server, "pause")
        reached = nodes[0].wait_for("phase", state="paused")["outer_step"]
        self.steer(server, "resume", f"budget.rounds={reached + 3}")
        assert [node.ended(2 * START) for node in nodes] == [0] * len(nodes)
        assert all(node.last("exit")["finished"] for node in nodes)
        assert not disagreements(nodes)


@pytest.fixture
def world(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")  # The pages exist only in these namespaces.
    try:
        with Homes(2, tmp_path) as homes, place(tmp_path) as here:
            yield World(homes, here)
    except Unavailable as error:
        pytest.skip(str(error))


def test_a_router_that_does_not_help_is_named_with_the_next_way(world):
    silent = world.refusal("--upnp")
    assert "no router answers" in silent
    assert "--public-name https://" in silent
    world.homes.start_router(ORGANISER, rule="deny")
    assert "refuses to forward TCP port 31337" in world.refusal("--upnp")
    world.homes.start_router(ORGANISER)
    assert f"the router's outside address is {world.homes.addresses[ORGANISER]}" in world.refusal(
        "--upnp", "--public-name", NAME
    )
    world.homes.start_router(ORGANISER, "100.64.0.7")
    assert "carrier's NAT" in world.refusal("--upnp")
    assert not world.homes.forwarded(ORGANISER)


def test_a_server_without_a_name_publishes_each_address_of_its_router(world):
    homes = world.homes
    homes.start_router(ORGANISER)
    server = world.host("--upnp")
    assert printed(server, "atoll node")[2] == "http://11.0.0.11:8080"
    server.wait("the first address", lambda: "@/ip4/11.0.0.11/tcp/31337/" in world.published("http://11.0.0.11:8080"))

    homes.start_router(ORGANISER, "11.0.0.77")
    server.wait("the new address", lambda: "@/ip4/11.0.0.77/tcp/31337/" in world.published("http://11.0.0.77:8080"))
    assert "/11.0.0.77/" in (server.state / "address").read_text()
    assert "http://11.0.0.77:8080/" in server.err.read_text()

    server.signal(signal.SIGTERM)
    assert server.ended(LEAVE) == 0
    assert not homes.forwarded(ORGANISER)


def test_a_run_behind_a_router_finishes_although_the_router_restarts_with_a_new_address(world):
    homes = world.homes
    homes.start_router(ORGANISER)
    homes.start_router(FRIEND)
    homes.point_name_at(homes.addresses[ORGANISER])
    server = world.host("--upnp", "--public-name", NAME)
    url = printed(server, "atoll node")[2]
    assert url == f"http://{NAME}:8080"
    nodes = [world.node(FRIEND, "friend", url), world.node(ORGANISER, "own", "http://127.0.0.1:8080")]
    commit_together(nodes)
    assert len(homes.forwarded(ORGANISER)) == 2, "only the server was told to ask"
    assert not homes.forwarded(FRIEND)

    homes.start_router(ORGANISER, "11.0.0.77")
    homes.point_name_at("11.0.0.77")
    server.wait("the ports again", lambda: len(homes.forwarded(ORGANISER)) == 2)
    commit_together(nodes)
    world.finish(server, nodes)


def test_a_run_behind_a_router_finishes_although_its_host_gets_another_local_address(world):
    homes = world.homes
    homes.start_router(ORGANISER)
    server = world.host("--upnp")
    url = printed(server, "atoll node")[2]
    assert "The router forwards TCP ports" in server.out.read_text()
    nodes = [world.node(FRIEND, "friend", url), world.node(ORGANISER, "own", "http://127.0.0.1:8080")]
    commit_together(nodes)

    address = homes.move_machine(ORGANISER, 57)
    server.wait("both ports", lambda: str(homes.forwarded(ORGANISER)).count(address) == 2, LEASE + START)
    assert f"from 192.168.1.2 to {address}" in server.err.read_text()
    assert world.published(url)
    commit_together(nodes)
    world.finish(server, nodes)


def test_a_run_finishes_through_one_port_of_nginx(world, monkeypatch):
    homes, url = world.homes, f"https://{NAME}"
    homes.start_proxy(ORGANISER, lines="")
    untrusted = world.refusal("--public-name", url)
    assert "is not trusted" in untrusted
    assert "beside the public ones" in untrusted, "a file with only one authority cuts off the Hub"
    monkeypatch.setenv("SSL_CERT_FILE", str(homes.folder / "certificate.pem"))
    assert "does not pass on WebSocket" in world.refusal("--public-name", url)
    homes.start_proxy(ORGANISER)
    server = world.host("--public-name", url)
    assert printed(server, "atoll node")[2] == url
    assert " out and " in server.out.read_text(), "the tunnel's traffic"

    friend = world.node(FRIEND, "friend", url)
    nodes = [friend, world.node(ORGANISER, "own", "http://127.0.0.1:8080")]
    commit_together(nodes)
    server.wait("relayed bytes", lambda: any(event["bytes_relayed"] for event in server.all("relay")))
    assert friend.wait_for("reachable", reachable=False)["seen"] == [homes.addresses[FRIEND]]
    world.finish(server, nodes)


def test_nginx_keeps_the_connection_of_a_node_that_waits_or_is_paused(world, monkeypatch):
    def ended_connections():
        """nginx logs a WebSocket when it ends. Those from the server's own home do not count."""
        lines = (world.homes.folder / "access.log").read_text().splitlines()
        return sum('" 101 ' in line and line.split()[0] == world.homes.addresses[FRIEND] for line in lines)

    world.homes.start_proxy(ORGANISER)
    monkeypatch.setenv("SSL_CERT_FILE", str(world.homes.folder / "certificate.pem"))
    server = world.host("--public-name", f"https://{NAME}")
    friend = world.node(FRIEND, "friend", printed(server, "atoll node")[2])
    friend.wait_for("start")
    time.sleep(IDLE_TIMEOUT + 10)
    assert ended_connections() == 0

    world.steer(server, "pause")
    friend.wait_for("state", state="paused")
    time.sleep(IDLE_TIMEOUT + 10)
    assert ended_connections() == 1, "only the owner's command has left"


def test_a_volunteer_opens_its_own_port_and_a_server_behind_nginx_finds_it(world, monkeypatch):
    homes, url = world.homes, f"https://{NAME}"
    homes.start_proxy(ORGANISER)
    homes.start_router(FRIEND)
    monkeypatch.setenv("SSL_CERT_FILE", str(homes.folder / "certificate.pem"))
    printed(world.host("--public-name", url), "atoll node")
    friend = world.node(FRIEND, "friend", url, "--upnp")
    found = friend.wait_for("reachable")
    assert (found["reachable"], found["seen"]) == (True, [homes.addresses[FRIEND]])
    friend.signal(signal.SIGTERM)
    assert friend.ended(LEAVE) == 0
    assert not homes.forwarded(FRIEND)

    doctor = world.inside(FRIEND, "-m", "atoll", "doctor", url, "--upnp", "--device", "cpu")
    assert "other nodes can connect" in doctor.stdout
    assert not homes.forwarded(FRIEND)


def test_the_server_averages_for_nodes_that_come_through_nginx(world, monkeypatch):
    world.homes.start_proxy(ORGANISER)
    monkeypatch.setenv("SSL_CERT_FILE", str(world.homes.folder / "certificate.pem"))
    server = world.host("--public-name", f"https://{NAME}", "--helper")
    url = printed(server, "atoll node")[2]
    nodes = [world.node(FRIEND, name, url, "--max-upload", "1Mbit") for name in "abc"]
    assert server.wait_for("helped", 300)["share"] > 0
    assert not disagreements(nodes)


def test_a_second_server_joins_from_behind_a_router(world):
    homes = world.homes
    homes.start_router(ORGANISER)
    homes.start_router(FRIEND)
    url = printed(world.host("--upnp"), "atoll node")[2]
    second = world.start(FRIEND, "second", "host", "--join", url, "--upnp", "--no-observer")
    assert printed(second, "atoll run set")[-1].startswith(f"/ip4/{homes.addresses[FRIEND]}/tcp/31337/")
    assert len(homes.forwarded(FRIEND)) == 2
