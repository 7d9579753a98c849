"""Keeping a router's ports, against a fake router."""

import asyncio

import pytest

from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.libp2p.nat import forwarding
from atoll.protocol.libp2p.nat.forwarding import LEASE, Forwarding, peer_ports
from atoll.protocol.libp2p.nat.router import is_from_router
from tests.support.fake_router import INSIDE, FakeRouter


@pytest.fixture
def router(monkeypatch):
    monkeypatch.setattr(forwarding, "LOOK_EVERY", 0.001)
    return FakeRouter(monkeypatch)


def test_ports_return_after_a_restart_and_close_at_the_end(router):
    async def scenario():
        news = asyncio.Queue()
        async with asyncio.timeout(30), Forwarding({40123: 31337}).kept(news.put_nowait, news.put_nowait):
            assert news.get_nowait() == "11.0.0.1"
            router.is_down = True
            assert "no usable answer" in await news.get()
            await asyncio.sleep(0.02)
            router.restart("11.0.0.2")
            router.is_down = False
            assert await news.get() == "11.0.0.2", "a fault is told only once"
            assert router.table == {40123: (INSIDE, 31337, LEASE)}
        assert router.table == {}

    asyncio.run(scenario())


def test_a_lease_is_renewed_only_when_it_is_half_over(router, monkeypatch):
    ports = Forwarding({1: 1})
    asyncio.run(ports.renew())
    asyncio.run(ports.renew())
    assert (router.additions, router.searches) == (1, 1)
    monkeypatch.setattr(forwarding, "LEASE", -1)
    asyncio.run(ports.renew())
    assert router.additions == 2


def test_a_router_without_leases_gets_a_permanent_entry(router):
    router.has_leases = False
    asyncio.run(Forwarding({1: 1}).renew())
    assert router.table == {1: (INSIDE, 1, 0)}


def test_the_port_of_another_machine_is_neither_taken_nor_closed(router):
    ports = Forwarding({1: 1, 2: 2})
    asyncio.run(ports.renew())
    theirs = router.table[2] = "192.168.1.9", 2, 0
    with pytest.raises(NetworkError, match=r"TCP port 2 .*no other machine uses"):
        asyncio.run(ports.renew())
    asyncio.run(ports.close())
    assert router.table == {2: theirs}


@pytest.mark.parametrize("refusal", [None, 501])
@pytest.mark.parametrize("outside", ["100.64.0.7", "192.168.0.5", "0.0.0.0", "", None, "\x1b[2J"])
def test_a_router_without_a_public_address_is_named(router, outside, refusal):
    router.outside, router.refusal = outside, refusal
    with pytest.raises(NetworkError, match="carrier's NAT") as caught:
        asyncio.run(Forwarding({1: 1}).renew())
    assert str(caught.value).isprintable()


@pytest.mark.parametrize(
    ("location", "sender", "gateways", "expected"),
    [
        ("http://192.168.1.1:5000/root.xml", "192.168.1.1", {"192.168.1.1"}, True),
        ("http://192.168.1.1:5000/root.xml", "192.168.1.1", set(), True),
        ("http://192.168.1.7/root.xml", "192.168.1.7", {"192.168.1.1"}, False),
        ("http://192.168.1.7/root.xml", "192.168.1.1", {"192.168.1.1"}, False),
        ("http://11.0.0.1/root.xml", "11.0.0.1", set(), False),
        ("http://[", "192.168.1.1", {"192.168.1.1"}, False),
    ],
)
def test_only_the_gateways_own_answer_counts(location, sender, gateways, expected):
    assert is_from_router(location, sender, gateways) is expected


def test_the_outside_port_is_the_announced_one():
    listen = ["/ip6/::/tcp/6", "/ip4/0.0.0.0/tcp/4"]
    assert peer_ports(listen, []) == {4: 4}
    assert peer_ports(listen, ["/dns/home.example.org/tcp/40123"]) == {40123: 4}
    with pytest.raises(UsageError, match="--listen"):
        peer_ports(["/ip6/::/tcp/6", "/ip4/127.0.0.1/tcp/4"], [])
