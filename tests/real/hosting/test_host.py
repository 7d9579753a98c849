"""The README's commands on servers and volunteers in network namespaces, and the loss of either server."""

import json
import signal
import subprocess
import sys
import time
from functools import partial

import pytest
from bench.support.network import Unavailable, enter

from tests.support.hosting import corpus, small_run

from ..harness import LEAVE, START, Process, disagreements, place
from ..namespaces import Internet
from .onlooker import FETCH, commit_together, printed

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs network namespaces"),
]


@pytest.mark.early
def test_volunteers_behind_nat_train_after_one_command_and_outlive_either_server(tmp_path, monkeypatch):
    monkeypatch.setenv("no_proxy", "*")  # The pages exist only in these namespaces.
    try:
        with Internet(["public"] * 2 + ["symmetric"] * 3) as internet, place(tmp_path) as here:
            scenario(tmp_path, internet, here, monkeypatch.chdir)
    except Unavailable as error:
        pytest.skip(str(error))


def scenario(tmp_path, internet, here, chdir):
    def start(host, name, *words):
        chdir(tmp_path if name == "first" else "/")  # Only the first server finds the data under the manifest's path.
        return Process(here, name, [*words, "--state", str(tmp_path / name)], network=internet.names[host])

    def url_of(server):
        return f"http://{internet.addresses[0 if server.name == 'first' else 1]}:8080"

    def address_of(server):
        printed(server, "atoll node")
        file = server.state / "address"
        return server.wait("its address", lambda: file.exists() and file.read_text().strip())

    def volunteer(host, name, entry):
        return start(host, name, "node", entry, "--device", "cpu", "--threads", "1")

    def inside(host, *words):
        entering, env = partial(enter, internet.names[host]), here.environment()
        return subprocess.run(words, capture_output=True, text=True, env=env, preexec_fn=entering, timeout=START)

    def page(server, route):
        return json.loads(inside(2, sys.executable, "-c", FETCH, f"{url_of(server)}/{route}").stdout or "{}")

    def link(host, state):
        subprocess.run(["ip", "-n", internet.names[host], "link", "set", "eth0", state], check=True)

    corpus(tmp_path / "corpus")
    began = time.time()
    first = start(
        0, "first", "host", *small_run(), "--data", "/proc/self/cwd/corpus", "--public-name", internet.addresses[0]
    )
    address = address_of(first)
    nodes = [volunteer(host, f"node{host}", url_of(first)) for host in (2, 3, 4)]

    joining = "host", "--join", url_of(first), "--public-name", internet.addresses[1], "--no-observer"
    firewall = ["ip", "netns", "exec", internet.names[1], "iptables"]
    rule = ["INPUT", "-i", "eth0", "-p", "tcp", "--syn", "--dport", "31337", "-j", "DROP"]
    subprocess.run([*firewall, "-A", *rule], check=True)
    closed = start(1, "second", *joining)
    assert (closed.ended(START), "cannot connect to TCP port 31337" in closed.err.read_text()) == (4, True)
    subprocess.run([*firewall, "-D", *rule], check=True)
    second = start(1, "second", *joining)

    commit_together(nodes)
    first.wait("a commit's validation loss", lambda: any(dict(page(first, "api/curve").get("validation", ()))))
    print(f"a common commit and a validation loss {time.time() - began:.0f} s after `atoll host`")

    signing = [str(first.state / word) if word == "owner.key" else word for word in printed(second, "atoll run set")]
    signed = inside(2, sys.executable, "-m", *signing, "--yes")
    assert signed.returncode == 0, signed.stdout + signed.stderr
    second.next("commit", phase=1)
    second.wait("the data", lambda: "has downloaded the run's data" in second.err.read_text())
    second.wait("the nodes' reservations", lambda: any(one["reservations"] >= 3 for one in second.all("relay")))
    first.wait("both servers in its address", lambda: second.peer in (first.state / "address").read_text())

    link(0, "down")  # The machine vanishes without closing its connections.
    first.signal(signal.SIGKILL)
    print(f"a commit {commit_together(nodes):.0f} s after the first server was lost")
    nodes[2].signal(signal.SIGTERM)
    nodes.append(volunteer(4, "newcomer", url_of(second)))
    print(f"a newcomer's commit after {commit_together([*nodes[:2], nodes[3]]):.0f} s")

    link(0, "up")
    first = start(0, "first", "host", "--no-observer")
    printed(first, "atoll node")
    first.wait("the nodes' reservations", lambda: any(one["reservations"] >= 3 for one in first.all("relay")))
    assert address_of(first).startswith(f"{address},")
    assert "address was" not in first.err.read_text()
    second.signal(signal.SIGTERM)
    assert second.ended(LEAVE) == 0
    nodes[3].signal(signal.SIGTERM)
    nodes.append(volunteer(4, "latecomer", address_of(second)))
    print(f"a newcomer's commit {commit_together([*nodes[:2], nodes[4]]):.0f} s after the second server was stopped")
    for node in nodes[:2]:  # Rounds start again in each phase.
        node.events = node.all("digest", phase=1)
    assert disagreements([*nodes[:2], *nodes[3:]]) == []
