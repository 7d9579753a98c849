"""What ``atoll host`` does for ``--admit link``, and what it says without it."""

import json
import os
import re
from pathlib import Path

import pytest

from atoll.__main__ import run
from atoll.node.commands import host_steps
from atoll.node.hosting.summary import Summary
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.link_files import LinkFiles
from tests.real.harness import OWNER, small_manifest, text_folder

LINK = re.compile(r"http://127\.0\.0\.1:8080/#key=[a-z2-7]{26}")
PLANNED = "--preset", "demo", "--data", "private"
WARNING = "can download your"


def sign(**access):
    manifest = small_manifest(text_folder(Path(f"text-{access.get('admit')}")), access={"steerable": True, **access})
    Path("signed.toml").write_text(manifest.to_toml())
    Path("owner.key").write_bytes(OWNER.marshal())
    Path("owner.key").chmod(0o600)
    return "--manifest", "signed.toml", "--key", "owner.key"


@pytest.mark.slow
def test_the_link_lasts_through_restarts_and_next_runs_but_stays_out_of_a_services_log(host, monkeypatch):
    monkeypatch.setattr(os, "isatty", lambda descriptor: False)
    [link] = set(LINK.findall(host(*PLANNED, "--admit", "link").out))
    assert Manifest.load("server/run.toml").access.admit == "ticket"
    assert Path("server/link").read_text() == f"{link}\n"
    for words in [], ["--verbose"]:
        as_service = host(*words, is_first=False).out
        assert ("#key=" in as_service, "the LINK in" in as_service) == (False, True)
    assert json.loads(host("--json", is_first=False).out)["link"] == link
    assert link in host(*PLANNED, "--admit", "link").out

    following = host(*PLANNED, "--after", "server", state="next")
    assert (link in following.out, "goes on from" in following.out) == (True, True)
    opened = host(*PLANNED, "--after", "next", "--admit", "open", state="open")
    assert ("#key=" in opened.out, "need a new link or URL" in opened.err) == (False, True)


def test_a_signed_run_with_tickets_gets_a_link_and_a_damaged_one_opens_nothing(host):
    assert LINK.search(host(*sign(admit="ticket"), "--admit", "link").out)
    files = LinkFiles(Path("server"))
    files.record.write_bytes(b"damaged")
    assert "opens to nobody" in host(is_first=False).out
    assert files.is_private


@pytest.mark.parametrize(
    ("words", "cause"), [([], 'access.admit = "ticket"'), (["--http", "off"], "leave out --http off")]
)
def test_a_link_is_refused_where_it_cannot_work(host, words, cause):
    done = host(*sign(), "--admit", "link", *words)
    assert (done.code, done.server) == (2, None)
    assert cause in done.errors[0]
    assert LINK.search(host(*sign(admit="ticket"), "--admit", "link").out)  # The folder has not taken the open run.


@pytest.mark.parametrize("url", ["http://run.example.org:8080/", "https://run.example.org/"])
def test_the_host_says_what_plain_http_means_for_a_browser(host, monkeypatch, url):
    monkeypatch.setattr(Summary, "_is_local", False)
    monkeypatch.setattr(Summary, "_public_url", lambda self, local: url)
    said = host(*sign(admit="ticket"), "--admit", "link").out
    assert ("steal the link from a browser" in said) == url.startswith("http:")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["manifest new", "plan -o run.toml"])
def test_a_manifest_for_a_link_says_how_to_get_the_link(host, capsys, command):
    assert run([*command.split(), *PLANNED, "--admit", "link"]) == 0
    assert "atoll host --manifest FILE --admit link" in " ".join("".join(capsys.readouterr()).split())


@pytest.mark.parametrize(
    ("admit", "words", "who"),
    [
        ("open", ["--public-name", "run.example.org"], "who finds this server"),
        ("open", ["--listen", "{port}"], "in your network"),
        ("open", [], None),
        ("ticket", ["--public-name", "run.example.org"], None),
    ],
)
def test_an_open_run_says_what_it_shares_before_it_serves(host, monkeypatch, capsys, admit, words, who):
    async def serve(server, on_serving, warn):
        said.append(capsys.readouterr().err)
        return 0

    said = []
    monkeypatch.setattr(host_steps, "serve", serve)
    ports = ["--public-name", "127.0.0.1", "--http", "off", "--skip-check"]
    if "--listen" not in words:
        ports += ["--listen", f"127.0.0.1:{host.port}"]
    host(*sign(admit=admit), *ports, *(word.format(port=host.port) for word in words), is_first=False)
    assert (WARNING in said[0]) == (who is not None)
    assert who is None or re.search(rf"anybody {who} {WARNING} \d+ files?; .*--admit link", said[0])
