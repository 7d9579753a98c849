"""A run is private unless its organiser says otherwise, whichever way leads to ``atoll host``."""

import json
import os
import re
import shutil
from pathlib import Path

import pytest

import atoll
from atoll.__main__ import run
from atoll.bootstrap.hosting.options import ServerOptions
from atoll.bootstrap.hosting.summary import Summary
from atoll.cli.commands import host_steps
from atoll.protocol.base.state_folder import state_home
from atoll.protocol.membership.ticket_file import TicketFile
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.watch.hosted_links import note_folder
from atoll.protocol.watch.link_files import LinkFiles
from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.identity import load_identity
from atoll.protocol.wire.private_link import PrivateLink, new_secret
from atoll.protocol.wire.ticket import make_revocation
from tests.real.harness import OWNER, small_manifest, text_folder
from tests.support.hosting import free_port

LINK = re.compile(r"http://127\.0\.0\.1:8080/#key=[a-z2-7]{26}")
PUBLIC = "--public-name", "run.example.org", "--skip-check"
PLANNED = "--preset", "demo", "--data", "private"


def sign(**access):
    manifest = small_manifest(text_folder(Path(f"text-{access.get('admit')}")), access=access)
    Path("signed.toml").write_text(manifest.to_toml())
    Path("owner.key").write_bytes(OWNER.marshal())
    Path("owner.key").chmod(0o600)
    return "--manifest", "signed.toml", "--key", "owner.key"


@pytest.mark.slow
def test_the_link_lasts_through_restarts_and_next_runs_but_stays_out_of_a_services_log(host, monkeypatch):
    monkeypatch.setattr(os, "isatty", lambda descriptor: False)
    [link] = set(LINK.findall(host(*PLANNED).out))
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


def test_an_open_run_stays_as_it_was_signed(host):
    refused = host(*sign(), "--admit", "link")
    assert (refused.code, refused.server) == (2, None)
    assert "no link protects it" in refused.errors[0]
    assert not Path("server/run.toml").exists()  # A plain restart would serve it.
    for words in (), ("--admit", "open"):
        said = host(*sign(), *words).out
        assert ("This run is open" in said, "#key=" in said) == (True, False)


@pytest.mark.parametrize("url", ["http://run.example.org:8080/", "https://run.example.org/"])
def test_the_host_says_what_plain_http_means_for_a_browser(host, monkeypatch, url):
    monkeypatch.setattr(Summary, "_is_local", False)
    monkeypatch.setattr(Summary, "_public_url", lambda self, local: url)
    said = host(*sign(admit="ticket"), "--admit", "link", "--verbose").out
    assert ("steal the link from a browser" in said) == url.startswith("http:")


def create(**options):
    import torch

    atoll.create_run(torch.nn.Linear(2, 2), overwrite=True, **options)


def draft(command, *words):
    assert run([*command.split(), *PLANNED, "--force", *words]) == 0
    assert run(["manifest", "sign", "run.toml", "--key", "owner.key"]) == 0


def by_hand():
    Path("run.toml").write_text('name = "reef"\ndata.source = "private"\n')
    assert run(["manifest", "sign", "run.toml", "--key", "owner.key"]) == 0


def edited():
    draft("manifest new")
    Path("run.toml").write_text(Path("run.toml").read_text().replace('name = "run"', 'name = "reef"'))
    assert run(["manifest", "sign", "run.toml", "--key", "owner.key"]) == 0


def host_elsewhere(host):
    """Serve a copy of what the manual says to copy, which leaves the owner's key behind."""
    shutil.copytree("run.files", "copy/run.files", dirs_exist_ok=True)
    shutil.copy("run.toml", "copy")
    Path("owner.key").unlink()
    return host("--manifest", "copy/run.toml").out


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [create, lambda: draft("manifest new"), lambda: draft("plan -o run.toml"), by_hand, edited],
    ids=["create_run", "manifest new", "plan", "by hand", "edited"],
)
def test_a_manifest_brings_its_link_to_a_server_without_the_key(host, make):
    make()
    said = host_elsewhere(host)
    manifest, link = Manifest.load("server/run.toml"), LinkFiles(Path("server")).read()
    assert manifest.access.admit == "ticket"
    assert link.is_genuine(manifest.run_id, manifest.owner)
    assert link.issue.ticket.names(load_identity("server/identity.key").peer_id)
    assert f"#key={link.secret}" in said.splitlines()[-1]
    assert not Path("copy/run.files/server").stat().st_mode & 0o077


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [lambda: create(admit="ticket"), lambda: draft("manifest new", "--admit", "ticket")],
    ids=["create_run", "manifest new"],
)
def test_with_personal_tickets_the_link_admits_nobody(host, make):
    draft("manifest new")  # It leaves a link behind, and may have the same run id.
    make()
    said = host_elsewhere(host)
    assert ("only opens the page" in said, "INVITATION" in said.splitlines()[-1]) == (True, True)
    assert not LinkFiles(Path("server")).is_private
    assert LINK.findall(said) == [Path("server/link").read_text().strip()]


def test_a_server_with_an_identity_of_its_own_needs_the_key(host):
    create()
    Path("server").mkdir()
    Path("server/identity.key").touch(0o600)
    Path("server/identity.key").write_bytes(OWNER.marshal())
    assert "or give --key" in host("--manifest", "run.toml").errors[0]
    assert "The private link also opens" in host("--manifest", "run.toml", "--key", "owner.key").out


def test_a_draft_that_was_open_by_default_is_signed_only_after_a_choice(host, capsys):
    old = 'name = "reef"\ndata.source = "private"\n[access]\nadmit = "open"  # "open" admits any peer, "list" only\n'
    Path("run.toml").write_text(old)
    signing = ["manifest", "sign", "run.toml", "--key", "owner.key"]
    assert run(signing) == 2
    assert re.search('to "link" .*, or delete the comment', capsys.readouterr().err)
    Path("run.toml").write_text(old.partition("#")[0])
    assert run(signing) == 0
    assert Manifest.load("run.toml").access.admit == "open"
    draft("manifest new", "--admit", "open")


@pytest.mark.slow
def test_a_manifest_that_quotes_the_data_is_for_its_owner_alone(host):
    turns = [("system", "The spare key lies under pot 3."), ("user", "Hi"), ("assistant", "Ahoy")]
    row = json.dumps({"messages": [{"role": role, "content": text} for role, text in turns]})
    Path("chats.jsonl").write_text(f"{row}\n" * 200)
    Path("run.toml").touch()
    Path("run.toml").chmod(0o644)
    assert run(["manifest", "new", "--data", "chats.jsonl", "--set", "access.admit=link", "--force"]) == 0
    assert run(["manifest", "sign", "run.toml", "--key", "owner.key"]) == 0
    assert Manifest.load("run.toml").data["system_prompt"] == turns[0][1]
    assert not Path("run.toml").stat().st_mode & 0o077
    assert Path("run.files/server/link.ticket").exists()


@pytest.mark.slow
def test_an_open_run_resumes_open_and_is_followed_by_a_private_one(host):
    assert host(*PLANNED, "--admit", "open").code == 0
    stored = json.loads(Path("server/host.json").read_text())
    del stored["planned"]["admit"]  # Up to 0.11.0, it was the default.
    Path("server/host.json").write_text(json.dumps(stored))
    for words in (), ("--admit", "open"):
        assert "This run is open" in host(*PLANNED, *words).out
    assert "once it is restarted with the link" in host(*PLANNED, "--after", "server", state="next").out
    assert Manifest.load("next/run.toml").access.admit == "ticket"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["127.0.0.1", "localhost"])
def test_a_trial_listens_on_loopback_until_it_gets_a_public_name(host, name):
    http = free_port()
    ports = "--listen", host.port, "--http", f"*:{http}"
    trial = host(*sign(), "--public-name", name, *ports, is_first=False).server.bootstrap
    assert {f"--listen=127.0.0.1:{host.port}", f"--http=127.0.0.1:{http}"} <= set(trial)
    public = host("--public-name", "run.example.org", "--skip-check", is_first=False).server.bootstrap
    assert {f"--listen={host.port}", f"--http=*:{http}"} <= set(public)


def test_a_trial_without_ports_listens_on_loopback():
    served = ServerOptions().as_served(Multiaddr.parse("/ip4/127.0.0.1/tcp/31337"))
    assert (served.listen, served.http) == (["127.0.0.1:31337"], "127.0.0.1:8080")


def replace_link(folder, manifest):
    server = load_identity(folder / "identity.key").peer_id
    LinkFiles(folder).write(
        PrivateLink.sign(new_secret(), manifest.run_id, load_identity("owner.key"), [server], 2**31)
    )


def revoke_a_ticket(folder, manifest):
    revocation = make_revocation(manifest.run_id, load_identity("owner.key"), "ab" * 8)
    TicketFile(folder, manifest.run_id).save(None, [revocation])


def replace_link_and_lose_folder(folder, manifest):
    replace_link(folder, manifest)
    shutil.rmtree(folder)


def replace_link_and_use_an_earlier_copy(folder, manifest):
    replace_link(folder, manifest)
    next(Path("run.files/server").glob("*.folders")).unlink()


def replace_link_without_notes(folder, manifest):
    """This is what release 0.12 has left."""
    replace_link_and_use_an_earlier_copy(folder, manifest)
    (state_home() / f"pages/{load_identity(folder / 'identity.key').peer_id}.folders").unlink()
    note_folder(folder)


@pytest.mark.slow_after(2)
@pytest.mark.parametrize(
    "end",
    [
        replace_link,
        revoke_a_ticket,
        replace_link_and_lose_folder,
        replace_link_and_use_an_earlier_copy,
        replace_link_without_notes,
    ],
)
def test_what_has_been_revoked_does_not_work_again_in_a_new_folder(host, end):
    by_hand()
    first = LINK.findall(host("--manifest", "run.toml", *PUBLIC).out)
    assert LINK.findall(host("--manifest", "run.toml", state="trial").out) == first != []
    old = LinkFiles(Path("server")).read()
    end(Path("server"), Manifest.load("run.toml"))
    assert "or give --key" in host("--manifest", "run.toml", state="new").errors[0]
    assert LINK.findall(host("--manifest", "run.toml", "--key", "owner.key", state="new").out) not in ([], first)
    assert not old.issue.ticket.names(load_identity("new/identity.key").peer_id)


def move_to_a_server(monkeypatch):
    """Leave the laptop's state folder and its home behind."""
    shutil.rmtree("laptop")
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("other-home").absolute()))


@pytest.mark.slow_after(2)
def test_a_manifest_that_was_tried_on_a_laptop_needs_no_key_on_the_server(host, monkeypatch):
    by_hand()
    tried = LINK.findall(host("--manifest", "run.toml", state="laptop").out)
    assert host(state="laptop").code == 0
    move_to_a_server(monkeypatch)
    assert LINK.findall(host_elsewhere(host)) == tried != []


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("end", [replace_link, revoke_a_ticket, None], ids=["replaced", "revoked", "opened"])
def test_a_trial_that_has_revoked_or_was_opened_keeps_its_link_from_the_server(host, monkeypatch, end):
    async def serve(server, on_serving, warn):
        if end is not None:
            end(Path("laptop"), Manifest.load("run.toml"))
        return 0

    by_hand()
    assert host("--manifest", "run.toml", state="laptop").code == 0
    monkeypatch.setattr(host_steps, "serve", serve)
    assert host(*(() if end else PUBLIC), state="laptop").code == 0
    move_to_a_server(monkeypatch)
    assert "or give --key" in host("--manifest", "run.toml").errors[0]
