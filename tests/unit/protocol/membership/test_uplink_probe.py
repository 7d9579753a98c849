"""The first measurement of an uplink, over simulated links."""

import asyncio

import pytest

from atoll.protocol.base.errors import TransportError
from atoll.protocol.membership.bandwidth import Rates
from atoll.protocol.membership.bandwidth_probe import BYTES, LARGEST
from atoll.protocol.membership.uplink_probe import ECHO, PROTOCOL, UplinkProbe
from tests.sim.network import SimNetwork

MBIT = 125e3
FAST = 1000 * MBIT


class World:
    """The host "me" with an uplink, and partners with the given downlinks."""

    def __init__(self, upload, downloads, latency=0.02):
        self.network = SimNetwork(seed=1, latency=latency)
        self.me = self.network.host("me", upload=upload, download=FAST)
        self.partners = [self.network.host(f"p{n}", upload=rate, download=rate) for n, rate in enumerate(downloads)]
        self.rates = Rates(0.0)
        self.is_idle = self.is_known = True
        self.conduct = {}

    def probe(self, transport, rates):
        return UplinkProbe(
            transport,
            rates,
            is_idle=lambda: self.is_idle,
            partners=lambda: [host.peer_id for host in self.partners],
            known=lambda peer: self.is_known,
        )

    def run(self, program=None, seconds=10):
        async def serve(transport):
            await transport.serve(
                PROTOCOL, self.conduct.get(transport.peer_id, self.probe(transport, Rates(0.0)).answer)
            )
            await asyncio.Event().wait()

        async def measure(transport):
            await self.probe(transport, self.rates).run()

        async def main():
            for host in self.partners:
                host.run(serve)
            await asyncio.sleep(0.1)
            self.me.run(program or measure)
            await asyncio.sleep(seconds)

        self.network.run(main())
        return self.rates.upload


@pytest.mark.parametrize("latency", [0.002, 0.1])
@pytest.mark.parametrize("mbit", [0.2, 2, 20, 100])
def test_the_uplink_is_known_within_four_seconds(mbit, latency):
    assert World(mbit * MBIT, [FAST] * 3, latency).run(seconds=4) == pytest.approx(mbit * MBIT, rel=0.2)


@pytest.mark.parametrize(("mbit", "slow"), [(20, 1), (100, 5), (300, 10), (1000, 1)])
def test_one_slow_partner_does_not_make_the_uplink_look_slow(mbit, slow):
    assert World(mbit * MBIT, [slow * MBIT, FAST, FAST]).run() == pytest.approx(mbit * MBIT, rel=0.3)


async def acknowledge_early(stream):
    for _ in range(1000):
        await stream.send(bytes(ECHO))
    await asyncio.sleep(10)


async def greet_late(stream):
    await asyncio.sleep(0.6)
    while True:
        await stream.send((await stream.receive(LARGEST))[-ECHO:])


async def acknowledge_slowly(stream):
    while True:
        await stream.send((await stream.receive(LARGEST))[-ECHO:])
        await asyncio.sleep(0.1)


@pytest.mark.parametrize("mbit", [4, 100])
@pytest.mark.parametrize("conduct", [acknowledge_early, greet_late, acknowledge_slowly])
def test_one_partner_cannot_choose_the_rate(conduct, mbit):
    world = World(mbit * MBIT, [FAST] * 3)
    world.conduct = {"sim-p0": conduct}
    assert world.run() == pytest.approx(mbit * MBIT, rel=0.3)


@pytest.mark.parametrize("partners", [1, 3])
@pytest.mark.parametrize("mbit", [0.2, 4, 100])
def test_greetings_that_are_all_late_do_not_make_the_uplink_look_fast(mbit, partners):
    world = World(mbit * MBIT, [FAST] * partners)
    world.conduct = {host.peer_id: greet_late for host in world.partners}
    assert world.run() == pytest.approx(mbit * MBIT, rel=0.3)


def test_partners_that_refuse_make_room_for_others():
    async def refuse(stream):
        pass

    world = World(20 * MBIT, [FAST] * 4)
    world.conduct = dict.fromkeys(["sim-p0", "sim-p1", "sim-p2"], refuse)
    assert world.run() == pytest.approx(20 * MBIT, rel=0.2)


def test_nothing_is_measured_while_the_link_is_in_use():
    world = World(20 * MBIT, [FAST] * 3)
    world.is_idle = False
    assert world.run() == 0


def test_a_stranger_gets_no_answer_and_gives_up():
    world, ended = World(20 * MBIT, [FAST] * 3), []
    world.is_known = False

    async def measure(transport):
        ended.append(await world.probe(transport, world.rates).run())

    assert world.run(measure, seconds=60) == 0
    assert ended


def test_a_partner_takes_a_limited_amount_from_each_peer():
    world, taken = World(FAST, [FAST]), []

    async def flood(transport):
        for _ in range(2):
            stream = await transport.open(world.partners[0].peer_id, PROTOCOL, timeout=1)
            taken.append(0)
            with pytest.raises(TransportError):  # noqa: PT012
                while True:
                    await stream.send(bytes(LARGEST))
                    await stream.receive(ECHO)
                    taken[-1] += LARGEST

    world.run(flood)
    assert taken == [BYTES, 0]
