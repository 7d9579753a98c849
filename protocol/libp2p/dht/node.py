"""The run's DHT on hivemind's Kademlia.

- Only the run's keys exist, under each of them one record a peer (:mod:`atoll.protocol.wire.record_bucket`). hivemind
looks for nodes; what these
  hold is read, checked and kept here, entry by entry (:mod:`.rpc`, :mod:`.messages`).
- A node's place in the DHT follows from its peer id. Still anybody can draw ids until they lie next to a key, so the
  nodes nearest to it are not all that counts: a peer keeps its own record itself; as long as two dozen nodes are known,
  or fewer, all of them are told and asked; and its seeds are told and asked always.
- The remote procedures bear the run's id: peers of two runs never enter each other's tables.
- Nothing that others send raises an exception here, or ends the process.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import random
import time
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from atoll.protocol.libp2p.hivemind_import import DHTID, P2P, DHTNode, P2PDaemonError, PeerID, dht_pb2
from atoll.protocol.libp2p.run_handshake import NOT_SERVED
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.transport import Dht, PeerId

from .messages import KEYS_A_CALL
from .rate_limit import Allowance
from .routing import BUCKET, NodeTable, node_id_of
from .rpc import BURST, RATE, DhtCalls
from .storage import DhtRecords, Gate, Validate

log = logging.getLogger(__name__)

_REPLICAS = 5
_SMALL = 24
"""Up to this many known nodes all of them are told and asked directly."""
_RPC_TIMEOUT = 3.0
_SEARCH = 20.0
"""Seconds for storing or reading, at most."""
_EXPLORE = 30.0
_SILENT = 180.0
"""Seconds after which a node that has not spoken is asked whether it is still there …"""
_AT_ONCE = 8
"""… and how many are asked at once, beside all else that this node asks."""
_MAKING = 10.0
"""Seconds for taking up, or ending, the procedures that others call."""
_WATCHED_FOR = 120.0
_FRESH = 0.5
_BANNED = 4096
"""Nodes that did not answer of whom hivemind may keep count."""


class _LiveCalls(dict[Any, Any]):
    """hivemind's calls under way, by id; those that were given up count as absent."""

    def __contains__(self, call: object) -> bool:
        return super().__contains__(call) and not self[call].done()


class _Handled(dict[Any, Any]):
    """hivemind's tasks that answer others, by call; it forgets none that was cancelled, with the request in it."""

    def __setitem__(self, call: object, task: Any) -> None:
        super().__setitem__(call, task)
        task.add_done_callback(lambda _: self.pop(call))

    def pop(self, call: object, default: Any = None) -> Any:
        """None where it is not there: who calls chooses the id, and may take one twice."""
        return super().pop(call, default)


def _standing(protocol: Any) -> list[str]:
    """Names of the procedures of a protocol that hivemind has told, or was telling, its daemon of."""
    protocol._collect_rpc_handlers()
    names = [protocol._get_handle_name(None, handler.method_name) for handler in protocol._rpc_handlers]
    return [name for name in names if name in protocol.p2p._client.control.unary_handlers]


class HivemindDht(Dht):
    """One peer's part in the DHT. Lives through restarts of the p2p daemon: :meth:`attach` again.

    keys: the only keys there are.
    validator: a :class:`Gate`, or a function, see :data:`Validate`.
    client: ask others only; store nothing, answer nothing (for peers that cannot be reached).
    seeds: peers that this one was told of beforehand: known as nodes whomever the run admits, and never passed over.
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
    ) -> None:
        self._peer_id = peer_id
        self._node_id = node_id_of(PeerID.from_base58(peer_id))
        self._client = client
        self._ids: dict[str, Any] = {key: DHTID.generate(source=key) for key in keys}
        self._seeds = frozenset(seeds)
        self._node: Any = None
        self._corrected = 0.0
        held = [key.to_bytes() for key in self._ids.values()]
        self._records = DhtRecords(peer_id, held, validator, self._wall, random.choice)
        self.joined = asyncio.Event()
        """Set while at least one other node is known."""
        self._watched: dict[str, float] = {}
        self._read: frozenset[str] = frozenset()
        """Keys of the last reading …"""
        self._read_at = -math.inf
        """… and when that was."""
        self._refreshing = asyncio.Lock()
        self._turning = asyncio.Lock()
        self._turn_now: asyncio.Task[None] | None = None
        self._class = self._protocol_class(run_id)

    async def attach(self, p2p: P2P) -> None:
        """Take part through this daemon; what was stored here before is kept."""
        # An answer that comes in the moment its caller gives up would end hivemind's reader, and the DHT with it.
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
            client_mode=True,  # so that it registers no procedures: ours come next
        )
        node.protocol = await self._make_protocol(p2p, node.node_id)
        self._node = node
        await self.serve_others(not self._client)  # which may be another wish than when this began

    async def _make_protocol(self, p2p: P2P, node_id: Any) -> DhtCalls:
        """The node's procedures; unless it is a client, others may call them from now on."""
        making = self._class.create(p2p, node_id, BUCKET, 5, _REPLICAS, _RPC_TIMEOUT, 16, 1, self._client, None, None)
        protocol: DhtCalls = await _apart(making, _MAKING)
        return protocol

    async def serve_others(self, serve: bool) -> None:
        """From now on hold a part of the DHT and answer others, or only ask them.

        Those who have a new client in their tables learn it when they ask it next; a new server tells everybody whom it
        asks. Whom this node knows, and what it holds, stay.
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
                # The daemon is dying, and the next one is told by attach; or it is slow, and explore tries again.
                log.debug("the part in the DHT was not changed: %r", error)

    async def _turn(self, node: Any) -> None:
        before = node.protocol
        if self._is_turned(before):
            return
        await self._withdraw(before)
        node.protocol = await self._make_protocol(before.p2p, node.node_id)

    def _is_turned(self, protocol: Any) -> bool:
        """Whether this node is what it is to be, and no try that ended halfway has left anything."""
        return protocol.client_mode == self._client and not (self._client and _standing(protocol))

    async def _withdraw(self, protocol: Any) -> None:
        """Take back those procedures that stand; those of a try that ended halfway, too."""
        control = protocol.p2p._client.control

        async def take_back(name: str) -> None:
            try:
                await control.remove_unary_handler(name)
            except P2PDaemonError as error:  # the daemon has none such, and hivemind's memory of it must go
                log.debug("%s was not taken back: %r", name, error)
                control.unary_handlers.pop(name, None)

        if names := _standing(protocol):
            await _apart(asyncio.gather(*map(take_back, names)), _MAKING)

    def detach(self) -> None:
        """The daemon is gone. Nothing is awaited: hivemind would wait for its answers for ever, and so would a turn
        that is under way, with the next daemon's waiting for it."""
        if self._turn_now is not None:
            self._turn_now.cancel()
        if self._node is not None:
            self._node.is_alive = False
            self._node = None
        self.joined.clear()

    def neighbours(self) -> list[PeerId]:
        """Other nodes that are known now."""
        return [] if self._node is None else [PeerId(str(who)) for who in self._class.nodes.nodes().values()]

    async def ping(self, peer: PeerId) -> str | None:
        """Greet a peer, so that both know each other. None, or why it did not work."""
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
            reason = NOT_SERVED if "not supported" in text else f"it does not answer: {' '.join(text.split())[:200]}"
        await protocol.update_routing_table(None, who, responded=False)
        if not self.neighbours():
            self.joined.clear()
        return reason

    async def explore(self) -> None:
        """Look for the nodes nearest to this one, and whether those still answer that have long been silent, as every
        node does now and then."""
        node = self._node
        if node is None:
            return
        if not self._is_turned(node.protocol):  # the last try failed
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
        """Go by a clock that is so many seconds ahead of this machine's."""
        self._corrected = seconds
        self._read_at = -math.inf

    async def publish(self, key: str, value: bytes, expires_in: float) -> bool:
        key_id = self._id(key)
        expires = self._records.publish(key_id.to_bytes(), value, expires_in)
        if expires is None:
            log.warning("the own record under %s is not valid (%d bytes), it was not published", key, len(value))
            return False
        self._read_at = -math.inf
        node = self._node
        if node is None:
            return False

        what = [key_id], [encode(value)], expires, [str(self._peer_id)]

        async def tell(nodes: Collection[PeerID], enough: int) -> int:
            """Tell them, one after another where enough do; how many took it."""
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
            async with self._refreshing:  # one search serves all who wait, and all keys
                if not self._is_fresh(key):
                    await self._refresh()
        await asyncio.sleep(0)  # whoever reads all keys has much to do after each, and others their turn in between
        return self._records.read(key_id.to_bytes())

    def _is_fresh(self, key: str) -> bool:
        return key in self._read and time.monotonic() - self._read_at < _FRESH

    async def _refresh(self) -> None:
        """Read every key that is being watched."""
        now = time.monotonic()
        keys = frozenset(key for key, at in self._watched.items() if now - at < _WATCHED_FOR)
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
        """Ask nodes for all keys; the neighbours in each answer."""
        calls = [
            node._call_find_with_blacklist(who, ids[first : first + KEYS_A_CALL])
            for who in nodes
            for first in range(0, len(ids), KEYS_A_CALL)
        ]
        answers = await asyncio.gather(*calls)
        return [near for answer in answers if answer for _, near in answer.values()]

    async def _ask_all(self, node: Any, known: dict[Any, PeerID], ids: list[Any]) -> None:
        """Ask every known node, and whoever they name, for all keys."""
        asked = {node.node_id}
        while known:
            asked.update(known)
            named = await self._ask(node, known.values(), ids)
            known = {}
            # One of each answer in turn: whoever invents neighbours must not take the places of those of others.
            for found in itertools.chain(*itertools.zip_longest(*(near.items() for near in named))):
                if found is not None and found[0] not in asked and len(asked) + len(known) < 2 * _SMALL:
                    known[found[0]] = found[1]

    def _known_seeds(self) -> list[PeerID]:
        return [who for who in self._class.nodes.uid_to_peer_id.values() if str(who) in self._seeds]

    def _protocol_class(self, run_id: bytes) -> type[DhtCalls]:
        """The procedures of this run on behalf of this node; the class's name goes over the wire."""
        attributes: dict[str, Any] = {
            "_rpc_handlers": None,
            "_stub_type": None,
            "records": self._records,
            "nodes": NodeTable(self._node_id),
            "allowance": Allowance(BURST, RATE),
            "admits": staticmethod(lambda peer: peer in self._seeds or self._records.admits(peer)),
            "met": staticmethod(self._met),
            "wall": staticmethod(self._wall),
            "asking": set(),
        }
        return type(f"atoll/1/{run_id.hex()[:16]}/dht", (DhtCalls,), attributes)

    def _met(self, who: PeerID) -> None:
        """A node has spoken: one that was passed over because it did not answer is back."""
        self.joined.set()
        if self._node is not None and who in self._node.blacklist:
            self._node.blacklist.register_success(who)

    def _id(self, key: str) -> Any:
        try:
            return self._ids[key]
        except KeyError:
            raise ValueError(f"{key!r} is none of the run's DHT keys") from None


async def _apart(work: Any, seconds: float) -> Any:
    """Run hivemind's ``work`` in a task of its own, and leave it behind when we are cancelled or time is up.

    Awaited directly, it may swallow a cancellation (``asyncio.wait_for`` of Python 3.11 does), and then its
    caller never ends. Raises TimeoutError.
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
    """As :func:`_apart`; None when time is up, and when hivemind stumbles over something: it looks again soon."""
    try:
        return await _apart(work, seconds)
    except TimeoutError:
        return None
    except Exception as error:
        log.debug("a search in the DHT ended: %r", error)
        return None


def _look_at(task: asyncio.Future[Any]) -> None:
    """Else an exception that comes when nobody waits any more is reported as a defect."""
    if not task.cancelled():
        task.exception()
