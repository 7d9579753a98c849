"""Real daemons behind a mock of an HTTP proxy, and behind a mock of a tunnel that has an outage."""

import asyncio
import contextlib
import socket
import subprocess
import sys

import pytest

from atoll.protocol.base.errors import NetworkError
from atoll.protocol.libp2p.peers import discovery
from atoll.protocol.libp2p.peers.http_proxy import HttpProxy
from atoll.protocol.libp2p.transport import HivemindTransport
from atoll.protocol.wire.address import Multiaddr
from tests.support.mock_proxy import MockProxy, set_proxy

pytestmark = [pytest.mark.real, pytest.mark.slow]

NAME = "server.invalid"


@pytest.fixture(autouse=True)
def no_names(monkeypatch):
    real = socket.getaddrinfo

    def look_up(host, *more, **named):
        if host == NAME:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return real(host, *more, **named)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


@contextlib.asynccontextmanager
async def peer(identity, seeds=(), listen=None, **more):
    transport = await HivemindTransport.create(
        identity_path=identity, run_id=bytes(32), seeds=list(seeds), validator=lambda *_: True, listen=listen, **more
    )
    try:
        yield transport
    finally:
        await transport.close()


def port_of(transport):
    return Multiaddr.parse(transport.bound()[0]).port


@pytest.mark.parametrize("suffix", ["", "/ws"])
def test_a_server_that_only_the_proxy_reaches_is_joined(tmp_path, monkeypatch, suffix):
    async def scenario():
        async with (
            peer(tmp_path / "server", listen=[f"/ip4/127.0.0.1/tcp/0{suffix}"]) as server,
            MockProxy(port_of(server)) as proxy,
        ):
            set_proxy(monkeypatch, f"http://127.0.0.1:{proxy.port}")
            async with peer(tmp_path / "node", [f"/dns/{NAME}/tcp/80{suffix}/p2p/{server.peer_id}"]) as node:
                await node.wait_joined(20)
                assert node.proxy is not None
                assert proxy.requests[0].startswith(f"CONNECT {NAME}:80 ".encode())
                assert (f"\r\nHost: {NAME}\r\n".encode() in proxy.passed_on) == bool(suffix)
                node.learn("other", ["/ip4/192.0.2.1/tcp/1"])
                assert server.peer_id in node._relay._routes.addresses("other")[0], "its open port is out of reach"

    asyncio.run(scenario())


def test_a_refused_port_is_explained(tmp_path, monkeypatch):
    async def scenario():
        async with peer(tmp_path / "server") as server, MockProxy(status=403) as proxy:
            set_proxy(monkeypatch, f"http://ada:secret@127.0.0.1:{proxy.port}")
            async with peer(tmp_path / "node", [f"/dns/{NAME}/tcp/31337/p2p/{server.peer_id}"]) as node:
                await node.first_answers([server.peer_id], 20)
                with pytest.raises(NetworkError, match=r"https_proxy refuses port 31337.*ask the organiser") as raised:
                    await node.wait_joined(0)
                assert "secret" not in str(raised.value)
                assert "that the server is running" in str(raised.value)

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("outage", "patience"),
    [(0, 0.0), pytest.param(240, discovery._BACKOFF_PATIENCE, marks=[pytest.mark.long, pytest.mark.timeout(600)])],
)
def test_libp2ps_backoff_does_not_delay_the_return_behind_a_tunnel(tmp_path, monkeypatch, outage, patience):
    monkeypatch.setattr(discovery, "_BACKOFF_PATIENCE", patience)

    async def scenario():
        async with (
            peer(tmp_path / "server", listen=["/ip4/127.0.0.1/tcp/0/ws"]) as server,
            MockProxy(port_of(server), status=502, is_tunnel=True) as tunnel,
            peer(tmp_path / "node", [f"/ip4/127.0.0.1/tcp/{tunnel.port}/ws/p2p/{server.peer_id}"]) as node,
        ):
            assert "server behind it is down" in (await node.first_answers([server.peer_id], 20))[server.peer_id]
            await asyncio.sleep(outage)
            tunnel.status = 200
            began = node.now()
            await node.wait_joined(30)
            print(f"back after {node.now() - began:.1f} s")
            assert outage or node._forwarder._local_ends, "libp2p itself skips the address for 5 s"

    asyncio.run(scenario())


async def reconnect_with_silent_resolver(folder):
    """Runs in a network namespace whose resolver is at 127.0.0.1."""
    named = f"/dns/{NAME}/tcp/80"
    with socket.socket(type=socket.SOCK_DGRAM) as resolver, pytest.MonkeyPatch.context() as patch:
        resolver.bind(("127.0.0.1", 53))
        patch.setattr(socket, "getaddrinfo", lambda *_, **__: [])
        async with (
            peer(folder / "server", listen=["/ip4/127.0.0.1/tcp/0"], announce=[named]) as server,
            MockProxy(port_of(server)) as proxy,
            peer(folder / "node") as node,
        ):
            through = HttpProxy("https_proxy", f"127.0.0.1:{proxy.port}")
            daemon = node._supervisor.current()
            for _ in range(2):
                await node._forwarder.dial(
                    daemon, server.peer_id, Multiaddr.parse(named), through, discovery.DIAL_TIMEOUT
                )
                assert server.peer_id in await daemon.peers()
                await asyncio.sleep(1)  # The daemon learns the name after it has connected.
                await daemon.disconnect(server.peer_id)
            assert b"invalid" in resolver.recv(512, socket.MSG_DONTWAIT), "the daemon has asked for the name"
            assert len(proxy.requests) == 3, "the connection that had to wait was replaced"


@pytest.mark.long
def test_a_proxied_node_reconnects_although_its_resolver_is_silent(tmp_path):
    if subprocess.run("unshare -rnm ip link set lo up", shell=True, check=False).returncode:
        pytest.skip("needs network namespaces")
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    setup = 'ip link set lo up && mount --bind "$0" /etc/resolv.conf && exec "$@"'
    code = (
        "import asyncio, pathlib, sys; from tests.real.network import test_forwarder as here; "
        "asyncio.run(here.reconnect_with_silent_resolver(pathlib.Path(sys.argv[1])))"
    )
    inside = [sys.executable, "-c", code, tmp_path]
    subprocess.run(["unshare", "-rnm", "sh", "-c", setup, tmp_path / "resolv.conf", *inside], check=True, timeout=100)
