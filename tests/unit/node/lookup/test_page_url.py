"""The URL of a page in place of a run address, against local web servers."""

import asyncio
import gzip
import json
import os
import re
import shutil
import socket
import ssl
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import httpx2
import pytest

import atoll
from atoll.__main__ import run
from atoll.bootstrap.monitor.web import create_app
from atoll.node.hub.access import hub_errors
from atoll.node.lookup import download, resolver
from atoll.node.lookup import page as page_module
from atoll.node.reporting.command_warnings import begin_command
from atoll.node.reporting.event_lines import describe
from atoll.node.runtime import server_moves
from atoll.node.runtime.joining import address_to_join, joined_state, read_address
from atoll.protocol.base.errors import AddressError, NetworkError, PageDown, StateError, TicketRefused, UsageError
from atoll.protocol.base.state_folder import StateFolder
from atoll.protocol.libp2p.peers import shortcuts
from atoll.protocol.status.service import describe_run, published_address
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.local_address import keep_local_address, listener_of
from atoll.protocol.wire.ticket import LATEST, Invitation
from tests.support.mock_proxy import set_proxy
from tests.unit.protocol.libp2p.silent_port import hole

from ....support.unsigned_manifest import unsigned_manifest

OWNER = Ed25519Signer.generate()
PEERS = [f"/ip4/127.0.0.1/tcp/1/p2p/{OWNER.peer_id}"]
ADDRESS = str(RunAddress(b"\xaa" * 32, PEERS))
OTHER = str(RunAddress(b"\xbb" * 32, PEERS))
TICKET = Invitation.issue(b"\xaa" * 32, OWNER, [OWNER.peer_id], uses=5, expires=LATEST)
INVITATION = RunAddress(b"\xaa" * 32, PEERS, TICKET).with_secret()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.asked.append(self.path)
        status, headers, body = self.server.routes.get(self.path.partition("?")[0], (404, {}, b""))
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.flush_headers()
        while body is None and not self.server.closing.wait(0.02):
            self.wfile.write(b"x")  # A header that never ends.
        self.end_headers()
        self.wfile.write(body or b"")

    def log_message(self, *_):
        pass


class Page(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.routes = {}
        self.asked = []
        self.closing = threading.Event()
        self.show(ADDRESS)
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()

    def show(self, address, admit="open", path=""):
        self.routes[f"{path}/api/address"] = 200, {}, json.dumps({"address": address, "admit": admit}).encode()

    def stop(self):
        self.closing.set()
        self.shutdown()
        self.server_close()

    def handle_error(self, *_):
        pass  # A client hangs up on an answer that is too long.


@pytest.fixture
def page(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)  # Loading it would take most of the time.
    monkeypatch.setattr(shortcuts, "_KNOWN", {})
    begin_command()
    server = Page()
    yield server
    server.stop()


@pytest.mark.parametrize("admit", ["open", "ticket"])
@pytest.mark.parametrize("state", ["valid", "revoked"])
def test_the_real_page_publishes_only_a_valid_invitation(page, admit, state):
    async def fetch():
        transport = httpx2.ASGITransport(create_app(SimpleNamespace(run=info)))
        async with httpx2.AsyncClient(transport=transport) as client:
            return (await client.get(f"{page.url}/api/address")).content

    manifest = unsigned_manifest("reef", parameters=1000, theta0="0" * 64, access={"admit": admit})
    address = ADDRESS if admit == "open" else INVITATION
    info = describe_run(manifest, address, invitation=state)
    page.routes["/api/address"] = 200, {}, asyncio.run(fetch())
    if (admit, state) == ("ticket", "revoked"):
        with pytest.raises(AddressError, match="closed run"):
            read_address(page.url)
    else:
        assert read_address(page.url) == address


@pytest.mark.parametrize(
    ("admit", "is_server", "refusal"),
    [("open", False, None), ("ticket", True, None), ("ticket", False, "closed run"), ("list", True, "access list")],
)
def test_which_pages_give_the_plain_address(page, admit, is_server, refusal):
    peers = [OWNER.peer_id, Ed25519Signer.generate().peer_id] if admit == "list" else []
    manifest = unsigned_manifest("reef", parameters=1000, theta0="0" * 64, access={"admit": admit, "peers": peers})
    info = describe_run(manifest, ADDRESS)
    page.show(published_address(info, RunAddress.parse(ADDRESS), is_server=is_server), admit)
    if refusal is None:
        assert read_address(page.url) == ADDRESS
    else:
        with pytest.raises(AddressError, match=refusal):
            read_address(page.url)


def test_every_spelling_of_a_url_is_one_page(page):
    page.show(OTHER, path="/runs/reef")
    Path("file").write_text(f"{page.url}/\r\n", "utf-16")
    for text in (page.url, f"<{page.url}/>.", f"{page.url}/?from=chat#join", page.url.upper(), "@file"):
        assert address_to_join(text, None) == ADDRESS
    assert set(page.asked) == {"/api/address"}
    assert len(list(Path("home").rglob("*.address"))) == 1
    assert address_to_join(f"{page.url}/runs/reef/", None) == OTHER


@pytest.mark.slow_after(10)
@pytest.mark.parametrize(
    "command",
    [
        "node", "observe", "helper", "status", "doctor", "pause", "resume", "plan", "verify", "generate",
        "export -o out", "anchor --key k", "anchor delegate --key k", "ticket list", "run pause", "run history",
        "host --join", "run set @address --peer",
    ],
)  # fmt: skip
def test_every_command_asks_the_page(page, command, capsys):
    page.routes.clear()
    assert run([*command.split(), page.url]) == (2 if command == "plan" else 4)
    assert "is not the page of an atoll run" in capsys.readouterr().err


@pytest.mark.slow
def test_the_python_api_uses_the_address_that_the_page_gives(page, monkeypatch):
    import torch

    def connect(address, **_):
        raise NetworkError(address)

    monkeypatch.setattr("atoll.node.api.run.Run._open", lambda _, request: connect(request.address))
    monkeypatch.setattr("atoll.node.api.loading.fetch_weights", connect)
    for function in (atoll.load, atoll.join):
        with pytest.raises(NetworkError, match=re.escape(ADDRESS)):
            function(page.url, torch.nn.Linear(2, 2))


def test_a_service_keeps_the_url_and_can_start_without_the_page(page, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("ATOLL_ADDRESS", page.url)
    assert run(["node", "--service", "systemd"]) == 0
    assert page.url in Path(f"systemd/user/atoll-node-{'a' * 12}.service").read_text()
    page.stop()
    assert address_to_join(page.url, None) == ADDRESS


@pytest.mark.parametrize("state", [None, Path("state")])
def test_a_peer_restarts_while_the_page_is_down(page, state, capsys):
    assert read_address(page.url, state) == ADDRESS
    assert not list(Path().rglob("*.address")), "only a peer stores anything"
    address_to_join(page.url, state)
    StateFolder(Path("state")).close()
    page.routes["/api/address"] = 200, {}, b"<html>Log in to the hotel's network"
    assert address_to_join(page.url, state) == ADDRESS
    page.stop()
    assert address_to_join(page.url, state) == read_address(page.url, state) == ADDRESS
    assert "as before" in capsys.readouterr().err
    with pytest.raises(NetworkError, match="does not answer"):
        address_to_join(page.url, Path("fresh"))


def test_a_first_start_waits_for_the_page(page, monkeypatch):
    page.routes["/api/address"] = 502, {}, b""
    monkeypatch.setattr(resolver, "RETRY_EVERY", 0.01)
    monkeypatch.setattr(resolver, "print_warning", lambda _: page.show(ADDRESS))
    assert address_to_join(page.url, None, 60) == ADDRESS


def test_another_run_is_never_followed_silently(page, capsys):
    address_to_join(page.url, None)
    page.show(OTHER)
    assert read_address(page.url) == OTHER
    assert "now shows run bbbb" in capsys.readouterr().err
    assert joined_state(page.url).name == "a" * 12
    with pytest.raises(UsageError, match="now shows run bbbb") as refusal:
        address_to_join(page.url, None)
    file = Path(re.search(r"`rm (\S+)`", str(refusal.value))[1])
    assert address_to_join(f"@{file}", None) == ADDRESS
    file.write_text("damaged")
    with pytest.raises(StateError, match="delete it"):
        address_to_join(page.url, None)
    file.unlink()
    assert address_to_join(page.url, None) == OTHER


def test_a_new_server_is_reported_and_remembered(page, capsys):
    address_to_join(page.url, None)
    second = Ed25519Signer.generate().peer_id
    page.show(f"{ADDRESS},/ip4/127.0.0.1/tcp/2/p2p/{second}")
    address_to_join(page.url, None)
    assert second in capsys.readouterr().err
    page.stop()
    assert second in address_to_join(page.url, None)


def test_tickets(page, capsys):
    page.show(ADDRESS, "ticket")
    with pytest.raises(TicketRefused, match="publishes no valid one; ask the organiser"):
        address_to_join(page.url, None)
    Path("invited").mkdir()
    Path("invited/tickets-aaaa").touch()
    assert address_to_join(page.url, Path("invited")) == ADDRESS
    page.show(INVITATION, "ticket")
    assert read_address(page.url, is_signing=True) == ADDRESS
    assert address_to_join(page.url, None) == INVITATION
    assert next(Path("home").rglob("*.address")).stat().st_mode & 0o077 == 0
    page.show(ADDRESS, "ticket")  # The invitation is used up.
    assert address_to_join(page.url, None) == INVITATION
    page.show(OTHER, "ticket")
    assert read_address(page.url) == OTHER
    for url in (f"{page.url}/{INVITATION}", page.url.replace("//", f"//ada:{TICKET.token()}@")):
        with pytest.raises(AddressError, match="no password or invitation"):
            read_address(url)
    assert TICKET.token() not in f"{capsys.readouterr()} {page.asked}"


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_the_owner_is_warned_of_plain_http(page, scheme, monkeypatch, capsys):
    monkeypatch.setattr(resolver, "ask", lambda _: page_module.ShownRun(RunAddress.parse(ADDRESS)))
    read_address(f"{scheme}://run.example.org", is_signing=True)
    assert ("plain http" in capsys.readouterr().err) == (scheme == "http")


@pytest.mark.parametrize(
    "answer", ["@secret", "secret", "{url}", "\x1b[2J", ADDRESS.replace("ip4", "unix")], ids=range(5)
)
def test_an_answer_can_name_no_file_or_page(page, answer):
    Path("secret").write_text(INVITATION)
    page.show(answer.format(url=page.url))
    with pytest.raises(AddressError, match="answers with an invalid run address"):
        read_address(page.url)


def test_answers_that_are_malformed_or_too_long(page):
    valid = page.routes["/api/address"][2]
    nested = b'{"more":' + b"[" * 100_000
    for body in (b"", b"[]", b'{"address":"\xff"}', nested, valid + b" " * download.MAX_BYTES, gzip.compress(valid)):
        page.routes["/api/address"] = 200, {"Content-Encoding": "gzip"}, body
        with pytest.raises(AddressError, match="not the page of an atoll run"):
            read_address(page.url)
    page.routes["/api/address"] = 401, {}, b""
    with pytest.raises(AddressError, match="denies access"):
        read_address(page.url)


def test_an_endless_answer_is_given_up(page, monkeypatch):
    monkeypatch.setattr(page_module, "ANSWER_WITHIN", 0.3)
    page.routes["/api/address"] = 200, {}, None
    with pytest.raises(NetworkError, match="in time"):
        read_address(page.url)


@pytest.mark.parametrize(
    "text", ["http://", "http://a:port", "http://a:70000", "http://[::1", "http://a b", "http://\0"]
)
def test_malformed_urls(text):
    with pytest.raises(AddressError, match="not a valid URL"):
        page_module.page_url(text)


def test_redirects_stay_on_the_host(page):
    def redirected(target):
        page.routes["/old/api/address"] = 301, {"Location": f"{target}/api/address"}, b""
        return read_address(f"{page.url}/old")

    assert redirected("") == ADDRESS
    with pytest.raises(AddressError, match="more than 5 times"):
        redirected("/old")
    for target in (f"http://localhost:{page.server_port}", f"file://127.0.0.1{Path.cwd()}"):
        with pytest.raises(AddressError, match=f"redirects to {target};"):
            redirected(target)


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_https(page, monkeypatch):
    def accept():
        connection, client = page.socket.accept()
        return context.wrap_socket(connection, server_side=True), client

    words = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=test -addext"
    subprocess.run([*words.split(), "subjectAltName=IP:127.0.0.1"], check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("cert", "key")
    page.get_request = accept
    url = page.url.replace("http", "https")
    with pytest.raises(AddressError, match="is not trusted"):
        read_address(url)
    monkeypatch.setenv("SSL_CERT_FILE", "cert")
    assert read_address(url) == ADDRESS
    page.routes["/api/address"] = 302, {"Location": f"{page.url}/api/address"}, b""
    with pytest.raises(AddressError, match="redirects to http:"):
        read_address(url)
    monkeypatch.setenv("SSL_CERT_FILE", "key")
    with pytest.raises(NetworkError, match=r"^SSL_CERT_FILE specifies key, which holds no certificate"):
        read_address(url)
    monkeypatch.delenv("SSL_CERT_FILE")
    monkeypatch.setenv("SSL_CERT_DIR", "gone")
    with pytest.raises(NetworkError, match=r"^SSL_CERT_DIR specifies gone, which cannot be read"):
        read_address(url)


def test_only_https_needs_the_certificates(page, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", "gone.pem")
    assert read_address(page.url) == ADDRESS
    with pytest.raises(NetworkError, match=r"^SSL_CERT_FILE specifies gone\.pem, which cannot be read"):
        read_address(page.url.replace("http", "https"))


def test_the_hub_names_the_variable_that_cuts_it_off(page, monkeypatch):
    def failure(error):
        with pytest.raises(NetworkError) as raised, hub_errors("model", "a/b", UsageError):
            raise error
        return str(raised.value)

    monkeypatch.setenv("SSL_CERT_FILE", "gone.pem")
    assert failure(FileNotFoundError(2, "No such file")).startswith("SSL_CERT_FILE specifies gone.pem")
    monkeypatch.delenv("SSL_CERT_FILE")
    monkeypatch.setenv("SSL_CERT_DIR", str(Path(__file__).parent))
    assert "SSL_CERT_DIR limits this machine" in failure(httpx2.ConnectError("[SSL: CERTIFICATE_VERIFY_FAILED]"))


@pytest.mark.parametrize(
    ("scheme", "status", "words"),
    [
        ("http", None, "does not answer"),
        ("https", None, "does not answer"),
        ("http", 503, "answers with HTTP 503"),
        ("http", 407, "has refused the user name and password .HTTP 407"),
        ("https", 501, "does not connect to.*501"),
    ],
)
def test_a_failing_proxy_is_named(page, monkeypatch, scheme, status, words):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv(f"{scheme}_proxy", page.url.replace("//", "//user:secret@"))
    page.routes["http://run.invalid/api/address"] = status, {}, b""
    if status is None:
        page.stop()
    with pytest.raises(NetworkError, match=f"^the proxy in {scheme}_proxy {words}") as raised:
        read_address(f"{scheme}://run.invalid")
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("proxy", "url", "words"),
    [
        ("ada:secret@HERE", "https://run.invalid:8443", "refuses port 8443.*ask the organiser"),
        ("ada:secret/1@HERE", "https://run.invalid", "write / as %2F"),
    ],
)
def test_a_refused_port_and_a_malformed_password_are_explained(page, monkeypatch, proxy, url, words):
    monkeypatch.setattr(Handler, "do_CONNECT", lambda self: self.send_error(403), raising=False)
    set_proxy(monkeypatch, "http://" + proxy.replace("HERE", f"127.0.0.1:{page.server_port}"))
    with pytest.raises(NetworkError, match=words) as raised:
        read_address(url)
    assert "secret" not in str(raised.value)


def resolve_to_ports(monkeypatch, name, ports):
    """Let a name have one address on loopback for each port."""
    real = socket.getaddrinfo

    def look_up(host, port, *_, **__):
        wanted = ports if host == name else [port]
        return [found for one in wanted for found in real("127.0.0.1", one, socket.AF_INET, socket.SOCK_STREAM)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


def test_a_local_page_is_not_asked_through_the_proxy(page, monkeypatch):
    set_proxy(monkeypatch, "http://127.0.0.1:1", "http_proxy")
    resolve_to_ports(monkeypatch, "pi.local", [page.server_port])
    assert read_address(f"http://pi.local:{page.server_port}") == ADDRESS


@pytest.mark.parametrize("asker", ["page", "hub"])
def test_an_address_that_drops_packets_does_not_use_up_the_time(page, monkeypatch, asker):
    url = f"http://run.invalid:{page.server_port}"
    set_proxy(monkeypatch, "*", "no_proxy")
    with hole() as silent:
        resolve_to_ports(monkeypatch, "run.invalid", [int(silent.rpartition("/")[2]), page.server_port])
        if asker == "page":
            assert read_address(url) == ADDRESS
            return
        began = time.monotonic()
        with httpx2.Client(timeout=60) as client:
            monkeypatch.setattr("huggingface_hub.get_session", lambda: client)
            with hub_errors("a/b"):
                assert client.get(f"{url}/api/address").status_code == 200
        assert time.monotonic() - began < 60, "it has waited for the first address"


def test_the_hub_is_reached_with_a_timeout_of_decades(page, monkeypatch):
    with httpx2.Client(trust_env=False) as client:
        monkeypatch.setattr("huggingface_hub.get_session", lambda: client)
        with hub_errors("a/b"):
            assert client.get(f"http://127.0.0.1:{page.server_port}/api/address", timeout=1.5e9).status_code == 200


@pytest.mark.parametrize(("host", "advice"), [("pi.local", "server's own network"), ("run.invalid", "check the URL")])
def test_an_unknown_name_is_not_blamed_on_the_server(page, monkeypatch, host, advice):
    def unknown(*_, **__):
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    with pytest.raises(PageDown, match=f"^the name {host} is not found.*{advice}"):
        read_address(f"http://{host}:8080")


def serve(page, port, run=b"\xaa" * 32, server=OWNER.peer_id, listener=None, admit="open"):
    address = str(RunAddress(run, [f"/dns/home.invalid/tcp/{port}/p2p/{server}"]))
    body = {"address": address, "admit": admit, "listener": listener}
    page.routes["/api/address"] = 200, {}, json.dumps(body).encode()
    return address


def test_a_local_page_gives_a_shortcut_that_stays_out_of_the_address(page):
    address = serve(page, 1, listener=f"/tcp/2/p2p/{OWNER.peer_id}")
    assert address_to_join(page.url, Path("state")) == address
    shortcuts._KNOWN.clear()  # As in a process that the node starts.
    assert server_moves.load_server_moves(RunAddress.parse(address), [Path("state")]).page == page.url
    assert shortcuts.to(OWNER.peer_id) == ["/ip4/127.0.0.1/tcp/2"]


@pytest.mark.parametrize("state", [None, Path("state")])
def test_an_invitation_works_in_the_servers_home_once_the_local_url_has_been_given(page, state):
    address = RunAddress.parse(serve(page, 1, listener=f"/tcp/2/p2p/{OWNER.peer_id}", admit="ticket"))
    with pytest.raises(TicketRefused):
        address_to_join(page.url, state)
    invitation = RunAddress(address.run_id, address.peers, TICKET).with_secret()
    for command in (address_to_join, read_address):
        shortcuts._KNOWN.clear()
        assert command(invitation, state) == invitation
        assert shortcuts.to(OWNER.peer_id) == ["/ip4/127.0.0.1/tcp/2"]


@pytest.mark.parametrize(
    "listener",
    ["/tcp/2/p2p/{other}", "/tcp/0/p2p/{own}", ".example.org/tcp/2/p2p/{own}", "/tcp/2/p2p/{own}/p2p-circuit"],
)
def test_a_page_chooses_only_the_port_of_a_shortcut(page, listener):
    serve(page, 1, listener=listener.format(own=OWNER.peer_id, other=Ed25519Signer.generate().peer_id))
    read_address(page.url)
    assert not shortcuts._KNOWN


@pytest.mark.parametrize("folder", ["home/atoll/host", "elsewhere"])
def test_the_servers_machine_finds_its_shortcut_in_the_state_folder(page, folder):
    address = serve(page, 1)
    Path(folder).mkdir(parents=True)
    Path(folder, "address").write_text(address)
    keep_local_address(Path(folder), OWNER.peer_id, ["/ip4/127.0.0.1/tcp/3/ws", "/ip4/0.0.0.0/tcp/2"])
    assert read_address("@elsewhere/address" if folder == "elsewhere" else address) == address
    assert shortcuts.to(OWNER.peer_id) == ["/ip4/127.0.0.1/tcp/2"]
    assert listener_of(Path(folder)) == f"/tcp/2/p2p/{OWNER.peer_id}"


@pytest.mark.parametrize("change", ["port", "run", "server"])
def test_a_peer_follows_only_its_own_server(page, monkeypatch, change):
    monkeypatch.setattr(server_moves, "FIRST_PAUSE", 0.001)
    serve(page, 1)
    run = RunAddress.parse(address_to_join(page.url, None))
    others = {"run": b"\xbb" * 32, "server": Ed25519Signer.generate().peer_id}
    shown = serve(page, 2, **{name: value for name, value in others.items() if name == change})
    seeds, warnings = {}, []

    def move_seed(peer, addresses):
        is_new = seeds.get(peer) != addresses
        seeds[peer] = addresses
        return is_new

    async def follow():
        transport = SimpleNamespace(daemon_pid=1, unreached=lambda: {OWNER.peer_id: "refused"}, move_seed=move_seed)
        following = asyncio.create_task(server_moves.load_server_moves(run, []).follow(transport, warnings.append))
        async with asyncio.timeout(10):
            while len(page.asked) < 4:  # noqa: ASYNC110
                await asyncio.sleep(0.005)
        following.cancel()

    asyncio.run(follow())
    has_moved = change == "port"
    assert seeds == ({OWNER.peer_id: [*RunAddress.parse(shown).peers, *run.peers]} if has_moved else {})
    assert str(resolver.remembered(page.url, None)) == (shown if has_moved else str(run))
    assert len(warnings) == (change != "server")


def test_the_offline_line_promises_to_follow_only_with_a_url():
    event = {"event": "offline", "reason": "no peer answers"}
    assert "start it again" in describe(event)
    assert "start it again" not in describe(event | {"follows_page": True})
