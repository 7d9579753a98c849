"""hivemind's routing table, with a size limit and a way to find dead nodes.

hivemind keeps any number of replacement nodes for a full bucket, and counts them as known. It also keeps a node until a
request to it fails, and in a large swarm there may never be one.
"""

from typing import Any

from atoll.protocol.libp2p.daemon.hivemind_import import DHTID, PeerID, RoutingTable

BUCKET = 16
SPARE = 8
"""The number of replacement nodes kept for each bucket."""
_SPLIT = 5


def node_id_of(peer: PeerID) -> Any:
    """Return a peer's position in the DHT, which is the SHA-1 of its peer id."""
    return DHTID.generate(source=peer.to_bytes())


class NodeTable(RoutingTable):  # type: ignore[misc]
    """A routing table that records when each node was last heard from, in monotonic seconds."""

    def __init__(self, node_id: Any) -> None:
        super().__init__(node_id, BUCKET, _SPLIT)
        self._heard: dict[Any, float] = {}

    def heard(self, who: PeerID, now: float) -> PeerID | None:
        """Add or refresh a node. If its bucket is full, return a member that may be dead and should be pinged."""
        node_id = node_id_of(who)
        doubtful = self.add_or_update_node(node_id, who)
        self._heard[node_id] = now
        bucket = self.buckets[self.get_bucket_index(node_id)]
        while len(bucket.replacement_nodes) > SPARE:
            self._remove(next(iter(bucket.replacement_nodes)))
        return None if doubtful is None else doubtful[1]

    def gone(self, who: PeerID) -> None:
        """Remove a node that did not answer."""
        node_id = node_id_of(who)
        if node_id in self.uid_to_peer_id:
            self._remove(node_id)

    def nodes(self) -> dict[Any, PeerID]:
        """Return the nodes in the buckets by node id, excluding replacement nodes."""
        return {node_id: who for bucket in self.buckets for node_id, who in bucket.nodes_to_peer_id.items()}

    def silent(self, since: float) -> list[PeerID]:
        """Return the nodes not heard from since the time ``since``, longest silent first."""
        return [
            self.uid_to_peer_id[node_id]
            for node_id, at in sorted(self._heard.items(), key=lambda item: item[1])
            if at < since
        ]

    def _remove(self, node_id: Any) -> None:
        self.buckets[self.get_bucket_index(node_id)].nodes_requested_for_ping.discard(node_id)
        del self[node_id]
        del self._heard[node_id]
