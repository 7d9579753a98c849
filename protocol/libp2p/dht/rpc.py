"""The procedures of hivemind's DHT, by which its nodes speak to each other, with atoll's rules.

hivemind's own would take what others send into its containers. Here all records come from, and go to,
:class:`~atoll.protocol.libp2p.dht.storage.DhtRecords`; hivemind is told which nodes are near a key and nothing else.
What a call may cost is bounded: by its size, by what it may ask for, and for each caller over time.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from typing import Any

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.libp2p.hivemind_import import DHTID, DHTProtocol, P2PContext, PeerID, dht_pb2
from atoll.protocol.wire.identity import is_peer_id
from atoll.protocol.wire.transport import PeerId

from .messages import KEYS_A_CALL, NEIGHBOURS, Bounded
from .rate_limit import Allowance
from .routing import NodeTable, node_id_of
from .storage import DhtRecords

log = logging.getLogger(__name__)

BURST = 300.0
RATE = 20.0
"""Calls that a peer may make at once, and each second. Peers that start read all records in 0, 1, 3, 7, 15, … seconds
from each node, with two calls."""
REFUSED = 10.0
"""Calls as which a record that is not kept counts: it may have taken the check of a signature."""
BYTES_A_CALL = 65536.0
"""An answer counts as one more call for each of so many bytes."""
_LONGEST = 4 << 20
"""Bytes of a message; the p2p daemon's own limit."""
_FIELDS = 2 * NEIGHBOURS + 8
"""Of any message: an answer has for each key type, value, expiration, and two ids a neighbour."""


class DhtCalls(DHTProtocol):  # type: ignore[misc]
    """Subclassed for every node, with what is its own; the class's name goes over the wire."""

    records: DhtRecords
    nodes: NodeTable
    allowance: Allowance
    admits: Callable[[PeerId], bool]
    """Whether a peer may be known as a node."""
    met: Callable[[PeerID], None]
    """Called when such a one has spoken."""
    wall: Callable[[], float]
    asking: set[asyncio.Task[Any]]

    @property
    def routing_table(self) -> NodeTable:
        """What hivemind calls the nodes that are known."""
        return self.nodes

    @routing_table.setter
    def routing_table(self, table: Any) -> None:
        """hivemind makes one for each of its protocols; ours outlives them."""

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

    # What others ask

    async def rpc_ping(self, request: dht_pb2.PingRequest, context: P2PContext) -> dht_pb2.PingResponse:
        await self._called(request, context)
        return dht_pb2.PingResponse(peer=self.node_info, dht_time=self.wall(), available=False)

    async def rpc_store(self, request: dht_pb2.StoreRequest, context: P2PContext) -> dht_pb2.StoreResponse:
        """A peer brings its own record; nobody can bring another's, or a whole dictionary, as plain hivemind does."""
        await self._called(request, context)
        columns = request.keys, request.subkeys, request.values, request.expiration_time
        if len({len(column) for column in columns}) != 1:
            raise PeerMisbehaved("a request to store that is no table")
        peer = PeerId(str(context.remote_id))
        if len(request.keys) > 1:
            raise PeerMisbehaved("a peer has one record", peer)
        kept = [self.records.keep(key, peer, *entry) for key, *entry in zip(*columns, strict=True)]
        if not all(kept):
            self.allowance.charge(peer, REFUSED, time.monotonic())
        return dht_pb2.StoreResponse(store_ok=kept, peer=self.node_info)

    async def rpc_find(self, request: dht_pb2.FindRequest, context: P2PContext) -> dht_pb2.FindResponse:
        """Records under some keys, and the nodes nearest to these; of other ids the nodes alone."""
        await self._called(request, context)
        if len(set(request.keys)) != len(request.keys) or len(request.keys) > KEYS_A_CALL:
            raise PeerMisbehaved(f"expected up to {KEYS_A_CALL} different keys, found {len(request.keys)}")
        answer = dht_pb2.FindResponse(peer=self.node_info)
        for key in request.keys:
            result = dht_pb2.FindResult(type=dht_pb2.NOT_FOUND)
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
        """Raises :class:`PeerMisbehaved` when it is one call too many."""
        peer = PeerId(str(context.remote_id))
        if not self.allowance.take(peer, 1.0, time.monotonic()):
            raise PeerMisbehaved("more calls than a peer may make", peer)
        await self._heard(context.remote_id, request.peer)

    # What is asked of others

    async def call_ping(self, peer: PeerID, validate: bool = False, strict: bool = True) -> Any:
        try:
            return await super().call_ping(peer)
        except Exception as error:
            log.debug("%s answered a ping with nonsense: %r", peer, error)
            self.nodes.gone(peer)
            return None

    async def call_find(self, peer: PeerID, keys: Collection[Any]) -> dict[Any, tuple[None, dict[Any, PeerID]]] | None:
        """Ask for records, which are taken, and for the nodes near the keys. None: no proper answer."""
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
            log.debug("%s found nothing: %r", peer, error)
            self.nodes.gone(peer)
            return None

    def _named(self, result: Any) -> dict[Any, PeerID]:
        """The neighbours in an answer that can be ones."""
        near = {}
        for raw in result.nearest_peer_ids[:NEIGHBOURS]:
            who = PeerID(raw) if len(raw) < 64 else None
            if who is not None and is_peer_id(str(who)) and self.admits(PeerId(str(who))):
                near[node_id_of(who)] = who
        return near

    # Who is known

    async def _heard(self, who: PeerID, info: dht_pb2.NodeInfo) -> None:
        node_id = node_id_of(who)
        if info.node_id == node_id.to_bytes():  # clients have none
            await self.update_routing_table(node_id, who)

    async def update_routing_table(self, node_id: Any, peer_id: PeerID, responded: bool = True) -> None:
        """A node has spoken, and stands at ``node_id``; or it did not answer. hivemind calls it, too."""
        if not responded or not self.admits(PeerId(str(peer_id))):
            self.nodes.gone(peer_id)
        elif node_id == node_id_of(peer_id):
            doubtful = self.nodes.heard(peer_id, time.monotonic())
            if doubtful is not None:
                asking = asyncio.create_task(self.call_ping(doubtful))
                self.asking.add(asking)
                asking.add_done_callback(self.asking.discard)
            self.met(peer_id)
