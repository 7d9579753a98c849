"""DHT nodes that call each other in one process."""

import asyncio
import time
from types import SimpleNamespace
from typing import Any

from atoll.protocol.libp2p.daemon.hivemind_import import P2PContext, PeerID
from atoll.protocol.libp2p.dht.node import HivemindDht
from atoll.protocol.wire.identity import Ed25519Signer, base58_decode
from atoll.protocol.wire.messages import GENESIS
from atoll.protocol.wire.peer_records import BUCKETS, Record, RecordGate, bucket_of, dht_key, sign_record
from atoll.protocol.wire.transport import PeerId

RUN = bytes(range(32))
KEYS = [dht_key(RUN, bucket) for bucket in range(BUCKETS)]


class Wire:
    """What hivemind takes for its way to the p2p daemon of one peer."""

    def __init__(self, network: dict[PeerID, Wire], peer: PeerId) -> None:
        self.network = network
        self.peer_id = PeerID(base58_decode(peer))
        self.handlers: dict[str, Any] = {}
        self.asked = 0
        control = SimpleNamespace(_pending_calls={}, unary_handlers=self.handlers)
        self._client = SimpleNamespace(control=control)
        network[self.peer_id] = self

    async def add_protobuf_handler(self, name: str, handler: Any, request: Any, **_: Any) -> None:
        self.handlers[name] = handler, request

    async def call_protobuf_handler(self, peer: PeerID, name: str, request: Any, answer: Any) -> Any:
        await asyncio.sleep(0)
        if peer not in self.network:
            raise ConnectionError("nobody is there")
        other = self.network[peer]
        other.asked += 1
        handler, kind = other.handlers[name]
        context = P2PContext(handle_name=name, local_id=peer, remote_id=self.peer_id)
        data = await handler(kind.FromString(request.SerializeToString()), context)
        return answer.FromString(data.SerializeToString())


class Node:
    """A peer of the run."""

    def __init__(self, number: int, network: dict[PeerID, Wire], **options: Any) -> None:
        self.signer = Ed25519Signer.from_seed(number.to_bytes(32, "big"))
        self.peer = self.signer.peer_id
        self.wire = Wire(network, self.peer)
        self.key = KEYS[bucket_of(self.peer)]
        gate = options.pop("gate", None) or RecordGate(RUN, self.signer)
        self.dht = HivemindDht(RUN, self.peer, keys=KEYS, validator=gate, **{"client": False} | options)

    async def join(self, *others: Node) -> Node:
        await self.dht.attach(self.wire)  # type: ignore[arg-type]
        for other in others:
            assert await self.dht.ping(other.peer) is None
        return self

    def record(self, lifetime: float = 60.0, at: float | None = None) -> bytes:
        now = time.time() if at is None else at
        return sign_record(
            Record(
                run=RUN,
                peer=self.peer,
                issued=now,
                expires=now + lifetime,
                addresses=(),
                state="training",
                head=GENESIS,
            ),
            self.signer,
        )

    async def publish(self) -> bool:
        return await self.dht.publish(self.key, self.record(), 60)

    async def sees(self) -> set[PeerId]:
        return {peer for key in KEYS for peer in await self.dht.read(key)}

    async def calls(self, other: Node, procedure: str, request: Any) -> Any:
        stub = self.dht._node.protocol.get_stub(other.wire.peer_id)
        return await getattr(stub, procedure)(request, timeout=3)
