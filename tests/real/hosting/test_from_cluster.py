"""Volunteers whose only way out is a real HTTP proxy, or whose IPv6 is dead."""

import shutil
import sys

import pytest
from bench.support.network import Unavailable, _run

from tests.support.hosting import corpus, small_run

from ..harness import START, Process, disagreements, place
from .homes import NAME, Homes
from .onlooker import commit_together, printed

pytestmark = [
    pytest.mark.real,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs network namespaces"),
]
PUBLIC, ORGANISER, FRIEND = 0, 1, 2
URL = f"https://{NAME}"
PASSWORD = "opensesame"
PROXY = f"http://ada:{PASSWORD}@192.168.{FRIEND}.1:3128"
TINYPROXY = f"""
Port 3128
Listen 192.168.{FRIEND}.1
BasicAuth ada {PASSWORD}
ConnectPort 443
"""
DEAD_IPV6 = "2a00:1::9"


class World:
    def __init__(self, homes, here):
        self.homes, self.here = homes, here
        homes.point_name_at(homes.addresses[PUBLIC])

    def start(self, machine, name, *words):
        """Start a command. The friend's machine cannot look up the server's name."""
        python = sys.executable if machine == FRIEND else self.homes.with_name(sys.executable)
        return Process(self.here, name, words, network=self.homes.names[machine], python=python)

    def host(self, machine, public_name):
        run = [*small_run(), "--quorum", "2", "--data", corpus(self.here.folder / "corpus"), "--no-observer"]
        state = str(self.here.folder / "server")
        return self.start(machine, "server", "host", *run, "--public-name", public_name, "--state", state)

    def node(self, machine, name):
        state = str(self.here.folder / name)
        return self.start(machine, name, "node", URL, "--device", "cpu", "--threads", "1", "--state", state)

    def output(self, code, *words):
        """Run a command on the friend's machine, and return all that it prints."""
        command = self.start(FRIEND, words[0], *words)
        assert command.ended(START) == code, command.story()
        text = command.out.read_text() + command.err.read_text()
        assert PASSWORD not in text
        return " ".join(text.split())


@pytest.fixture
def world(tmp_path, monkeypatch):
    for name in ("http_proxy", "https_proxy", "all_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    try:
        with Homes(2, tmp_path) as homes, place(tmp_path) as here:
            yield World(homes, here)
    except Unavailable as error:
        pytest.skip(str(error))


def close_friends_network(world):
    """Let the friend's router forward nothing, and run tinyproxy on it. Only that knows the server's name."""
    if shutil.which("tinyproxy") is None:
        pytest.skip("tinyproxy is not on the PATH; .ci/install_programs unpacks it")
    homes, folder = world.homes, world.homes.folder
    router = homes.routers[FRIEND]
    _run("ip", "netns", "exec", router, "sysctl", "-qw", "net.ipv4.ip_forward=0")
    (folder / "tinyproxy.conf").write_text(TINYPROXY)
    command = f"mount --bind {folder}/hosts /etc/hosts && exec tinyproxy -d -c {folder}/tinyproxy.conf"
    homes._start("tinyproxy", router, "unshare", "--mount", "sh", "-c", command)


def test_a_node_behind_a_proxy_trains_with_one_whose_ipv6_is_dead(world, monkeypatch):
    homes = world.homes
    close_friends_network(world)
    homes.start_proxy(ORGANISER)
    monkeypatch.setenv("SSL_CERT_FILE", str(homes.folder / "certificate.pem"))
    printed(world.host(ORGANISER, URL), "atoll node")
    # A neighbour that does not exist swallows the packets.
    public = homes.names[PUBLIC]
    _run("ip", "-n", public, "addr", "add", "2a00:1::2/64", "dev", "eth0", "nodad")
    _run("ip", "-n", public, "neigh", "add", DEAD_IPV6, "lladdr", "02:00:00:00:00:09", "dev", "eth0")
    with (homes.folder / "hosts").open("a") as hosts:
        hosts.write(f"{DEAD_IPV6} {NAME}\n")
    other = world.node(PUBLIC, "other")

    monkeypatch.setenv("https_proxy", PROXY)
    friend = world.node(FRIEND, "friend")
    commit_together([friend, other])
    commit_together([friend, other])
    assert not disagreements([friend, other])
    assert PASSWORD not in "".join(file.read_text() for file in (friend.out, friend.err, friend.state / "events.jsonl"))
    findings = world.output(0, "doctor", URL, "--device", "cpu")
    assert "reached through the proxy in https_proxy" in findings
    assert "forward it" not in findings + friend.out.read_text() + friend.err.read_text()


def test_a_proxys_refusals_are_explained(world, monkeypatch):
    close_friends_network(world)
    server = world.host(PUBLIC, NAME)
    url = printed(server, "atoll node")[2]
    monkeypatch.setenv("http_proxy", PROXY)
    monkeypatch.setenv("https_proxy", PROXY)
    refused = world.output(4, "status", url, "--timeout", "12")
    assert f"the proxy in https_proxy refuses port 31337 of {NAME}" in refused
    assert "--public-name https://" in refused
    monkeypatch.setenv("https_proxy", PROXY.replace("ada", "bob"))
    monkeypatch.setenv("XDG_STATE_HOME", str(world.here.folder / "home"))  # A refusal is remembered there.
    assert "user name and password" in world.output(4, "status", f"@{server.state}/address", "--timeout", "12")
