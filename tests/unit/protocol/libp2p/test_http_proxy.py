"""Which servers get the user's proxy, when it is used, and how its refusals are worded."""

import asyncio
import base64
import socket
import time
from unittest.mock import AsyncMock, Mock

import pytest

from atoll.protocol.base.errors import PeerUnreachable
from atoll.protocol.libp2p.peers.discovery import BootstrapPeer, Discovery
from atoll.protocol.libp2p.peers.http_proxy import HttpProxy, proxy_for, unset_proxy_advice
from atoll.protocol.libp2p.peers.names import resolved
from atoll.protocol.wire.address import Multiaddr
from tests.support.mock_proxy import MockProxy, no_refusals, set_proxy  # noqa: F401

SERVER = "/dns/run.example.org/tcp/443/wss"


def let_names_have(monkeypatch, *hosts):
    def look_up(*_):
        if not hosts:
            raise socket.gaierror
        return [(0, 0, 0, "", (host, 0)) for host in hosts]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


@pytest.mark.parametrize(
    ("address", "hosts", "no_proxy", "is_proxied"),
    [
        (SERVER, [], "", True),
        (SERVER, ["11.0.0.1"], "ample.org, run.example.org:80,.", True),
        ("/ip4/11.0.0.1/tcp/1", [], "11.0.1.0/24", True),
        (SERVER, [], "*", False),
        (SERVER, [], "other.net, .Example.org", False),
        (SERVER, [], "run.example.org:443", False),
        ("/ip4/11.0.0.1/tcp/1", [], "11.0.0.0/24", False),
        (SERVER, ["192.168.1.5"], "", False),
        ("/ip4/127.0.0.1/tcp/1", [], "", False),
        ("/ip6/::1/tcp/1", [], "", False),
        ("/ip4/10.0.0.1/tcp/1", [], "", False),
        ("/dns/localhost/tcp/1", [], "", False),
        ("/dns/pi.local/tcp/1", [], "", False),
    ],
)
def test_local_and_exempt_servers_get_no_proxy(monkeypatch, address, hosts, no_proxy, is_proxied):
    set_proxy(monkeypatch, "http://ada:secret@127.0.0.1:1", "HTTPS_PROXY")
    monkeypatch.setenv("no_proxy", no_proxy)
    let_names_have(monkeypatch, *hosts)
    proxy = asyncio.run(proxy_for(Multiaddr.parse(address)))
    assert (proxy is not None) == is_proxied
    assert "secret" not in f"{proxy} {proxy!r}"


@pytest.mark.parametrize(
    ("url", "status", "words"),
    [
        ("http://ada:s%2Fecret@HERE", 407, "user name and password"),
        ("ada:s%2Fecret@HERE", 403, "administrator"),
        ("http://ada:s%2Fecret@HERE", 503, "server may be down"),
        ("http://ada:ecret/1@HERE", None, "write / as %2F"),
        ("http://ada:1#ecret@HERE", None, "write / as %2F"),
        ("http://ada:[ecret@HERE", None, "as %5B"),
        ("socks5://ada:ecret@HERE", None, "only an http:// or https:// proxy"),
    ],
)
def test_a_failure_names_the_variable_and_never_the_password(monkeypatch, url, status, words):
    async def scenario():
        async with MockProxy(status=status) as mock:
            proxy = HttpProxy("https_proxy", url.replace("HERE", f"127.0.0.1:{mock.port}"))
            set_proxy(monkeypatch, proxy.url)
            with pytest.raises(PeerUnreachable, match=f"https_proxy.*{words}") as raised:
                await proxy.connect(Multiaddr.parse(SERVER))
            assert "ecret" not in str(raised.value)
            return mock.requests

    logins = [base64.b64encode(b"ada:s/ecret") in request for request in asyncio.run(scenario())]
    assert logins == ([] if status is None else [True])


@pytest.mark.parametrize("direct_problem", [None, "packets are dropped"])
def test_the_proxy_is_used_only_if_the_direct_way_fails(monkeypatch, direct_problem):
    set_proxy(monkeypatch, "http://127.0.0.1:1")
    let_names_have(monkeypatch, "11.0.0.1")
    found = Discovery(
        Mock(dial=AsyncMock()),
        Mock(),
        Mock(addresses=lambda _: []),
        [],
        "",
        clock=float,
        is_active=bool,
        make_stream=Mock(),
        forwarder=AsyncMock(),
    )
    found._try_ports = AsyncMock(return_value=direct_problem)
    found._ask_first = AsyncMock(return_value=None)
    assert asyncio.run(found._greet(BootstrapPeer("seed", [SERVER]))) is None
    assert found.forwarder.dial.called == (direct_problem is not None)


def test_many_ipv6_addresses_do_not_crowd_out_the_one_of_ipv4(monkeypatch):
    let_names_have(monkeypatch, *(f"2001:db8::{last}" for last in range(1, 10)), "192.0.2.1")
    assert "/ip4/192.0.2.1/tcp/1" in asyncio.run(resolved(["/dns/run.example.org/tcp/1"], 20))


@pytest.mark.parametrize("status", [401, 407])
def test_a_refused_password_is_not_sent_again_soon(monkeypatch, caplog, status):
    async def scenario():
        async with MockProxy(status=status) as mock:
            set_proxy(monkeypatch, f"http://ada:secret@127.0.0.1:{mock.port}")
            seeds = [BootstrapPeer(name, ["/ip4/11.0.0.1/tcp/443"]) for name in "ab"]
            discovery = Discovery(Mock(), Mock(), Mock(), seeds, "", clock=float, is_active=Mock(), make_stream=Mock())
            for clock.return_value, sent in [(0, 1), (1700, 1), (1900, 2)]:
                reasons = await asyncio.gather(*(discovery._dial_through_proxy(seed, "down") for seed in seeds))
                assert all("If this machine needs the proxy" in reason and "password" in reason for reason in reasons)
                assert len(mock.requests) == sent

    clock = Mock(return_value=0)
    monkeypatch.setattr(time, "time", clock)
    asyncio.run(scenario())
    assert caplog.text.count("locking the account") == 1


@pytest.mark.parametrize("variable", ["http_proxy", "https_proxy", "all_proxy"])
def test_a_proxy_only_for_http_gets_a_hint(monkeypatch, variable):
    set_proxy(monkeypatch, "http://127.0.0.1:1", variable)
    assert ("set https_proxy too" in unset_proxy_advice()) == (variable == "http_proxy")
