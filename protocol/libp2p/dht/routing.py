"""The nodes of the DHT that one node knows: hivemind's routing table, bounded, and cleared of who is gone.

hivemind keeps any number of nodes for which a bucket has no place, and counts them as known; and whoever is in a bucket
stays until somebody asks it, which in a large swarm may be never.
"""

from __future__ import annotations

from typing import Any

from atoll.protocol.libp2p.hivemind_import import DHTID, PeerID, RoutingTable

BUCKET = 16
SPARE = 8
"""Nodes kept for each bucket to take the places of those that go."""
_SPLIT = 5


def node_id_of(peer: PeerID) -> Any:
    """Where a peer stands in the DHT: the SHA-1 of its peer id."""
    return DHTID.generate(source=peer.to_bytes())


class NodeTable(RoutingTable):  # type: ignore[misc]
    """Times are seconds on a clock that never goes back."""

    def __init__(self, node_id: Any) -> None:
        super().__init__(node_id, BUCKET, _SPLIT)
        self._heard: dict[Any, float] = {}

    def heard(self, who: PeerID, now: float) -> PeerID | None:
        """A node has spoken. Where its bucket is full: one in it that may be gone, and should be asked."""
        node_id = node_id_of(who)
        doubtful = self.add_or_update_node(node_id, who)
        self._heard[node_id] = now
        bucket = self.buckets[self.get_bucket_index(node_id)]
        while len(bucket.replacement_nodes) > SPARE:
            self._remove(next(iter(bucket.replacement_nodes)))
        return None if doubtful is None else doubtful[1]

    def gone(self, who: PeerID) -> None:
        """A node did not answer."""
        node_id = node_id_of(who)
        if node_id in self.uid_to_peer_id:
            self._remove(node_id)

    def nodes(self) -> dict[Any, PeerID]:
        """Those in the buckets, by node id."""
        return {node_id: who for bucket in self.buckets for node_id, who in bucket.nodes_to_peer_id.items()}

    def silent(self, since: float) -> list[PeerID]:
        """Those of whom nothing has been heard since then, the longest silent first."""
        return [
            self.uid_to_peer_id[node_id] for node_id, at in sorted(self._heard.items(), key=lambda item: item[1])
            if at < since
        ]  # fmt: skip

    def _remove(self, node_id: Any) -> None:
        self.buckets[self.get_bucket_index(node_id)].nodes_requested_for_ping.discard(node_id)
        del self[node_id]
        del self._heard[node_id]
