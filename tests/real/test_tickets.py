"""A run with tickets, from the owner's commands to the refusal of real nodes."""

from __future__ import annotations

import json
import sys
import time
import urllib.request

import pytest

from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.ticket import Invitation

from .harness import OWNER, Process, lies_at, place, small_manifest, text_folder, until
from .test_anchor import atoll, key

pytestmark = [
    pytest.mark.real,
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs /proc"),
]


def test_volunteers_join_by_invitation_and_leave_when_it_is_revoked(tmp_path):
    manifest = small_manifest(
        text_folder(tmp_path / "text"), budget={"rounds": 100_000}, access={"admit": "ticket"}, round={"quorum": 1}
    )
    (tmp_path / "run.toml").write_text(manifest.to_toml())
    owner = key(tmp_path / "owner.key", OWNER)
    with place(tmp_path) as here:

        def start(name, *arguments):
            return Process(here, name, [*arguments, "--state", str(tmp_path / name)])

        def succeed(*arguments):
            done = atoll(here, *arguments, "--json")
            assert done.returncode == 0, done.stderr
            return json.loads(done.stdout)

        def refused(process, words):
            until(f"the end of {process.name}", lambda: process.code is not None, 120)
            assert process.code == 4
            assert words in process.err.read_text()

        listen = "--listen", "/ip4/127.0.0.1/tcp/0"
        bootstrap = start("bootstrap", "bootstrap", "-m", str(tmp_path / "run.toml"), *listen, "--http", "0", "--json")
        served = json.loads(bootstrap.wait("its address", lambda: bootstrap.out.read_text()))
        address = served["address"]
        run = RunAddress.parse(address)
        first = succeed("ticket", "issue", address, "--key", owner, "--label", "lab", "--expires", "2h")
        assert abs(first["expires"] - time.time() - 7200) < 300
        # A ticket is valid by its signature, even if no peer has been told about it.
        ticket = Invitation.issue(run.run_id, OWNER, run.peer_ids, uses=1, expires=first["expires"])
        second = RunAddress(run.run_id, run.peers, ticket).with_secret()
        a = start("a", "node", first["invitation"], *lies_at(manifest))
        b = start("b", "node", second, *lies_at(manifest))
        a.wait("a commit of both nodes", lambda: any(len(event["contributors"]) == 2 for event in a.all("commit")), 180)

        assert {a.peer, b.peer} <= {peer["peer"] for peer in succeed("status", first["invitation"])["peers"]}
        refused(start("late", "node", second, *lies_at(manifest)), "is used up")
        stranger = atoll(here, "status", address)
        assert (stranger.returncode, stranger.stdout) == (4, "")
        assert "admits only peers with a ticket" in stranger.stderr

        revoked = succeed("ticket", "revoke", address, "lab", "--key", owner)
        assert (revoked["state"], revoked["peers"], revoked["stored_by"]) == ("revoked", [a.peer], 1)
        refused(a, f"ticket {first['id']} was revoked")
        reached = b.round
        b.wait("more commits", lambda: b.round > reached + 1)

        with urllib.request.urlopen(served["url"].rstrip("/") + "/api/run", timeout=30) as response:
            page = response.read().decode()
        assert b.peer in page
        assert "127.0.0.1" not in page
        assert "atoll:" not in page

    secrets = [RunAddress.parse(text).invitation for text in (first["invitation"], second)]
    for path in filter(lambda path: path.is_file(), tmp_path.rglob("*")):
        data = path.read_bytes()
        assert not any(found.secret in data or found.token()[-40:].encode() in data for found in secrets), path
