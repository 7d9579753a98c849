"""A run with tickets, from the owner's commands to the refusal of real nodes."""

import asyncio
import contextlib
import json
import sys
import time
import urllib.error

import pytest

from atoll.protocol.base.errors import StreamClosed
from atoll.protocol.membership import lobby, ticket_exchange
from atoll.protocol.membership.admission import open_admission
from atoll.protocol.wire.address import RunAddress
from atoll.protocol.wire.identity import load_or_create_identity
from atoll.protocol.wire.peer_records import RecordGate
from atoll.protocol.wire.stream_quota import PLACES, Places
from atoll.protocol.wire.ticket import LATEST, Invitation
from atoll.protocol.wire.transport import Standing
from tests.simulated.swarm import manifest as simulated_manifest
from tests.simulated.tickets import OWNER as SIMULATED_OWNER
from tests.simulated.tickets import with_tickets
from tests.support.browser import fetch

from ...support.slowness import scaled
from ..harness import OWNER, Process, lies_at, place, small_manifest, text_folder, until
from .owner_commands import atoll, key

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
        assert "this run is private; ask its organiser for the link" in stranger.stderr

        revoked = succeed("ticket", "revoke", address, a.peer[-6:], "--key", owner)
        assert (revoked["state"], revoked["peers"], revoked["stored_by"]) == ("revoked", [a.peer], 1)
        refused(a, f"invitation {first['id']} was revoked")
        reached = b.round
        b.wait("more commits", lambda: b.round > reached + 1)

        with pytest.raises(urllib.error.HTTPError, match="401") as refused:
            fetch(f"{served['url']}api/run")
        refused.value.close()
        page = fetch(f"{served['url']}api/run", served["link"])
        assert b.peer in page
        assert "127.0.0.1" not in page
        assert "atoll:" not in page

    secrets = [RunAddress.parse(text).invitation for text in (first["invitation"], second)]
    for path in filter(lambda path: path.is_file(), tmp_path.rglob("*")):
        data = path.read_bytes()
        assert not any(found.secret in data or found.token()[-40:].encode() in data for found in secrets), path


def test_idle_streams_of_a_stranger_do_not_keep_a_newcomer_out(tmp_path, monkeypatch):
    from atoll.protocol.libp2p.transport import HivemindTransport

    # With these limits, one identity can try to take all slots.
    monkeypatch.setitem(PLACES, Standing.APPLICANT, Places(8, 8))
    monkeypatch.setattr(lobby, "SIZE", 4)
    run = with_tickets(simulated_manifest())

    async def main():
        async with contextlib.AsyncExitStack() as stack:

            async def start(name, seeds):
                signer = load_or_create_identity(tmp_path / name)
                transport = await HivemindTransport.create(
                    identity_path=tmp_path / name,
                    run_id=run.run_id,
                    seeds=seeds,
                    validator=RecordGate(run.run_id, signer),
                    require_seed=True,
                )
                stack.push_async_callback(transport.close)
                return transport, signer

            bootstrap, signer = await start("bootstrap", [])
            await open_admission(bootstrap, signer, run, "bootstrap", [])
            seeds, ids = [f"{bootstrap.addresses()[0]}/p2p/{bootstrap.peer_id}"], [bootstrap.peer_id]
            stranger, _ = await start("stranger", seeds)
            newcomer, signer = await start("newcomer", seeds)
            idle = [await stranger.open(bootstrap.peer_id, "admission/1", timeout=scaled(30)) for _ in range(20)]
            invitation = Invitation.issue(run.run_id, SIMULATED_OWNER, ids, uses=1, expires=LATEST)
            await open_admission(newcomer, signer, run, "member", ids, invitation=invitation, timeout=30)
            assert bootstrap.admission.admits(newcomer.peer_id)
            assert not bootstrap.admission.admits(stranger.peer_id)
            with pytest.raises(StreamClosed):
                await asyncio.wait_for(idle[0].receive(), scaled(60))

    monkeypatch.setattr(ticket_exchange.receive, "__kwdefaults__", {"within": 600.0})  # No idle stream times out.
    asyncio.run(main())
