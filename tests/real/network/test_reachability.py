"""Dial-back checks with real daemons: identifying the peer at a port, and making unreachable peers DHT clients."""

import asyncio
import contextlib
import json
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from bench.support.network import Network, Unavailable, _run, enter

from atoll.protocol.libp2p.daemon.ports import reserve
from atoll.protocol.libp2p.nat import reachability
from atoll.protocol.libp2p.nat.dialback import who_answers
from atoll.protocol.libp2p.nat.reachability import Finding, ReachabilityWatch
from atoll.protocol.libp2p.transport import HivemindTransport

from .transports import KEYS, make, until

pytestmark = [pytest.mark.slow, pytest.mark.real]


def port_of(transport: HivemindTransport) -> int:
    return int(transport.addresses()[0].split("/")[4])


def test_who_answers_identifies_a_peer_and_no_other_listener(tmp_path: Path) -> None:
    async def silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    async def talks(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"220 mail.example.org ready, and what else it has to say to whoever comes\r\n")
        await reader.read()
        writer.close()

    async def run() -> None:
        peer = await make(tmp_path, "peer")
        servers = [await asyncio.start_server(kind, "127.0.0.1", 0) for kind in (silent, talks)]
        try:
            assert await who_answers("127.0.0.1", port_of(peer)) == peer.peer_id
            ports = [server.sockets[0].getsockname()[1] for server in servers]
            with pytest.raises(TimeoutError):  # the way is open
                await who_answers("127.0.0.1", ports[0], 0.5)
            assert await who_answers("127.0.0.1", ports[1]) is None
            with reserve(["/ip4/127.0.0.1/tcp/0"]) as free:
                closed = int(free.addresses[0].split("/")[4])
            assert await who_answers("127.0.0.1", closed) is None
        finally:
            for server in servers:
                server.close()
                await server.wait_closed()
            await peer.close()

    asyncio.run(run())


def test_a_peer_that_cannot_be_reached_becomes_a_client_and_a_server_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The way in is closed and opened: the ports that it has others dial are those of nobody, then its own."""
    monkeypatch.setattr(reachability, "AGAIN", 0.2)
    monkeypatch.setattr(reachability, "EVERY", 0.2)
    monkeypatch.setattr(reachability, "PEER_EVERY", 0.0)
    monkeypatch.setattr(reachability, "HOST_EVERY", 0.0)

    async def run() -> None:
        one = await make(tmp_path, "one")
        two = await make(tmp_path, "two", [one], require_seed=True)
        asker = await make(tmp_path, "asker", [one, two], require_seed=True)
        running = [one, two, asker]
        assert asker.listening() == [], "on loopback nothing is asked"
        way_in = [(4, 1)]  # nobody listens there
        monkeypatch.setattr(asker, "listening", lambda: way_in)
        found: list[Finding] = []

        async def told(finding: Finding) -> None:
            found.append(finding)
            await asker.serve_dht(finding.reachable)

        async def published(reader: HivemindTransport) -> bool:
            return asker.peer_id in await reader.dht.read(KEYS[0])

        watch = asyncio.create_task(ReachabilityWatch(asker, list, told).run())
        try:
            await until(lambda: len(found) == 1, 30)
            assert (found[0].reachable, found[0].ports, found[0].seen) == (False, (1,), ("127.0.0.1",))

            # Nobody holds it for a server any more, and its records are found all the same.
            async def forgotten() -> bool:
                for other in (one, two):
                    await other.dht.read(KEYS[0])
                return not any(asker.peer_id in other.neighbours() for other in (one, two))

            await until(forgotten, 30)
            assert set(asker.neighbours()) == {one.peer_id, two.peer_id}
            assert await asker.dht.publish(KEYS[0], asker.peer_id.encode(), 60)
            await until(lambda: published(two), 30)

            way_in[0] = (4, port_of(asker))
            await until(lambda: len(found) == 2, 30)
            assert found[1].reachable
            await until(lambda: all(asker.peer_id in other.neighbours() for other in (one, two)), 30)
            assert await one.dht.ping(asker.peer_id) is None, "it answers the DHT's questions again"
        finally:
            watch.cancel()
            await asyncio.gather(watch, return_exceptions=True)
            await asyncio.gather(*(transport.close() for transport in running))

    asyncio.run(run())


PEER = """
import asyncio, dataclasses, json, sys
from pathlib import Path
from atoll.protocol.libp2p.nat import reachability
from atoll.protocol.libp2p.transport import HivemindTransport

reachability.AGAIN = reachability.EVERY = 0.5
reachability.PEER_EVERY = reachability.HOST_EVERY = 0.0
reachability.UNANSWERED = (0.2, 1.0)

async def main():
    transport = await HivemindTransport.create(
        identity_path=Path(sys.argv[1]), run_id=bytes(range(32)), keys=["peers/0"], listen=[sys.argv[2]],
        seeds=sys.argv[3:], validator=lambda key, peer, value, expires: True,
    )
    print(json.dumps(f"{transport.addresses()[0]}/p2p/{transport.peer_id}"), flush=True)
    async def told(finding):
        print(json.dumps(dataclasses.asdict(finding)), flush=True)
    if len(sys.argv) > 3:
        await reachability.ReachabilityWatch(transport, list, told).run()
    await asyncio.Event().wait()

asyncio.run(main())
"""


@pytest.mark.parametrize("vpn", [False, True])
def test_dial_back_detects_a_firewall_and_its_removal(tmp_path: Path, vpn: bool) -> None:
    """Two network namespaces; the asker's refuses what others begin, and then does not. vpn: the two have a network to
    themselves, and the asker's usual way out is another: its daemon finds its address there alone."""
    firewall = ["INPUT", "-p", "tcp", "--syn", "-j", "REJECT", "--reject-with", "tcp-reset"]
    processes: list[subprocess.Popen[str]] = []

    def start(name: str, *arguments: str) -> Callable[[], Any]:
        process = subprocess.Popen(
            [sys.executable, "-c", PEER, str(tmp_path / name), *arguments],
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=partial(enter, networks[name]),
        )
        processes.append(process)
        assert process.stdout is not None
        return lambda: json.loads(process.stdout.readline())

    try:
        with Network([1000, 1000], 0.0) as network, contextlib.ExitStack() as stack:
            networks = dict(zip(("asked", "asker"), network.names, strict=True))
            stack.callback(lambda: [_end(process) for process in processes])
            inside = ["ip", "netns", "exec", networks["asker"], "iptables"]
            _run(*inside, "-A", *firewall)
            if vpn:
                host = ["ip", "-n", networks["asker"]]
                _run(*host, "addr", "add", "192.168.7.2/24", "dev", "eth0")
                _run(*host, "route", "add", "default", "via", "192.168.7.1", "src", "192.168.7.2")
            seed = start("asked", f"/ip4/{network.addresses[0]}/tcp/0")()
            heard = start("asker", "/ip4/0.0.0.0/tcp/0", seed)
            _, _, address, _, port, *_ = heard().split("/")
            seen = [network.addresses[1]]
            assert address == ("192.168.7.2" if vpn else seen[0])
            port, found = int(port), heard()
            assert found == {"reachable": False, "ports": [port], "seen": seen, "answers": 1, "outside": []}
            _run(*inside, "-D", *firewall)
            outside = [f"/ip4/{seen[0]}/tcp/{port}"] if vpn else []
            assert heard() == found | {"reachable": True, "outside": outside}
    except Unavailable as error:
        pytest.skip(str(error))


def _end(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.wait()
    if process.stdout is not None:
        process.stdout.close()


DEFAULT_PEER = """
import asyncio, json, sys
from pathlib import Path
from atoll.protocol.libp2p.daemon.ports import ALL_INTERFACES
from atoll.protocol.libp2p.nat.reachability import ReachabilityWatch
from atoll.protocol.libp2p.transport import HivemindTransport

async def main():
    def create(name, **options):
        return HivemindTransport.create(
            identity_path=Path(sys.argv[1] + name), run_id=bytes(32), keys=["peers/0"], seeds=sys.argv[3:],
            validator=lambda *_: True, require_seed=True, **options,
        )
    peer = await create("peer", listen=list(ALL_INTERFACES))
    found = {"addresses": peer.addresses(), "id": peer.peer_id}
    if sys.argv[3:]:
        found["dialled back"] = [answer.found for answer in await ReachabilityWatch(peer, list, None).check()]
        diagnosis = await peer.diagnose(peer.neighbours()[0], [sys.argv[2], sys.argv[3]])
        found["causes"] = [report.cause for report in diagnosis.reports]
        await (await create("client", client_mode=True)).close()  # listens on 127.0.0.1 only
    print(json.dumps(found), flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await peer.close()

asyncio.run(main())
"""


@pytest.mark.parametrize("version", [4, 6])
def test_hosts_with_one_ip_version_work_with_the_default_addresses(tmp_path: Path, version: int) -> None:
    """Two network namespaces that have only IPv6, or only IPv4 with IPv6 switched off."""
    with contextlib.ExitStack() as stack:
        try:
            network = stack.enter_context(Network([1000, 1000], 0.0))
            hosts = network.addresses if version == 4 else ["fd00:99::1", "fd00:99::2"]
            for name, host in zip(network.names, hosts, strict=True):
                if version == 4:
                    _run("ip", "netns", "exec", name, "sh", "-c", "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6")
                else:
                    _run("ip", "-n", name, "-4", "addr", "flush", "dev", "eth0")
                    _run("ip", "-n", name, "addr", "add", f"{host}/64", "dev", "eth0", "nodad")
        except Unavailable as error:
            pytest.skip(str(error))
        other_version = "/ip6/fd00:99::1/tcp/9" if version == 4 else f"/ip4/{network.addresses[0]}/tcp/9"

        def start(index, *seeds):
            command = [sys.executable, "-c", DEFAULT_PEER, str(tmp_path / str(index)), other_version, *seeds]
            inside = partial(enter, network.names[index])
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, preexec_fn=inside)
            found = json.loads(stack.enter_context(process).stdout.readline())
            assert [address.split("/")[2] for address in found["addresses"]] == [hosts[index]]
            return found

        first = start(0)
        second = start(1, f"{first['addresses'][0]}/p2p/{first['id']}")
        assert second["dialled back"] == [True]
        assert second["causes"] == ["no_route", "reachable"]
