"""A peer whose machine gets another IP address while it is connected: real daemons in network namespaces."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from bench.support.network import Network, Unavailable, _run, enter

from atoll.protocol.libp2p.transport import HivemindTransport

from ...support.slowness import scaled
from .transports import echo, echoes, make, until

pytestmark = pytest.mark.real


@pytest.mark.long
def test_peers_reconnect_soon_after_one_changes_its_address(tmp_path: Path) -> None:
    """Both took the old connection for a live one until libp2p gave it up, after 40 s."""

    async def reaches(one: HivemindTransport, other: HivemindTransport) -> bool:
        one.learn(other.peer_id, other.addresses())  # as from its record
        try:
            async with asyncio.timeout(scaled(3)):
                if await echoes(one, other, "echo"):
                    return True
        except TimeoutError:
            return False
        await asyncio.sleep(0.5)
        return False

    async def run(network: Network) -> None:
        peers: list[HivemindTransport] = []
        try:
            for name in network.names:
                enter(name)  # for the daemon, which is started there: this process speaks to daemons alone
                peers.append(await make(tmp_path, name, listen=["/ip4/0.0.0.0/tcp/0"]))
                await peers[-1].serve("echo", echo)
            stays, moves = peers
            assert await reaches(moves, stays)
            # Each keeps a stream to the other, as the control messages do.
            lasting = [
                await one.open(other.peer_id, "echo", timeout=scaled(5)) for one, other in ((moves, stays), peers)
            ]
            for stream in lasting:
                await stream.send(b"x")
                assert await stream.receive() == b"x"
            host = ["ip", "-n", network.names[1], "addr"]
            _run(*host, "del", f"{network.addresses[1]}/24", "dev", "eth0")
            _run(*host, "add", "10.99.0.77/24", "dev", "eth0")
            async with asyncio.TaskGroup() as group:
                group.create_task(until(lambda: reaches(moves, stays), 30))
                group.create_task(until(lambda: reaches(stays, moves), 30))
        finally:
            await asyncio.gather(*(peer.close() for peer in peers))

    try:
        with Network([1000, 1000], 0.0) as network, ThreadPoolExecutor(1) as thread:
            thread.submit(asyncio.run, run(network)).result()  # the namespaces are that thread's alone
    except Unavailable as error:
        pytest.skip(str(error))
