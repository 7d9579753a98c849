"""The simulated relay: who needs it, its shared rate, its stream limits and its crash."""

import asyncio

import pytest

from atoll.bootstrap.peer.duties import relay as real
from atoll.protocol.base.errors import PeerUnreachable, StreamClosed
from atoll.protocol.libp2p.nat.relay import IDLE
from tests.sim.network import SimNetwork
from tests.sim.relay import SimRelay


async def answer(stream):
    while True:
        await stream.send((await stream.receive(1 << 20))[:1])


def run(main, reachable="", **options):
    network = SimNetwork(latency=0.001)
    network.relay = SimRelay(network.host("relay"), 1e5, **options)
    hosts = {name: network.host(name, reachable=name in reachable) for name in "abcd"}

    def connect(caller, target):
        return hosts[caller].transport.open(hosts[target].peer_id, "test", timeout=5)

    async def whole():
        for host in hosts.values():
            await host.transport.serve("test", answer)
        await main(connect, network)

    network.run(whole())


@pytest.mark.parametrize(("options", "seconds"), [({}, 2), ({"reachable": "a"}, 1), ({"punches": 1.0}, 0)])
def test_only_circuits_share_the_rate(options, seconds):
    async def main(connect, network):
        streams = [await connect(*pair) for pair in ("ab", "cd")]
        for stream in streams:
            await stream.send(bytes(100_000))
        for stream in streams:
            await stream.receive()
        assert network.loop.time() == pytest.approx(seconds, abs=0.1)

    run(main, **options)


@pytest.mark.parametrize("limit", [{"max_streams": 6}, {"max_per_peer": 2}])
def test_a_full_relay_refuses_circuits_until_one_has_been_idle(limit):
    async def main(connect, network):
        await (await connect("a", "b")).close()
        await asyncio.sleep(IDLE - 1)
        with pytest.raises(PeerUnreachable, match="full"):
            await connect("a", "c")
        await asyncio.sleep(2)
        await connect("a", "c")
        assert (network.relay.refusals, network.relay.most_streams) == (1, 6)

    run(main, **limit)


def test_circuits_break_with_the_relay_and_return_with_it():
    async def main(connect, network):
        stream = await connect("a", "b")
        network.relay.host.crash()
        with pytest.raises(StreamClosed):
            await stream.receive()
        with pytest.raises(PeerUnreachable):
            await connect("a", "b")
        network.relay.host.restart()
        await connect("a", "b")

    run(main)


def test_a_host_that_is_cut_off_from_the_relay_keeps_only_its_direct_streams():
    async def main(connect, network):
        relayed, direct = await connect("a", "b"), await connect("a", "c")
        cut = network.cut("a", "relay")
        for stream in (relayed, direct):
            await stream.send(b"x")
        assert await asyncio.wait_for(direct.receive(), 1) == b"x"
        answer = asyncio.ensure_future(relayed.receive())
        await asyncio.sleep(5)
        assert not answer.done()
        cut.heal()
        assert await asyncio.wait_for(answer, 10) == b"x"

    run(main, reachable="c")


def test_the_default_limits_are_those_of_the_real_relay():
    async def main(connect, network):
        assert (network.relay.max_streams, network.relay.max_per_peer) == (real.MAX_STREAMS, real.MAX_PER_PEER)

    run(main)
