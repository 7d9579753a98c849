"""A private link against a real page, with a proxy in between that reads and changes the plain http."""

import contextlib
import http.client
import json
import threading
import time
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from msgspec.structs import replace

from atoll.__main__ import run
from atoll.bootstrap.monitor.web import FILES, create_app
from atoll.node.lookup import resolver
from atoll.node.reporting.command_warnings import begin_command
from atoll.node.runtime.joining import address_to_join, read_address, service_address
from atoll.protocol.base.errors import AddressError, NetworkError, PagePrivate
from atoll.protocol.base.state_folder import StateFolder
from atoll.protocol.libp2p.peers import shortcuts
from atoll.protocol.status.updates import Lock
from atoll.protocol.watch.hosted_links import note_folder
from atoll.protocol.watch.link_files import LinkFiles
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.private_link import (
    PRIVATE,
    PrivateLink,
    encrypt_answer,
    new_request,
    new_secret,
    open_answer,
    split_link,
    ticket_seed,
    view_token,
    with_secret,
)
from tests.support.browser import CHROMIUM, MonitorProcess, chromium, open_page

from ...bootstrap.monitor.runs import RUN

OWNER = Ed25519Signer.generate()
RUN_ID = bytes.fromhex(RUN.run_id)
PEERS = [f"/ip4/127.0.0.1/tcp/1/p2p/{OWNER.peer_id}"]
SECRET = new_secret()
LINK = PrivateLink.sign(SECRET, RUN_ID, OWNER, [OWNER.peer_id], issued=1)
INVITATION = RunAddress(RUN_ID, PEERS, LINK.invitation(RUN_ID)).with_secret()
OTHER_RUN = json.dumps({"address": str(RunAddress(b"\xbb" * 32, PEERS)), "admit": "open"}).encode()
PRIVATE_RUN = replace(RUN, admit="ticket", join="atoll node ADDRESS")
VIEWER = {"Authorization": f"Bearer {view_token(SECRET)}"}


def get(url, headers=()):
    """Return the status, the headers and the body."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        response = opener.open(urllib.request.Request(url, headers=dict(headers)), timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, dict(response.headers), response.read()


class Relay(BaseHTTPRequestHandler):
    def do_GET(self):
        proxy = self.server
        status, headers, body = get(proxy.page + self.path, self.headers.items())
        proxy.seen += [f"{self.path}\n{self.headers}".encode(), body]
        status, body = proxy.change(self.path, status, body)
        self.send_response(status)
        for name in headers.keys() & {"content-type", "content-encoding"}:
            self.send_header(name, headers[name])
        if status == 401:
            self.send_header("www-authenticate", headers["www-authenticate"])
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    with MonitorProcess(PRIVATE_RUN, tmp_path_factory.mktemp("page"), lock=Lock(SECRET, INVITATION)) as monitor:
        yield monitor.url.rstrip("/")


@pytest.fixture
def proxy(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    monkeypatch.setattr(shortcuts, "_KNOWN", {})
    begin_command()
    with ThreadingHTTPServer(("127.0.0.1", 0), Relay) as server:
        server.page, server.seen = page, []
        server.change = lambda path, status, body: (status, body)
        server.url = f"http://127.0.0.1:{server.server_port}"
        server.link = with_secret(server.url, SECRET)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def test_a_visitor_without_the_link_gets_only_the_files_that_every_run_has(page):
    routes = [route.path for route in create_app(None).routes if route.path not in FILES]
    assert len(routes) >= 7
    for headers in {}, {"Authorization": f"Bearer {view_token(new_secret())}"}, {"Authorization": "Bearer \xe9"}:
        for route in routes:
            status, _, body = get(page + route, headers)
            assert (status, json.loads(body)) == (401, {"error": PRIVATE}), route


def test_the_token_of_a_browser_shows_the_page_and_no_more(page):
    for route in "/api/run", "/api/curve", "/api/losses", "/api/metrics", "/metrics":
        status, _, body = get(page + route, VIEWER)
        assert (status, b"atoll:" in body, SECRET.encode() in body) == (200, False, False)
    made_from_token = new_request(view_token(SECRET)).hex()
    for route in "/api/address", "/api/link", f"/api/link?request={made_from_token}":
        assert get(page + route, VIEWER)[0] == 401


def test_whoever_reads_and_replays_a_nodes_exchange_learns_no_way_in(proxy):
    assert address_to_join(proxy.link, Path("node")) == INVITATION
    request, answer = proxy.seen
    status, _, replayed = get(proxy.page + request.split()[0].decode())
    assert (status, replayed[:12] != answer[:12]) == (200, True)
    parts = [SECRET, view_token(SECRET), RUN.run_id[:16], OWNER.peer_id, LINK.invitation(RUN_ID).token()[-30:]]
    for part in *map(str.encode, parts), ticket_seed(SECRET, RUN_ID):
        assert part not in request + answer + replayed


@pytest.mark.parametrize("attack", ["other run", "flipped bit", "old answer", "other link", "not found", "empty"])
def test_whoever_changes_the_answer_cannot_send_a_node_elsewhere(proxy, attack):
    read_address(proxy.link)
    old_answer, other = proxy.seen[1], new_secret()

    def change(path, status, body):
        if not path.startswith("/api/link"):
            return 200, OTHER_RUN  # A node that fell back to the plain route would get this.
        return {
            "other run": (200, OTHER_RUN),
            "flipped bit": (200, body[:20] + bytes([body[20] ^ 1]) + body[21:]),
            "old answer": (200, old_answer),
            "other link": (200, encrypt_answer(other, new_request(other), OTHER_RUN)),
            "not found": (404, b""),
            "empty": (200, b""),
        }[attack]

    proxy.change = change
    # Not even a run to which the bare URL has led before stands in for the link's.
    address_to_join(proxy.url, Path("misled"))
    for state in "node", "misled":
        with pytest.raises(AddressError, match="does not fit the link"):
            address_to_join(proxy.link, Path(state))


def test_a_node_restarts_with_its_link_while_the_page_is_down(proxy, capsys):
    address_to_join(proxy.link, Path("node"))
    proxy.change = lambda path, status, body: (503, b"")
    assert address_to_join(proxy.link, Path("node")) == INVITATION
    assert SECRET not in capsys.readouterr().err
    assert all(not file.stat().st_mode & 0o077 for file in Path("node/pages").iterdir())


@pytest.mark.parametrize(
    "form",
    [
        "{}/#key={}",
        "<{}#key={}>",
        "{}/#key={}.",
        "{}/#key={}),",
        "{}/%23key%3D{}",
        "{}/%2523key%253D{}",
        r"{}/\#key\={}",
    ],
)
def test_a_pasted_link_works_and_its_secret_is_never_sent(proxy, form):
    assert read_address(form.format(proxy.url, SECRET)) == INVITATION
    assert SECRET.encode() not in b"".join(proxy.seen)


def test_a_browser_is_sent_on_from_a_link_that_a_mail_filter_has_escaped(page):
    with contextlib.closing(http.client.HTTPConnection(page.removeprefix("http://"), timeout=60)) as connection:
        for path, target in [
            (f"/%23key={SECRET}", f"./#key={SECRET}"),
            (f"/%2523key%253D{SECRET}", f"./#key={SECRET}"),
            (f"/%23key={SECRET}%0D%0Ax:y", None),
            (f"/elsewhere/%23key={SECRET}", None),
        ]:
            connection.request("GET", path)
            response = connection.getresponse()
            response.read()
            assert (response.status, response.getheader("location")) == (307 if target else 404, target)


def test_the_owners_key_is_warned_of_plain_http_since_any_holder_of_the_link_can_pose_as_the_page(
    proxy, monkeypatch, capsys
):
    monkeypatch.setattr(resolver, "is_protected", lambda page: False)
    read_address(proxy.link)
    assert "plain http" not in capsys.readouterr().err
    read_address(proxy.link, is_signing=True)
    assert "plain http" in capsys.readouterr().err


def test_an_error_says_to_ask_for_the_link_and_quotes_no_secret(proxy, capsys):
    wrong = new_secret()
    for entry in proxy.url, with_secret(proxy.url, wrong), proxy.link[:-1]:
        assert run(["status", entry]) == 4
        assert "ask the organiser for the link" in capsys.readouterr().err
    for entry in f"a:1/#key={SECRET}", f"http://a b/#key={SECRET}", f"http://me@a/#key={SECRET}":
        with pytest.raises(NetworkError) as raised:
            RunAddress.parse(read_address(entry))
        assert SECRET[:8] not in str(raised.value)
    assert run(["status", proxy.url, proxy.link]) == 2
    assert SECRET not in capsys.readouterr().err


def test_the_organiser_needs_no_link_while_the_server_runs(proxy, tmp_path):
    plain = str(RunAddress(RUN_ID, PEERS))
    with StateFolder(tmp_path / "server"):
        LinkFiles(tmp_path / "server").write(LINK)
        note_folder(tmp_path / "server")
        assert read_address(proxy.url) == read_address(plain) == INVITATION
        assert read_address(plain, is_signing=True) == plain
    with pytest.raises(PagePrivate):
        read_address(proxy.url)


def test_a_service_reads_its_link_from_a_private_file(proxy):
    word = service_address(proxy.link, Path("node"))
    assert (SECRET in word, Path(word[1:]).stat().st_mode & 0o077) == (False, 0)
    assert read_address(word) == INVITATION
    assert service_address(proxy.url, None) == proxy.url


def test_only_the_owner_can_make_a_link_and_only_for_one_run():
    assert LINK.is_genuine(RUN_ID, OWNER.peer_id)
    assert not LINK.is_genuine(b"\xbb" * 32, OWNER.peer_id)
    assert not LINK.is_genuine(RUN_ID, Ed25519Signer.generate().peer_id)
    assert not PrivateLink(new_secret(), LINK.issue).is_genuine(RUN_ID, OWNER.peer_id)
    assert SECRET not in repr(LINK)


@pytest.mark.slow
def test_the_example_of_the_specification_holds():
    text = Path(__file__).parents[4].joinpath("docs/spec/private-link.md").read_text()
    values = dict(line.split() for line in text.partition("## Example")[2].splitlines() if line.startswith("    "))
    secret = split_link(values["link"])[1]
    assert view_token(secret) == values["token"]
    assert ticket_seed(secret, bytes(32)).hex() == values["seed"]
    assert open_answer(secret, bytes.fromhex(values["request"]), bytes.fromhex(values["answer"])) == b"{}"
    assert encrypt_answer(secret, bytes.fromhex(values["request"]), b"{}") is not None


@pytest.mark.slow
def test_a_replaced_link_closes_the_page(tmp_path):
    with MonitorProcess(PRIVATE_RUN, tmp_path, lock=Lock(SECRET, INVITATION)) as monitor:
        assert get(monitor.url + "metrics", VIEWER)[0] == 200
        monitor.send(Lock())
        deadline = time.monotonic() + 60
        while get(monitor.url + "metrics", VIEWER)[0] != 401:
            assert time.monotonic() < deadline
        assert get(f"{monitor.url}api/link?request={new_request(SECRET).hex()}")[0] == 401


@pytest.mark.long
@pytest.mark.skipif(CHROMIUM is None, reason="needs chromium")
def test_a_browser_shows_the_page_by_the_link_and_never_sends_its_secret(proxy):
    with chromium() as browser:
        tab, _ = open_page(browser, proxy.url)
        tab.wait_for_selector("#private")
        assert tab.inner_text("body").split()[:5] == ["atoll", "This", "run", "is", "private."]
        tab.goto(proxy.link)
        tab.click("#volunteer")
        assert (tab.inner_text("#name"), tab.url, tab.is_hidden("#private")) == (RUN.name, proxy.link, True)
        assert tab.inner_text("#join") == f"atoll node '{proxy.link}'"
        assert "--follow" in tab.inner_text("#join-own-pc")
        for ending in f"/#key%3D{SECRET}),", f"/%23key={SECRET}":
            tab, _ = open_page(browser, proxy.page + ending)
            tab.wait_for_selector("#volunteer")
    sent = b"".join(proxy.seen)
    assert (view_token(SECRET).encode() in sent, SECRET.encode() in sent) == (True, False)
