"""The RPCs of hivemind's DHT, reimplemented with atoll's validation and limits.

hivemind's handlers would store whatever other peers send. Here all records go through
:class:`~atoll.protocol.libp2p.dht.storage.DhtRecords`, and hivemind only learns which nodes are near a key. Each call
is limited in size and in what it may request, and each caller is rate-limited.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from functools import lru_cache
from typing import Any

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.libp2p.daemon.hivemind_import import DHTID, DHTProtocol, P2PContext, PeerID, dht_pb2
from atoll.protocol.wire.identity import is_peer_id
from atoll.protocol.wire.transport import DHT_READ, PeerId

from .messages import KEYS_A_CALL, NEIGHBOURS, Bounded
from .rate_limit import Allowance
from .routing import NodeTable, node_id_of
from .storage import DhtRecords

log = logging.getLogger(__name__)

BURST = 300.0
RATE = 20.0
"""A peer may make ``BURST`` calls at once and ``RATE`` calls per second.

A starting peer reads all records from each node after 0, 1, 3, 7, 15, … seconds, with two calls each time.
"""
REFUSED = 10.0
"""The cost of a rejected record, in calls. Rejecting it may have required a signature check."""
BYTES_A_CALL = 65536.0
"""A reply costs the caller one extra call for each this many bytes."""
_LONGEST = 4 << 20
"""The maximum message size in bytes, which is also the p2p daemon's limit."""
_FIELDS = 2 * NEIGHBOURS + 8
"""The maximum fields in a message. For each key, a reply has a type, a value, an expiration and two ids per neighbour.
"""


class DhtCalls(DHTProtocol):  # type: ignore[misc]
    """The DHT's RPC protocol. Each node subclasses it to set the attributes below; the class name goes on the wire."""

    records: DhtRecords
    nodes: NodeTable
    allowance: Allowance
    admits: Callable[[PeerId], bool]
    """Tells whether a peer may enter the routing table."""
    allows: Callable[[PeerId, str], bool]
    """Tells whether a peer may use a service. A peer that may not read the DHT gets empty replies."""
    met: Callable[[PeerID], None]
    """Called whenever an admitted node is heard from."""
    wall: Callable[[], float]
    asking: set[asyncio.Task[Any]]

    @property
    def routing_table(self) -> NodeTable:
        """:attr:`nodes`, under the name that hivemind uses."""
        return self.nodes

    @routing_table.setter
    def routing_table(self, table: Any) -> None:
        """Ignore the table that hivemind creates for each protocol object. Ours outlives those objects."""

    @classmethod
    def _collect_rpc_handlers(cls) -> None:
        if cls._rpc_handlers is not None:
            return
        super()._collect_rpc_handlers()
        handlers: Any = cls._rpc_handlers
        for handler in handlers:
            handler.request_type = Bounded(handler.request_type, _LONGEST, _FIELDS)
            inner = 2 if handler.method_name == "rpc_find" else None
            handler.response_type = Bounded(handler.response_type, _LONGEST, _FIELDS, inner)

    # Incoming calls

    async def rpc_ping(self, request: dht_pb2.PingRequest, context: P2PContext) -> dht_pb2.PingResponse:
        await self._called(request, context)
        return dht_pb2.PingResponse(peer=self.node_info, dht_time=self.wall(), available=False)

    async def rpc_store(self, request: dht_pb2.StoreRequest, context: P2PContext) -> dht_pb2.StoreResponse:
        """Store the caller's own record. Unlike plain hivemind, refuse other peers' records and whole dictionaries."""
        await self._called(request, context)
        columns = request.keys, request.subkeys, request.values, request.expiration_time
        if len({len(column) for column in columns}) != 1:
            raise PeerMisbehaved("a store request whose lists differ in length")
        peer = PeerId(str(context.remote_id))
        if len(request.keys) > 1:
            raise PeerMisbehaved("a store request with more than one record", peer)
        kept = [self.records.keep(key, peer, *entry) for key, *entry in zip(*columns, strict=True)]
        if not all(kept):
            self.allowance.charge(peer, REFUSED, time.monotonic())
        return dht_pb2.StoreResponse(store_ok=kept, peer=self.node_info)

    async def rpc_find(self, request: dht_pb2.FindRequest, context: P2PContext) -> dht_pb2.FindResponse:
        """Return the records and the nearest nodes for each key. An id that is not a key of the run gets only nodes."""
        await self._called(request, context)
        if len(set(request.keys)) != len(request.keys) or len(request.keys) > KEYS_A_CALL:
            raise PeerMisbehaved(f"expected up to {KEYS_A_CALL} different keys, found {len(request.keys)}")
        answer = dht_pb2.FindResponse(peer=self.node_info)
        # An error would make a newcomer drop this node just before it shows its ticket.
        may_read = self.allows(PeerId(str(context.remote_id)), DHT_READ)
        for key in request.keys:
            result = dht_pb2.FindResult(type=dht_pb2.NOT_FOUND)
            if not may_read:
                answer.results.append(result)
                continue
            if (held := self.records.held(key)) is not None:
                result = dht_pb2.FindResult(type=dht_pb2.FOUND_DICTIONARY, value=held[0], expiration_time=held[1])
                self.allowance.charge(PeerId(str(context.remote_id)), len(held[0]) / BYTES_A_CALL, time.monotonic())
            near = self.nodes.get_nearest_neighbors(
                DHTID.from_bytes(key), NEIGHBOURS, exclude=node_id_of(context.remote_id)
            )
            for node_id, who in near:
                result.nearest_node_ids.append(node_id.to_bytes())
                result.nearest_peer_ids.append(who.to_bytes())
            answer.results.append(result)
        return answer

    async def _called(self, request: Any, context: P2PContext) -> None:
        """Charge the caller for one call, and add it to the routing table.

        Raises:
            PeerMisbehaved: The caller exceeded its rate limit.
        """
        peer = PeerId(str(context.remote_id))
        if not self.allowance.take(peer, 1.0, time.monotonic()):
            raise PeerMisbehaved("more DHT calls than the rate limit allows", peer)
        await self._heard(context.remote_id, request.peer)

    # Outgoing calls

    async def call_ping(self, peer: PeerID, validate: bool = False, strict: bool = True) -> Any:
        try:
            return await super().call_ping(peer)
        except Exception as error:
            log.debug("%s sent an invalid reply to a ping: %r", peer, error)
            self.nodes.gone(peer)
            return None

    async def call_find(self, peer: PeerID, keys: Collection[Any]) -> dict[Any, tuple[None, dict[Any, PeerID]]] | None:
        """Query ``peer``, store the records it returns, and return the nodes near each key, or None on failure."""
        keys = list(keys)
        request = dht_pb2.FindRequest(keys=[key.to_bytes() for key in keys], peer=self.node_info)
        try:
            async with self.rpc_semaphore:
                answer = await self.get_stub(peer).rpc_find(request, timeout=self.wait_timeout)
            if len(answer.results) != len(keys):
                raise PeerMisbehaved(f"expected {len(keys)} results, found {len(answer.results)}")
            for key, result in zip(keys, answer.results, strict=True):
                if result.type == dht_pb2.FOUND_DICTIONARY:
                    await self.records.take(key.to_bytes(), result.value)
            await self._heard(peer, answer.peer)
            return {key: (None, self._named(result)) for key, result in zip(keys, answer.results, strict=True)}
        except Exception as error:
            log.debug("a DHT query to %s failed: %r", peer, error)
            self.nodes.gone(peer)
            return None

    def _named(self, result: Any) -> dict[Any, PeerID]:
        """Return the neighbours in a reply that have a valid and admitted peer id."""
        near = {}
        for raw in result.nearest_peer_ids[:NEIGHBOURS]:
            found = _parse_neighbour(raw) if len(raw) < 64 else None
            if found is None:
                continue
            node_id, who = found
            if self.admits(PeerId(str(who))):
                near[node_id] = who
        return near

    # The routing table

    async def _heard(self, who: PeerID, info: dht_pb2.NodeInfo) -> None:
        node_id = node_id_of(who)
        if info.node_id == node_id.to_bytes():  # clients send no node id
            await self.update_routing_table(node_id, who)

    async def update_routing_table(self, node_id: Any, peer_id: PeerID, responded: bool = True) -> None:
        """Add a node that responded from position ``node_id``, or remove one that did not. hivemind calls this too."""
        if not responded or not self.admits(PeerId(str(peer_id))):
            self.nodes.gone(peer_id)
        elif node_id == node_id_of(peer_id):
            doubtful = self.nodes.heard(peer_id, time.monotonic())
            if doubtful is not None:
                asking = asyncio.create_task(self.call_ping(doubtful))
                self.asking.add(asking)
                asking.add_done_callback(self.asking.discard)
            self.met(peer_id)


@lru_cache(maxsize=4096)
def _parse_neighbour(raw: bytes) -> tuple[Any, PeerID] | None:
    """Return the position and the peer id of a node that a reply lists, or None if ``raw`` is no Ed25519 peer id.

    Every reply lists the same few nodes, and converting their ids to base58 costs more than the rest of a search.
    """
    who = PeerID(raw)
    return (node_id_of(who), who) if is_peer_id(str(who)) else None
