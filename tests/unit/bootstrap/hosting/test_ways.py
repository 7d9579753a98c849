"""The ways in which volunteers reach a server: a router's UPnP, a tunnel, or its own ports."""

import asyncio
import json

import pytest

from atoll.bootstrap.hosting import tunnel
from atoll.bootstrap.hosting.summary import Summary
from atoll.bootstrap.hosting.tunnel import tunnel_address, tunnel_url
from atoll.protocol.base.errors import UsageError
from atoll.protocol.libp2p.nat.forwarding import Forwarding
from tests.support.fake_router import FakeRouter
from tests.support.hosting import free_port


@pytest.fixture(autouse=True)
def router(monkeypatch):
    return FakeRouter(monkeypatch)


@pytest.fixture
def home(host, signed):
    """Return a function that starts a server which other machines could reach. Its ports are only bound."""
    return lambda *words: host(*signed, "--listen", host.port, "--http", f"*:{free_port()}", *words, is_first=False)


def test_without_a_name_the_ways_are_listed_and_no_router_is_asked(home, router):
    [error] = home().errors
    assert all(way in error for way in ("--upnp", "https://", "LAN or VPN", "rented server"))
    assert router.searches == 0


def test_the_router_names_the_server_and_is_remembered(home, host, router):
    for started in (home("--upnp"), host(is_first=False)):
        assert "--upnp" in started.server.bootstrap
        assert not [word for word in started.server.bootstrap if word.startswith("--announce")]
        assert "    atoll node http://11.0.0.1:8080" in started.out
        assert "If its address changes" in started.out
        assert "at home, use http://127.0.0.1:8080 " in started.out
    assert (router.additions, router.table) == (4, {})
    assert "--public-name is missing" in host("--no-upnp", is_first=False).errors[0]


def test_a_name_must_lead_to_the_router(home, host, router):
    assert "the router's outside address is 11.0.0.1" in home("--upnp", "--public-name", "11.0.0.2").errors[0]
    assert "--announce=/ip4/11.0.0.1/tcp/40123" in home("--upnp", "--public-name", "11.0.0.1:40123").server.bootstrap

    router.is_down = True
    restarted = host(is_first=False)
    assert restarted.code == 0, "the router may start later than this machine"
    assert "no usable answer" in restarted.err


@pytest.mark.parametrize("is_secure", [False, True])
def test_a_server_restarts_although_its_entry_leads_to_its_old_address(home, host, router, is_secure):
    peer = home("--upnp").server.folder.peer_id()
    asyncio.run(Forwarding({host.port: host.port}, peer).renew())
    router.inside, router.is_secure = "192.168.1.57", is_secure
    assert host(is_first=False).code == 0


@pytest.mark.parametrize("is_forwarded", [False, True])
def test_the_summary_says_whether_the_router_forwards(home, monkeypatch, is_forwarded):
    fields = Summary.fields
    monkeypatch.setattr(Summary, "fields", lambda self, served: fields(self, served | {"forwarded": is_forwarded}))
    out = home("--upnp", "--public-name", "run.example.org", "--skip-check").out
    assert ("The router forwards TCP" in out, "does not forward TCP" in out) == (is_forwarded, not is_forwarded)


@pytest.mark.parametrize(
    ("name", "http", "is_warned"),
    [
        ("run.example.org", "{}", True),
        ("run.example.org", ":{}", True),
        ("2a00::1", "0.0.0.0:{}", True),
        ("run.example.org", "127.0.0.1:{}", False),
        ("https://run.example.org", "{}", False),
        ("127.0.0.1", "{}", False),
    ],
)
def test_a_public_server_warns_of_a_page_that_is_hidden_by_accident(home, name, http, is_warned):
    port = free_port()
    started = home("--public-name", name, "--skip-check", "--http", http.format(port))
    assert (started.code, f"give --http '*:{port}'" in started.err) == (0, is_warned)


@pytest.mark.parametrize("words", [[], ["--upnp"], ["--upnp", "--skip-check"]])
def test_the_pages_port_in_the_public_name_is_refused(home, router, words):
    port = free_port()
    refused = home("--public-name", f"127.0.0.1:{port}", "--http", f"*:{port}", *words)
    assert "is the nodes'" in refused.errors[0]
    assert not router.additions


def test_a_service_starts_with_the_option(home, host):
    assert home("--upnp", "--service", "compose").code == 0
    assert "--upnp" in host(is_first=False).server.bootstrap


def test_a_refusal_names_the_tunnel(home, router):
    router.refusal = 606
    refused = home("--upnp")
    assert (refused.code, "--public-name https://" in refused.errors[0]) == (4, True)


def test_a_tunnel_is_the_servers_address_and_its_traffic_is_stated(host):
    run = "--preset=demo", "--gpu=cpu", "--tokens=1M", "--data=private", "--admit=open", "--http", free_port()
    first = host(*run, "--public-name", "https://run.example.org/", "--skip-check")
    assert "--announce=/dns/run.example.org/tcp/443/wss" in first.server.bootstrap
    assert "--max-upload" in first.err
    for out in (first.out, host(is_first=False).out):
        assert "atoll node https://run.example.org " in out
        assert "It carries about " in out
        assert "TCP port" not in out
    assert json.loads(host("--json", is_first=False).out)["url"] == "https://run.example.org/"


@pytest.mark.parametrize(
    ("words", "code", "fix"),
    [
        (["--upnp"], 2, "give --no-upnp"),
        (["--http", "off"], 2, "give --http"),
        (["--http", "0"], 2, "give --http"),
        ([], 4, "start the tunnel first"),
    ],
)
def test_a_tunnel_that_cannot_work_is_refused(home, words, code, fix):
    refused = home("--public-name", f"https://127.0.0.1:{free_port()}", *words)
    assert (refused.code, fix in refused.errors[0]) == (code, True)


@pytest.mark.parametrize(
    ("lines", "trusted", "advice"),
    [
        (["11.0.0.1, 12.0.0.1"], 1, "give --trusted-proxies 2"),
        (["11.0.0.1", "12.0.0.1"], 2, None),
        (["12.0.0.1"], 2, "give --trusted-proxies 1"),
        ([], 0, None),
    ],
)
def test_the_proxies_are_counted_and_the_trusted_ones_remembered(host, signed, monkeypatch, lines, trusted, advice):
    async def through_proxies(url):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        headers = "".join(f"X-Forwarded-For: {line}\r\n" for line in lines)
        writer.write(f"GET {url} HTTP/1.1\r\nUpgrade: websocket\r\n{headers}\r\n".encode())
        await reader.read()
        writer.close()

    port = free_port()
    monkeypatch.setattr(tunnel, "_request_websocket", through_proxies)
    way = "--public-name", "https://127.0.0.1", "--listen", host.port, "--http", port, "--trusted-proxies", trusted
    started = host(*signed, *way, is_first=False)
    if advice is None:
        assert "prox" not in started.err
    else:
        assert advice in started.err
    assert f"--trusted-proxies={trusted}" in host(is_first=False).server.bootstrap


def test_the_test_of_a_tunnel_names_a_stale_variable(home, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", "gone.pem")
    assert "SSL_CERT_FILE specifies gone.pem" in home("--public-name", f"https://127.0.0.1:{free_port()}").errors[0]


@pytest.mark.parametrize("url", ["https://run.example.org/", "https://11.0.0.1:8443/", "https://[2a00::1]/"])
def test_a_url_and_its_multiaddress_agree(url):
    assert tunnel_url(tunnel_address(url)) == url


@pytest.mark.parametrize(
    "url",
    [
        "http://x.org",
        "https://x.org/run",
        "https://me:secret@x.org",
        "https://",
        "https://x:0",
        "https://x:y",
        "https://[",
    ],
)
def test_a_url_that_peers_cannot_dial_is_refused(url):
    with pytest.raises(UsageError, match="--public-name") as caught:
        tunnel_address(url)
    assert "secret" not in str(caught.value)


def test_a_page_on_loopback_needs_no_open_port(host, signed):
    public = ("--public-name", "run.example.org", "--skip-check")
    assert f"Keep TCP port {host.port} open." in host(*signed, *public).out
    assert f"Keep TCP ports {host.port} and 8080 open." in host("--http", "*:0", is_first=False).out


def test_a_run_on_one_machine_gets_no_advice_for_a_public_server(host):
    done = host("--preset", "demo", "--data", "private")
    assert (done.out + done.err).lower().count("only this machine can") == 1
    assert "(assumed)" in done.out + done.err
    assert "Keep TCP" not in done.out
    assert "owner's key" not in done.out
