"""Which nodes of the DHT a node knows."""

from atoll.protocol.libp2p.daemon.hivemind_import import PeerID
from atoll.protocol.libp2p.dht.routing import BUCKET, SPARE, NodeTable, node_id_of
from atoll.protocol.wire.identity import base58_decode, peer_id_of


def node(index: int) -> PeerID:
    return PeerID(base58_decode(peer_id_of(index.to_bytes(32, "big"))))


def test_thousands_that_came_and_went_leave_little() -> None:
    table = NodeTable(node_id_of(node(0)))
    doubtful = 0
    for index in range(1, 5000):
        asked = table.heard(node(index), float(index))
        if asked is not None:
            doubtful += 1
            table.gone(asked)
    assert doubtful
    buckets = len(table.buckets)
    assert len(table.nodes()) <= buckets * BUCKET
    assert len(table.uid_to_peer_id) == len(table.peer_id_to_uid) == len(table._heard) <= buckets * (BUCKET + SPARE)
    assert all(len(bucket.replacement_nodes) <= SPARE for bucket in table.buckets)
    for who in table.silent(1e9):
        table.gone(who)
    assert not table.nodes()
    assert not table._heard
    assert not table.uid_to_peer_id
    assert not any(bucket.nodes_requested_for_ping for bucket in table.buckets)


def test_who_has_long_been_silent() -> None:
    table = NodeTable(node_id_of(node(0)))
    for index in range(1, 6):
        table.heard(node(index), float(index))
    table.heard(node(1), 10.0)
    assert table.silent(4.0) == [node(2), node(3)]
    table.gone(node(2))
    table.gone(node(2))
    assert table.silent(4.0) == [node(3)]
    assert set(table.nodes().values()) == {node(index) for index in (1, 3, 4, 5)}
