"""A peer knows only the passes that it has seen itself, and must get by until it has seen the others."""

import asyncio

import pytest
from msgspec.structs import replace

from atoll.protocol.averaging.all_reduce import Hello
from atoll.protocol.chains.transports import StageNetwork
from atoll.protocol.engine.peer import REDUCE
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import encode, hash_of, roster_signing_bytes
from tests.support.patching import override

from ...sim.signer import FastSigner
from ..lanes import StagedRun, staged_manifest


def listed_run(boxes):
    """Return a run of two stages whose access list names the boxes, but not their second nodes."""
    peers = [Ed25519Signer.from_seed(name.encode().ljust(32)).peer_id for name in boxes]
    manifest = staged_manifest(2, quorum=len(boxes), rounds=10_000)
    return StagedRun(manifest.replace(access={"admit": "list", "peers": peers}))


def admits(run, name, other):
    return run.manifest.admits(f"sim-{other}", run.network.hosts[name].transport.passes)


def test_a_peer_admits_a_node_only_once_it_has_read_its_pass_and_never_an_unlisted_box():
    run = listed_run("ab")
    override(run, "is_unread", lambda reader, peer: reader == "b/1" and peer == "sim-a/1")

    async def scenario():
        for name in "abx":
            run.add_box(name, 2, 0)
        await asyncio.sleep(30)
        assert admits(run, "a/1", "b/1")
        assert not admits(run, "b/1", "a/1")
        override(run, "is_unread", lambda reader, peer: False)
        assert await run.until(lambda: admits(run, "b/1", "a/1"), 30) <= 30
        assert "x/1" in run.peers
        assert not any(admits(run, name, "x/1") for name in ("a/0", "a/1", "b/0", "b/1"))

    run.network.run(scenario())


def test_members_average_with_a_node_whose_pass_only_the_roster_has_shown_them():
    run = listed_run("abc")
    override(run, "is_unread", lambda reader, peer: (reader, peer) == ("b/1", "sim-c/1"))

    async def scenario():
        for name in "abc":
            run.add_box(name, 2, 0)
        await run.until(lambda: min(run.outer_steps()) >= 3, 100)

    run.network.run(scenario())
    shares = [event.fields["contributors"] for event in run.named("commit", "b/1") if event.fields["averaged"]]
    assert shares[:2] == [{"sim-a/1": 1, "sim-b/1": 1, "sim-c/1": 1}] * 2
    assert not admits(run, "b/1", "c/1"), "a coordinator could put any peer into its own box"
    assert run.violations == []


@pytest.mark.slow
def test_a_stranger_cannot_vouch_for_itself_with_a_roster():
    run = listed_run("ab")

    async def intrude(transport):
        peer = run.peers["a/1"]
        seal = peer.store.commit(peer.head.id).body.roster
        members = [one if one.peer == "sim-a/1" else replace(one, peer="sim-x") for one in seal.members]
        seal = replace(seal, members=members, coordinator="sim-x")
        signature = FastSigner(transport.peer_id).sign(roster_signing_bytes(hash_of(seal)))
        stream = await StageNetwork(transport).stage(1).open("sim-a/1", REDUCE, timeout=5)
        await stream.send(encode(Hello(seal, signature, 0, 1, 0)))
        await asyncio.sleep(1)

    async def scenario():
        for name in "ab":
            run.add_box(name, 2, 0)
        await run.until(lambda: min(run.outer_steps()) >= 1, 100)
        await run.network.host("x").run(intrude)

    run.network.run(scenario())
    (reason,) = [event.fields["reason"] for event in run.named("refused", "a/1") if event.fields["peer"] == "sim-x"]
    assert "admit" in reason
