"""The run's DHT, built on hivemind's Kademlia.

It differs from a plain hivemind DHT in these ways:
- Only the run's keys exist, and each holds one record per peer (:mod:`atoll.protocol.wire.record_bucket`). hivemind
  only locates nodes. atoll parses, validates and stores each entry itself (:mod:`.rpc`, :mod:`.messages`).
- A node's position derives from its peer id. An attacker can still generate ids close to a key, so the nearest nodes
  are not the only ones used. A peer also stores its own record, always includes its bootstrap peers, and includes every
  node as long as it knows at most 24.
- RPC names contain the run id, so peers of different runs never enter each other's routing tables.
- No message from another peer can raise an exception here or crash the process.
"""

import asyncio
import itertools
import logging
import math
import random
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from atoll.protocol.libp2p.daemon.hivemind_import import DHTID, P2P, DHTNode, P2PDaemonError, PeerID, dht_pb2
from atoll.protocol.libp2p.daemon.p2pd import refuses_protocol
from atoll.protocol.libp2p.peers.run_handshake import NOT_SERVED
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.transport import DHT_WRITE, Dht, PeerId

from .messages import KEYS_A_CALL
from .rate_limit import Allowance
from .routing import BUCKET, NodeTable, node_id_of
from .rpc import BURST, RATE, DhtCalls
from .storage import DhtRecords, Gate, Validate

log = logging.getLogger(__name__)

_REPLICAS = 5
_SMALL = 24
"""With at most this many known nodes, every read and write goes directly to all of them."""
_RPC_TIMEOUT = 3.0
_SEARCH = 20.0
"""The maximum seconds for one read or write."""
_EXPLORE = 30.0
_SILENT = 180.0
"""Seconds of silence after which a node is pinged."""
_AT_ONCE = 8
"""The number of silent nodes pinged concurrently, in addition to all other requests."""
_MAKING = 10.0
"""Seconds allowed for registering or removing our RPC handlers."""
_WATCHED_FOR = 120.0
_FRESH = 0.5
_BANNED = 4096
"""The maximum size of hivemind's table of unresponsive nodes. A larger table is cleared."""


class _LiveCalls(dict[Any, Any]):
    """Replaces hivemind's table of pending calls by id, so that a cancelled call counts as absent."""

    def __contains__(self, call: object) -> bool:
        return super().__contains__(call) and not self[call].done()


class _Handled(dict[Any, Any]):
    """Replaces hivemind's table of handler tasks, which otherwise leaks each cancelled task and its request."""

    def __setitem__(self, call: object, task: Any) -> None:
        super().__setitem__(call, task)
        task.add_done_callback(lambda _: self.pop(call))

    def pop(self, call: object, default: Any = None) -> Any:
        """Remove and return an entry, tolerating a missing one. The remote caller picks the id and may reuse it."""
        return super().pop(call, default)


def _standing(protocol: Any) -> list[str]:
    """Return the names of the protocol's RPC handlers that hivemind has registered, or begun to register."""
    protocol._collect_rpc_handlers()
    names = [protocol._get_handle_name(None, handler.method_name) for handler in protocol._rpc_handlers]
    return [name for name in names if name in protocol.p2p._client.control.unary_handlers]


class HivemindDht(Dht):
    """One peer's DHT node. It survives a restart of the p2p daemon if :meth:`attach` is called again.

    Args:
        run_id: The id of the run.
        peer_id: The id of this peer.
        keys: The only keys that exist.
        validator: A :class:`Gate` or a :data:`Validate` function that decides which records to keep.
        client: Only query other nodes, without storing or answering. Use this for a peer that others cannot reach.
        seeds: The bootstrap peers. They are accepted as nodes even if the run does not admit them, and are included in
            every read and write.
        allows: See :meth:`~atoll.protocol.wire.transport.Admission.allows`. It also applies to ``seeds``.
    """

    def __init__(
        self,
        run_id: bytes,
        peer_id: PeerId,
        *,
        keys: Iterable[str],
        validator: Validate | Gate,
        client: bool,
        seeds: Collection[PeerId] = (),
        allows: Callable[[PeerId, str], bool] = lambda peer, service: True,
    ) -> None:
        self._allows = allows
        self._peer_id = peer_id
        self._node_id = node_id_of(PeerID.from_base58(peer_id))
        self._client = client
        self._ids: dict[str, Any] = {key: DHTID.generate(source=key) for key in keys}
        self._seeds = frozenset(seeds)
        self._node: Any = None
        self._corrected = 0.0
        held = [key.to_bytes() for key in self._ids.values()]
        self._records = DhtRecords(peer_id, held, validator, self._wall, random.choice, self._may_write)
        self.joined = asyncio.Event()
        """Set while at least one other node is known."""
        self._watched: dict[str, float] = {}
        self._read: frozenset[str] = frozenset()
        """The keys fetched by the last refresh."""
        self._read_at = -math.inf
        """The time of the last refresh."""
        self._refreshing = asyncio.Lock()
        self._turning = asyncio.Lock()
        self._turn_now: asyncio.Task[None] | None = None
        self._class = self._protocol_class(run_id)

    def add_keys(self, keys: Iterable[str]) -> None:
        """Let further keys exist."""
        added = {key: DHTID.generate(source=key) for key in keys if key not in self._ids}
        self._ids |= added
        self._records.add_keys(key.to_bytes() for key in added.values())

    def set_seeds(self, seeds: Iterable[PeerId]) -> None:
        """Replace the bootstrap peers."""
        self._seeds = frozenset(seeds)

    async def attach(self, p2p: P2P) -> None:
        """Join the DHT through the daemon ``p2p``. Records that are already stored here are kept."""
        # A reply that arrives just as its caller gives up would crash hivemind's reader task, and the DHT with it.
        p2p._client.control._pending_calls = _LiveCalls()
        p2p._client.control._handler_tasks = _Handled()
        self._class.nodes = NodeTable(self._node_id)
        node = await DHTNode.create(
            p2p=p2p,
            node_id=self._node_id,
            bucket_size=BUCKET,
            num_replicas=_REPLICAS,
            parallel_rpc=16,
            wait_timeout=_RPC_TIMEOUT,
            refresh_timeout=None,
            cache_locally=False,
            cache_nearest=0,
            cache_on_store=False,
            cache_refresh_before_expiry=0,
            reuse_get_requests=False,
            num_workers=4,
            blacklist_time=2.0,
            backoff_rate=1.5,
            client_mode=True,  # stops hivemind from registering its handlers; ours are registered below
        )
        node.protocol = await self._make_protocol(p2p, node.node_id)
        self._node = node
        await self.serve_others(not self._client)  # the requested mode may have changed meanwhile

    async def _make_protocol(self, p2p: P2P, node_id: Any) -> DhtCalls:
        """Create the node's RPC protocol, and register its handlers unless the node is a client."""
        making = self._class.create(p2p, node_id, BUCKET, 5, _REPLICAS, _RPC_TIMEOUT, 16, 1, self._client, None, None)
        protocol: DhtCalls = await _apart(making, _MAKING)
        return protocol

    async def serve_others(self, serve: bool) -> None:
        """Switch between server, which stores records and answers requests, and client, which only queries.

        Other nodes drop a new client when their next request to it fails, and learn of a new server from its requests.
        The routing table and the stored records are kept.
        """
        self._client = not serve
        async with self._turning:
            if self._node is None:
                return
            turn = self._turn_now = asyncio.create_task(self._turn(self._node))
            try:
                await asyncio.wait({turn})
            finally:
                turn.cancel()
            if not turn.cancelled() and (error := turn.exception()) is not None:
                # If the daemon is dying, attach() sets the mode on the next one. If it is slow, explore() retries.
                log.debug("could not switch between DHT server and client: %r", error)

    async def _turn(self, node: Any) -> None:
        before = node.protocol
        if self._is_turned(before):
            return
        await self._withdraw(before)
        node.protocol = await self._make_protocol(before.p2p, node.node_id)

    def _is_turned(self, protocol: Any) -> bool:
        """Return whether the node is in the requested mode, with no handlers left from an interrupted switch."""
        return protocol.client_mode == self._client and not (self._client and _standing(protocol))

    async def _withdraw(self, protocol: Any) -> None:
        """Remove all registered RPC handlers, including any left from an interrupted switch."""
        control = protocol.p2p._client.control

        async def take_back(name: str) -> None:
            try:
                await control.remove_unary_handler(name)
            except P2PDaemonError as error:  # the daemon does not have this handler, so hivemind must forget it too
                log.debug("could not remove the DHT handler %s: %r", name, error)
                control.unary_handlers.pop(name, None)

        if names := _standing(protocol):
            await _apart(asyncio.gather(*map(take_back, names)), _MAKING)

    def detach(self) -> None:
        """Forget the daemon, and cancel any mode switch in progress.

        Nothing is awaited. hivemind would wait forever for the dead daemon, and a stuck switch would block the next
        one.
        """
        if self._turn_now is not None:
            self._turn_now.cancel()
        if self._node is not None:
            self._node.is_alive = False
            self._node = None
        self.joined.clear()

    def neighbours(self) -> list[PeerId]:
        """Return the peers in the routing table."""
        return [] if self._node is None else [PeerId(str(who)) for who in self._class.nodes.nodes().values()]

    async def ping(self, peer: PeerId) -> str | None:
        """Ping a peer so that both nodes learn of each other. Return None on success, or the reason for the failure."""
        node = self._node
        if node is None:
            return "the p2p daemon is restarting"
        protocol, who = node.protocol, PeerID.from_base58(peer)
        try:
            request = dht_pb2.PingRequest(peer=protocol.node_info, validate=False)
            call = protocol.get_stub(who).rpc_ping(request, timeout=_RPC_TIMEOUT)
            response = await _apart(call, _RPC_TIMEOUT + 1)
            if response.peer and response.peer.node_id:
                await protocol.update_routing_table(DHTID.from_bytes(response.peer.node_id), who)
            return None
        except TimeoutError:
            reason = "connected, but it does not answer"
        except Exception as error:
            text = str(error)
            reason = NOT_SERVED if refuses_protocol(text) else f"it does not answer: {' '.join(text.split())[:200]}"
        await protocol.update_routing_table(None, who, responded=False)
        if not self.neighbours():
            self.joined.clear()
        return reason

    async def explore(self) -> None:
        """Refresh the routing table: search for the nodes nearest to us, and ping those that have long been silent."""
        node = self._node
        if node is None:
            return
        if not self._is_turned(node.protocol):  # the last mode switch failed
            await self.serve_others(not self._client)
        if len(node.blacklist.ban_counter) > _BANNED:
            node.blacklist.clear()

        async def ask_silent() -> None:
            silent = self._class.nodes.silent(time.monotonic() - _SILENT)
            for first in range(0, len(silent), _AT_ONCE):
                await asyncio.gather(*map(node.protocol.call_ping, silent[first : first + _AT_ONCE]))

        await _try_apart(asyncio.gather(node.find_nearest_nodes([node.node_id]), ask_silent()), _EXPLORE)

    def _wall(self) -> float:
        return time.time() + self._corrected

    def correct(self, seconds: float) -> None:
        """Add ``seconds`` to this machine's wall clock when computing and checking expiry times."""
        self._corrected = seconds
        self._read_at = -math.inf

    async def publish(self, key: str, value: bytes, expires_in: float) -> bool:
        key_id = self._id(key)
        if not self._may_write(self._peer_id):
            return False
        expires = self._records.publish(key_id.to_bytes(), value, expires_in)
        if expires is None:
            log.warning("this peer's record under %s is invalid (%d bytes) and was not published", key, len(value))
            return False
        self._read_at = -math.inf
        node = self._node
        if node is None:
            return False

        what = [key_id], [encode(value)], expires, [str(self._peer_id)]

        async def tell(nodes: Collection[PeerID], enough: int) -> int:
            """Store the record on ``nodes``, in order, until ``enough`` accept it. Return how many did."""
            took, left = 0, list(nodes)
            while left and took < enough:
                some, left = left[: enough - took], left[enough - took :]
                calls = [node.protocol.call_store(who, *what) for who in some]
                took += sum(bool(answer and answer[0]) for answer in await asyncio.gather(*calls))
            return took

        async def search() -> int:
            near = await node.find_nearest_nodes([key_id], exclude_self=True, await_all_tasks=False)
            return await tell(near[key_id].values(), _REPLICAS)

        known = self._class.nodes.nodes()
        if len(known) <= _SMALL:
            return bool(await _try_apart(tell(known.values(), _SMALL), _SEARCH)) or not (known or self._client)
        seeds = self._known_seeds()
        return any(await asyncio.gather(*(_try_apart(work, _SEARCH) for work in (search(), tell(seeds, len(seeds))))))

    async def read(self, key: str) -> Mapping[PeerId, bytes]:
        key_id = self._id(key)
        self._watched[key] = time.monotonic()
        if not self._is_fresh(key):
            async with self._refreshing:  # one search serves all waiting readers and all keys
                if not self._is_fresh(key):
                    await self._refresh()
        await asyncio.sleep(0)  # a caller that reads all keys does much work after each, so yield in between
        return self._records.read(key_id.to_bytes())

    def _is_fresh(self, key: str) -> bool:
        return key in self._read and time.monotonic() - self._read_at < _FRESH

    async def _refresh(self) -> None:
        """Fetch every key that has been read recently."""
        now = time.monotonic()
        self._watched = {key: at for key, at in self._watched.items() if now - at < _WATCHED_FOR}
        keys = frozenset(self._watched)
        ids = [self._ids[key] for key in self._ids if key in keys]
        node = self._node
        if node is not None:
            known = self._class.nodes.nodes()
            if len(known) <= _SMALL:
                await _try_apart(self._ask_all(node, known, ids), _SEARCH)
            else:
                searching = node.find_nearest_nodes(ids, exclude_self=True, await_all_tasks=False)
                asking = self._ask(node, self._known_seeds(), ids)
                await asyncio.gather(_try_apart(searching, _SEARCH), _try_apart(asking, _SEARCH))
        self._read, self._read_at = keys, time.monotonic()

    async def _ask(self, node: Any, nodes: Collection[PeerID], ids: list[Any]) -> list[dict[Any, PeerID]]:
        """Query ``nodes`` for all keys in ``ids``, and return the neighbours listed in each reply."""
        calls = [
            node._call_find_with_blacklist(who, ids[first : first + KEYS_A_CALL])
            for who in nodes
            for first in range(0, len(ids), KEYS_A_CALL)
        ]
        answers = await asyncio.gather(*calls)
        return [near for answer in answers if answer for _, near in answer.values()]

    async def _ask_all(self, node: Any, known: dict[Any, PeerID], ids: list[Any]) -> None:
        """Query every known node, and the nodes that they list, for all keys in ``ids``."""
        asked = {node.node_id}
        while known:
            asked.update(known)
            named = await self._ask(node, known.values(), ids)
            known = {}
            # Take one node from each reply in turn, so that a peer that invents neighbours cannot crowd out real ones.
            for found in itertools.chain(*itertools.zip_longest(*(near.items() for near in named))):
                if found is not None and found[0] not in asked and len(asked) + len(known) < 2 * _SMALL:
                    known[found[0]] = found[1]

    def _known_seeds(self) -> list[PeerID]:
        return [who for who in self._class.nodes.uid_to_peer_id.values() if str(who) in self._seeds]

    def _protocol_class(self, run_id: bytes) -> type[DhtCalls]:
        """Build the RPC class for this node and run. The class name is part of the protocol names on the wire."""
        attributes: dict[str, Any] = {
            "_rpc_handlers": None,
            "_stub_type": None,
            "records": self._records,
            "nodes": NodeTable(self._node_id),
            "allowance": Allowance(BURST, RATE),
            "admits": staticmethod(self._is_node),
            "allows": staticmethod(self._allows),
            "met": staticmethod(self._met),
            "wall": staticmethod(self._wall),
            "asking": set(),
        }
        return type(f"atoll/1/{run_id.hex()[:16]}/dht", (DhtCalls,), attributes)

    def _may_write(self, peer: PeerId) -> bool:
        return self._allows(peer, DHT_WRITE)

    def _is_node(self, peer: PeerId) -> bool:
        return self._may_write(peer) if peer in self._seeds else self._records.admits(peer)

    def _met(self, who: PeerID) -> None:
        """Record that a node has responded, and remove it from hivemind's blacklist."""
        self.joined.set()
        if self._node is not None and who in self._node.blacklist:
            self._node.blacklist.register_success(who)

    def _id(self, key: str) -> Any:
        try:
            return self._ids[key]
        except KeyError:
            raise ValueError(f"{key!r} is none of the run's DHT keys") from None


async def _apart(work: Any, seconds: float) -> Any:
    """Run hivemind's ``work`` in a separate task, which is cancelled and abandoned on timeout or cancellation.

    If awaited directly, it could swallow a cancellation, and the caller would never finish.

    Raises:
        TimeoutError: The work took longer than ``seconds``.
    """
    task = asyncio.ensure_future(work)
    task.add_done_callback(_look_at)
    try:
        done, _ = await asyncio.wait({task}, timeout=seconds)
    except BaseException:
        task.cancel()
        raise
    if not done:
        task.cancel()
        raise TimeoutError
    return task.result()


async def _try_apart(work: Any, seconds: float) -> Any:
    """Like :func:`_apart`, but return None on a timeout or an error. Callers repeat their searches periodically."""
    try:
        return await _apart(work, seconds)
    except TimeoutError:
        return None
    except Exception as error:
        log.debug("a DHT search failed: %r", error)
        return None


def _look_at(task: asyncio.Future[Any]) -> None:
    """Retrieve an abandoned task's exception, so that asyncio does not report it as unhandled."""
    if not task.cancelled():
        task.exception()
    elif task.get_loop().get_exception_handler() is None:
        task.get_loop().set_exception_handler(_report_unless_leftover)


def _report_unless_leftover(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Keep quiet about the ``Event.wait`` tasks that a cancelled search of hivemind leaves to the garbage collector."""
    task = context.get("task")
    if task is None or task.done() or getattr(task.get_coro(), "__qualname__", "") != "Event.wait":
        loop.default_exception_handler(context)
