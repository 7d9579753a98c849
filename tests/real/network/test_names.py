"""Real daemons dial names that only the system's resolver knows."""

import asyncio
import contextlib
import shutil
import socket
import ssl
import subprocess

import pytest

from atoll.protocol.base.errors import NetworkError
from atoll.protocol.libp2p.transport import HivemindTransport
from atoll.protocol.wire.address import peer_of
from atoll.protocol.wire.identity import Ed25519Signer

pytestmark = [pytest.mark.real, pytest.mark.slow]

NAME = "server.invalid"


@pytest.fixture
def hosts(monkeypatch):
    """The names of this process's resolver, which the daemon cannot see."""
    known, real = {NAME: "127.0.0.1"}, socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda host, *more, **named: real(known.get(host, host), *more, **named))
    return known


@contextlib.asynccontextmanager
async def peer(identity, seeds=(), listen=None):
    transport = await HivemindTransport.create(
        identity_path=identity, run_id=bytes(32), seeds=list(seeds), validator=lambda *_: True, listen=listen
    )
    try:
        yield transport
    finally:
        await transport.close()


def test_a_name_is_looked_up_again_for_each_connection(tmp_path, hosts):
    async def scenario():
        async with contextlib.AsyncExitStack() as first:
            server = await first.enter_async_context(peer(tmp_path / "server"))
            port = server.bound()[0].rpartition("/")[2]
            async with peer(tmp_path / "node", [f"/dns/{NAME}/tcp/{port}/p2p/{server.peer_id}"]) as node:
                await node.wait_joined(20)
                await first.aclose()
                hosts[NAME] = "127.0.0.2"
                async with peer(tmp_path / "server", listen=[f"/ip4/127.0.0.2/tcp/{port}"]) as moved:
                    await asyncio.wait_for(moved.dht.joined.wait(), 40)

    asyncio.run(scenario())


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
@pytest.mark.parametrize(("transport", "is_trusted"), [("wss", True), ("tls/ws", True), ("wss", False)])
def test_tls_keeps_the_name_and_checks_the_authority(tmp_path, hosts, monkeypatch, transport, is_trusted):
    words = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=test -addext"
    subprocess.run([*words.split(), f"subjectAltName=DNS:{NAME}"], check=True, capture_output=True, cwd=tmp_path)
    if is_trusted:
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    names = []
    context.sni_callback = lambda _, name, __: names.append(name)

    async def scenario():
        requests = asyncio.Queue()

        async def answer(reader, writer):
            requests.put_nowait(await reader.read(4096))
            writer.transport.abort()

        async with await asyncio.start_server(answer, "127.0.0.1", 0, ssl=context) as proxy:
            port = proxy.sockets[0].getsockname()[1]
            address = f"/dns/{NAME}/tcp/{port}/{transport}/p2p/{Ed25519Signer.generate().peer_id}"
            async with peer(tmp_path / "node", [address]) as node:
                if is_trusted:
                    assert f"Host: {NAME}".encode() in await asyncio.wait_for(requests.get(), 20)
                    return
                await node.first_answers([peer_of(address)], 20)
                with pytest.raises(NetworkError, match="certificate is not trusted"):
                    await node.wait_joined(0)

    asyncio.run(scenario())
    assert set(names) == {NAME}
