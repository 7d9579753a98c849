"""Peers behind NAT: real processes in network namespaces that have no route out."""

import asyncio
import json
import signal
import sys
import threading
import time
from contextlib import ExitStack, contextmanager

import pytest
from bench.support.network import Unavailable, enter

from atoll.bootstrap.peer.duties.relay import Relay
from atoll.protocol.wire.connection import has_relay

from ..harness import Process, disagreements, lies_at, place, small_manifest, text_folder
from ..namespaces import Internet
from .transports import echo, make, round_trip, until

pytestmark = [
    pytest.mark.real,
    pytest.mark.long,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs network namespaces"),
]


@contextmanager
def host_loop(namespace):
    """Yield a function that runs a coroutine on an event loop inside the namespace, and returns its result."""
    loop = asyncio.new_event_loop()

    def serve():
        enter(namespace)
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.get_loop().run_forever()

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield lambda work: asyncio.run_coroutine_threadsafe(work, loop).result(120)
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()


def test_the_relay_carries_only_what_cannot_go_directly(tmp_path):
    kinds = ["public", "cone", "cone", "symmetric", "public"]
    peers, size = [], 1 << 20

    async def join(host):
        listen = [f"/ip4/{internet.addresses[host] if kinds[host] == 'public' else '0.0.0.0'}/tcp/0"]
        peers.append(peer := await make(tmp_path, f"peer{host}", peers[:1], listen=listen, reserves_relays=True))
        await peer.serve("echo", echo)
        if host:
            await until(lambda: has_relay(peer.addresses()), 60)
        else:
            peer.relay = Relay(peer, lambda peer: True, 1e9, lambda *_, **__: None)
            peer._spawn(peer.relay.run(), "relay")

    async def is_relayed(caller, callee):
        before = peers[0].relay.bytes_relayed
        caller.learn(callee.peer_id, callee.addresses())
        await round_trip(await caller.open(callee.peer_id, "echo", timeout=30), size)
        return peers[0].relay.bytes_relayed - before > size

    try:
        with Internet(kinds) as internet, ExitStack() as stack:
            hosts = [stack.enter_context(host_loop(name)) for name in internet.names]
            for host, run in enumerate(hosts):
                run(join(host))
                stack.callback(lambda host=host: hosts[host](peers[host].close()))
            found = {(a, b): hosts[a](is_relayed(peers[a], peers[b])) for a, b in [(1, 2), (4, 3), (1, 3)]}
            assert found == {(1, 2): False, (4, 3): False, (1, 3): True}
    except Unavailable as error:
        pytest.skip(str(error))


def test_nodes_behind_symmetric_nats_train_together_and_survive_a_relay_restart(tmp_path):
    manifest = small_manifest(text_folder(tmp_path / "text"), budget={"rounds": 100_000}, round={"quorum": 3})
    (tmp_path / "run.toml").write_text(manifest.to_toml())
    try:
        with Internet(["public", "symmetric", "symmetric", "symmetric"]) as internet, place(tmp_path) as here:

            def start(host, name, *arguments):
                arguments = [*arguments, "--state", str(tmp_path / name)]
                return Process(here, name, arguments, network=internet.names[host])

            def start_relay():
                listen = f"/ip4/{internet.addresses[0]}/tcp/31337"
                return start(
                    0, "bootstrap", "bootstrap", "-m", str(tmp_path / "run.toml"), "--listen", listen, "--relay"
                )

            def commit_together():
                """Wait for a commit of all three nodes that is newer than any they have."""
                after = max(node.round for node in nodes) + 1

                def found():
                    commits = [event for event in nodes[0].all("commit", averaged=True) if event["round"] > after]
                    return [e["round"] for e in commits if sum(share > 0 for share in e["contributors"].values()) == 3]

                number = nodes[0].wait("a commit to which all have contributed", found)[0]
                for node in nodes:
                    node.wait("the same commit", lambda node=node: node.round >= number)

            relay = start_relay()
            address = relay.wait("the printed address", lambda: relay.out.read_text().strip())
            began = time.monotonic()
            options = ["--device", "cpu", "--threads", "1", "--log", "quiet", *lies_at(manifest)]
            nodes = [start(host, f"node{host}", "node", address, *options) for host in (1, 2, 3)]
            commit_together()
            print(f"first common commit after {time.monotonic() - began:.1f} s")

            for node in nodes:
                node.wait_for("reachable", reachable=False, relayed=True)

            def connections():
                status = Process(here, "status", ["status", address, "--json"], network=internet.names[0])
                assert status.ended(120) == 0, status.story()
                return sorted(peer["connection"] for peer in json.loads(status.out.read_text())["peers"])

            relay.wait("three relayed nodes", lambda: connections() == ["direct", "relayed", "relayed", "relayed"])

            relay.signal(signal.SIGKILL)
            relay.ended(30)
            began, relay = time.monotonic(), start_relay()
            commit_together()
            print(f"next common commit {time.monotonic() - began:.1f} s after the relay was restarted")
            assert disagreements(nodes) == []
    except Unavailable as error:
        pytest.skip(str(error))
