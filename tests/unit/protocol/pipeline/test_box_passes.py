"""The pass of a box: who can claim membership, and what a box's id admits."""

import asyncio
import itertools
import random

import pytest
from msgspec.structs import replace

from atoll.protocol.base.rates import UNCAPPED
from atoll.protocol.libp2p.dht.messages import pack_dictionary
from atoll.protocol.libp2p.dht.storage import DhtRecords
from atoll.protocol.membership.bandwidth import Rates, SharedLink
from atoll.protocol.rules.commits import within_allowances
from atoll.protocol.wire.box import box_of_member, make_pass, open_pass, with_pass
from atoll.protocol.wire.identity import Ed25519Signer
from atoll.protocol.wire.messages import GENESIS, MAX_BADGE, Member, encode
from atoll.protocol.wire.peer_records import Record, RecordGate, bucket_of, dht_id, dht_key, sign_record
from atoll.protocol.wire.ticket import LATEST, Invitation, make_badge, make_claim
from tests.simulated.lanes import staged_manifest

SEEDS = itertools.count()


def keys(count):
    """Return new identities."""
    return [Ed25519Signer.from_seed(f"box test {next(SEEDS)}".encode().ljust(32)) for _ in range(count)]


def manifest_with(access, owner=None, **rules):
    manifest = staged_manifest(2, quorum=1, **rules).replace(access=access)
    return manifest.sign(owner or keys(1)[0])


def member(manifest, box, node, badge=b"", index=1):
    shown = with_pass(make_pass(manifest.run_id, box, node.peer_id, index, 4), badge)
    return Member(node.peer_id, bytes(16) + shown, 1, 1, 0, 0.0, 0.0, True)


def badge_of(manifest, owner, box, **ticket):
    granters = keys(8)
    ids = [one.peer_id for one in granters]
    invitation = Invitation.issue(manifest.run_id, owner, ids, uses=4096, expires=LATEST, **ticket)
    claim = make_claim(manifest.run_id, invitation, box.peer_id)
    return encode(make_badge(manifest.run_id, granters[0], claim, 1000 * LATEST))


def test_a_pass_holds_only_for_its_run_peer_and_box():
    (box, node, other), run = keys(3), bytes(32)
    genuine = make_pass(run, box, node.peer_id, 1, 2)
    found = open_pass(run, node.peer_id, genuine)
    assert (found.box, found.index, found.size) == (box.peer_id, 1, 2)
    assert open_pass(run, other.peer_id, genuine) is None
    assert open_pass(b"\1" * 32, node.peer_id, genuine) is None
    changed = [replace(found, box=other.peer_id), replace(found, size=3), replace(found, index=0)]
    misplaced = [make_pass(run, box, node.peer_id, index, 2) for index in (0, 2)]
    for data in (b"", genuine[:-1], genuine + b"\0", *map(encode, changed), *misplaced):
        assert open_pass(run, node.peer_id, data) is None


def test_the_badge_of_a_box_admits_its_nodes_and_no_others():
    owner, box, node, stranger = keys(4)
    manifest = manifest_with({"admit": "ticket"}, owner)
    badge = badge_of(manifest, owner, box, speed=2)
    own = member(manifest, box, node, badge)
    assert len(own.badge) <= MAX_BADGE
    assert manifest.chains[1].admits_member(own)
    assert box_of_member(own) == box.peer_id
    assert not manifest.admits_member(replace(own, peer=stranger.peer_id))
    assert not manifest.admits_member(member(manifest, stranger, node, badge))
    assert not manifest.admits_member(member(manifest, box, node))


def test_lists_and_bans_go_by_the_box():
    box, node, stranger = keys(3)
    listed = manifest_with({"admit": "list", "peers": [box.peer_id]})
    assert listed.admits_member(member(listed, box, node))
    assert not listed.admits_member(member(listed, stranger, node))
    banned = manifest_with({"banned": [box.peer_id]})
    assert not banned.admits_member(member(banned, box, node))
    assert banned.admits_member(member(banned, stranger, node))


@pytest.mark.parametrize(("speed", "kept"), [(1, 1), (3, 3)])
def test_a_roster_holds_no_more_nodes_of_a_box_than_its_allowance(speed, kept):
    owner, box, *nodes = keys(6)
    manifest = manifest_with({"admit": "ticket"}, owner, robust=True, allowance=1)
    members = [member(manifest, box, node, badge_of(manifest, owner, box, speed=speed)) for node in nodes]
    assert within_allowances(members, manifest.chains[0]) == members[:kept]


@pytest.mark.parametrize("is_stored", [True, False])
def test_a_peer_admits_a_node_once_it_has_seen_the_nodes_own_record(is_stored):
    own, box, node, successor, stranger, victim = keys(6)
    manifest = manifest_with({"admit": "list", "peers": [box.peer_id]})
    run = manifest.run_id
    gate = RecordGate(run, own, admits=lambda peer: manifest.admits(peer, gate.passes))

    def offer(key, signer, under=None):
        peer = (under or signer).peer_id
        signer.box_pass, place = make_pass(run, key, peer, 1, 2), dht_id(dht_key(run, bucket_of(peer)))
        value = sign_record(Record(run, signer.peer_id, 1.0, 60.0, (), "starting", GENESIS), signer)
        records = DhtRecords(own.peer_id, [place], gate, float, random.choice)
        if is_stored:
            records.keep(place, peer, encode(peer), encode(value), 60.0)
        else:
            asyncio.run(records.take(place, pack_dictionary([(peer, value, 60.0)])))
        return peer in records.read(place)

    assert not manifest.admits(node.peer_id, gate.passes)
    assert offer(box, node)
    assert manifest.chains[0].admits(node.peer_id, gate.passes)
    assert not offer(stranger, successor)
    assert not offer(node, successor), "a node has no box of its own"
    assert not offer(box, stranger, under=victim)
    assert manifest.box_of(victim.peer_id, gate.passes) == victim.peer_id
    assert offer(box, successor)
    assert not manifest.admits(node.peer_id, gate.passes), "an index has one node"


def test_the_nodes_of_a_box_state_their_share_of_its_link():
    first, second = Rates(0.0, UNCAPPED), Rates(0.0, UNCAPPED)
    first.link, second.link = SharedLink(4), SharedLink(4, is_prober=False)
    first.probed(80e6, 160e6, 1.0)
    assert (first.upload, first.download) == (20e6, 40e6)
    second.transferred(0, 1 << 30, 0.0)
    second.transferred(1 << 30, 1 << 30, 1.0)
    assert second.download == 1 << 28
    second.link.probed = first.link.probed
    assert second.download == 40e6
