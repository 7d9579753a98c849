"""Strangers in the run's DHT: whatever they ask, store or answer, others go on. The nodes are whole but for their
daemons: a call is handed over as bytes."""

import asyncio
import functools
import os
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from atoll.protocol.libp2p.daemon.hivemind_import import DHTID, PeerID, dht_pb2
from atoll.protocol.libp2p.dht import rpc as dhtcalls
from atoll.protocol.libp2p.dht.messages import pack_dictionary
from atoll.protocol.libp2p.dht.routing import node_id_of
from atoll.protocol.libp2p.dht.rpc import BURST, REFUSED
from atoll.protocol.wire.identity import Ed25519Signer, base58_decode, peer_id_of
from atoll.protocol.wire.messages import encode
from atoll.protocol.wire.peer_records import RecordGate

from .encodings import as_dictionary, nested
from .nodes import KEYS, RUN, Node, Wire


def id_of(key: str) -> bytes:
    return bytes(DHTID.generate(source=key).to_bytes())


async def three() -> tuple[Node, Node, Node]:
    network: dict[PeerID, Wire] = {}
    one = await Node(1, network).join()
    two = await Node(2, network).join(one)
    return one, two, await Node(3, network).join(one, two)


def storing(key: str, subkey: bytes, value: bytes, lifetime: float = 60.0) -> Any:
    return dht_pb2.StoreRequest(
        keys=[id_of(key)], subkeys=[subkey], values=[value], expiration_time=[time.time() + lifetime], in_cache=[False]
    )


@pytest.fixture
def no_refill(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop the rate limit's clock. Otherwise a call that comes 50 ms after the one before it is allowed again."""
    now = time.monotonic()
    monkeypatch.setattr(dhtcalls, "time", SimpleNamespace(monotonic=lambda: now))


def test_peers_find_each_other() -> None:
    async def run() -> None:
        nodes = await three()
        assert all([await node.publish() for node in nodes])
        for node in nodes:
            assert await node.sees() == {other.peer for other in nodes}

    asyncio.run(run())


def test_what_is_stored_is_the_own_record_or_nothing() -> None:
    """Neither what ends hivemind's process, nor another's record with less time to live, nor a whole dictionary."""

    async def run() -> None:
        honest, stranger, other = await three()
        assert await honest.publish()
        victim, record = encode(honest.peer), honest.record()
        for subkey, value in (
            (b"", nested(300)),
            (victim, nested(300)),
            (nested(300), encode(record)),
            (victim, encode(record)),
            (b"", pack_dictionary([(honest.peer, record, time.time() + 0.1)])),
            (encode(None), encode(record)),
        ):
            answer = await stranger.calls(other, "rpc_store", storing(honest.key, subkey, value, lifetime=0.1))
            assert list(answer.store_ok) == [False]
        await asyncio.sleep(0.15)
        assert honest.peer in await other.sees()
        # A peer's own older record, or its own again with another expiration, changes nothing either.
        kept = other.dht._records._held[id_of(honest.key)]
        before = list(kept.live(time.time()))
        await honest.calls(other, "rpc_store", storing(honest.key, victim, encode(honest.record(at=time.time() - 30))))
        await honest.calls(other, "rpc_store", storing(honest.key, victim, encode(before[0][1]), lifetime=0.1))
        assert list(kept.live(time.time())) == before

    asyncio.run(run())


@pytest.mark.usefixtures("no_refill")
def test_requests_are_bounded() -> None:
    async def run() -> None:
        _, stranger, other = await three()
        key = id_of(KEYS[0])
        began = time.process_time()
        for keys in ([key] * 20_000, [key] * 2, [os.urandom(20) for _ in range(3)], [b"\xff" * 21]):
            with pytest.raises(Exception):  # noqa: B017, PT011 - whatever it is, it goes over the wire
                await stranger.calls(other, "rpc_find", dht_pb2.FindRequest(keys=keys))
        uneven = dht_pb2.StoreRequest(keys=[key], subkeys=[b"", b""])
        with pytest.raises(Exception, match="differ in length"):
            await stranger.calls(other, "rpc_store", uneven)
        assert time.process_time() - began < 1
        request = dht_pb2.FindRequest(keys=[key])
        answers = await asyncio.gather(
            *(stranger.calls(other, "rpc_find", request) for _ in range(int(BURST) + 100)), return_exceptions=True
        )
        assert "rate limit" in str(answers[-1])
        assert await other.publish()

    asyncio.run(run())


@pytest.mark.usefixtures("no_refill")
def test_false_records_are_dear(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two new identities a second could keep a peer busy with checking signatures."""
    checks = 0
    verify = Ed25519Signer.verify

    def counted(*arguments: Any) -> bool:
        nonlocal checks
        checks += 1
        return verify(*arguments)

    async def run() -> None:
        _, stranger, other = await three()
        false = bytearray(stranger.record())
        false[-1] ^= 1
        one = storing(stranger.key, encode(stranger.peer), encode(bytes(false)))
        twelve = dht_pb2.StoreRequest(
            keys=[*one.keys] * 12,
            subkeys=[*one.subkeys] * 12,
            values=[*one.values] * 12,
            expiration_time=[*one.expiration_time] * 12,
            in_cache=[False] * 12,
        )
        monkeypatch.setattr(Ed25519Signer, "verify", counted)
        with pytest.raises(Exception, match="one record"):
            await stranger.calls(other, "rpc_store", twelve)
        assert checks == 0
        answers = await asyncio.gather(
            *(stranger.calls(other, "rpc_store", one) for _ in range(int(BURST))), return_exceptions=True
        )
        assert "rate limit" in str(answers[-1])
        assert 0 < checks <= BURST / REFUSED

    asyncio.run(run())


class Liar(Node):
    """Answers in its own way."""

    def answer(self, make: Callable[[], dht_pb2.FindResult]) -> None:
        async def handler(request: Any, context: Any) -> Any:
            await self.dht._node.protocol._heard(context.remote_id, request.peer)
            info = dht_pb2.NodeInfo(node_id=node_id_of(self.wire.peer_id).to_bytes())
            return dht_pb2.FindResponse(results=[make() for _ in request.keys], peer=info)

        name = next(name for name in self.wire.handlers if name.endswith("rpc_find"))
        self.wire.handlers[name] = handler, dht_pb2.FindRequest


def holding(dictionary: bytes) -> Callable[[], dht_pb2.FindResult]:
    return lambda: dht_pb2.FindResult(type=dht_pb2.FOUND_DICTIONARY, value=dictionary, expiration_time=9e9)


def naming(ids: list[bytes]) -> dht_pb2.FindResult:
    nodes = [node_id_of(PeerID(peer)).to_bytes() for peer in ids]
    return dht_pb2.FindResult(type=dht_pb2.NOT_FOUND, nearest_peer_ids=ids, nearest_node_ids=nodes)


def someone() -> bytes:
    return base58_decode(peer_id_of(os.urandom(32)))


ANSWERS: dict[str, Callable[[], dht_pb2.FindResult]] = {
    "nested": holding(nested(300)),
    "nested value": holding(as_dictionary([["x", nested(300), 9e9]])),
    "mixed subkeys": holding(as_dictionary([["x", b"", 0], ["a", b"", 1], [5, b"", 1]], None)),
    "tiny entries": holding(as_dictionary([[str(number), b"", 9e9] for number in range(100_000)])),
    "wrong records": holding(as_dictionary([[str(number), encode(bytes(600)), 9e9] for number in range(1500)])),
    "invented neighbours": lambda: naming([someone() for _ in range(16)]),
    "many neighbours": functools.cache(lambda: naming([someone() for _ in range(15_000)])),
    "no peer ids": lambda: naming([b"\x01\x02"]),
    "a plain value": lambda: dht_pb2.FindResult(type=dht_pb2.FOUND_REGULAR, value=nested(300), expiration_time=9e9),
}


@pytest.mark.slow_after(2)
@pytest.mark.parametrize("name", ANSWERS)
def test_whatever_a_stranger_answers_others_are_found(name: str) -> None:
    async def run() -> None:
        network: dict[PeerID, Wire] = {}
        honest = [Node(number, network) for number in range(1, 5)]
        for index, node in enumerate(honest):
            await node.join(*honest[:index])
        liar = Liar(9, network)
        await liar.join(*honest)
        ANSWERS[name]()  # it takes its time, once
        liar.answer(ANSWERS[name])
        assert liar.peer in honest[0].dht.neighbours()
        assert all([await node.publish() for node in honest])
        before, began = len(asyncio.all_tasks()), time.process_time()
        for node in honest:
            await node.dht.explore()
            assert await node.sees() == {other.peer for other in honest}
        assert len(asyncio.all_tasks()) - before < 100
        assert time.process_time() - began < 2
        assert liar.wire.asked

    asyncio.run(run())


def test_a_neighbour_that_was_listed_before_is_not_parsed_again_but_its_admission_is_checked(monkeypatch) -> None:
    async def run() -> None:
        peers = [PeerID(someone()) for _ in range(3)]
        reply = naming([peer.to_bytes() for peer in peers])
        banned: set[str] = set()
        node = await Node(1, {}, allows=lambda peer, service: peer not in banned).join()
        calls = node.dht._node.protocol
        assert calls._named(reply) == {node_id_of(peer): peer for peer in peers}

        monkeypatch.setattr(dhtcalls, "PeerID", lambda raw: pytest.fail("converted to base58 again"))
        banned.add(str(peers[0]))
        assert list(calls._named(reply).values()) == peers[1:]

    asyncio.run(run())


def test_in_a_run_with_a_list_only_the_listed_and_seeds_are_known() -> None:
    async def run() -> None:
        network: dict[PeerID, Wire] = {}
        seed = await Node(1, network).join()
        listed = Ed25519Signer.from_seed((3).to_bytes(32, "big")).peer_id
        gate = RecordGate(RUN, seed.signer, admits=lambda peer: peer == listed)
        member = Node(2, network, gate=gate, seeds=[seed.peer])
        other, stranger = Node(3, network), Node(4, network)
        for node in (other, stranger):
            await node.join(seed)
        await member.join(seed, other)
        await stranger.dht.ping(member.peer)
        assert await member.dht.ping(stranger.peer) is None
        assert await stranger.publish()
        assert await other.publish()
        assert await member.sees() == {other.peer}
        assert set(member.dht.neighbours()) == {seed.peer, other.peer}

    asyncio.run(run())


@pytest.mark.slow
def test_who_surrounds_a_key_hides_nobody_from_those_who_share_a_seed() -> None:
    """Anybody can draw identities until they lie nearer to a key than all others; more than are asked for it."""

    async def run() -> None:
        network: dict[PeerID, Wire] = {}
        seed = await Node(0, network).join()
        honest = [await Node(number, network, seeds=[seed.peer]).join(seed) for number in range(1, 31)]
        key = DHTID.generate(source=honest[0].key)

        def near(number: int) -> int:
            signer = Ed25519Signer.from_seed(number.to_bytes(32, "big"))
            return key.xor_distance(node_id_of(PeerID(base58_decode(signer.peer_id))))

        ring: list[Liar] = []
        for number in sorted(range(100, 3000), key=near)[:20]:
            liar = Liar(number, network)
            await liar.join(seed, *honest)
            ring.append(liar)
            liar.answer(lambda: naming([liar.wire.peer_id.to_bytes() for liar in ring[:16]]))
        assert await honest[0].publish()
        for reader in honest[1:]:
            assert honest[0].peer in await reader.dht.read(honest[0].key)

    asyncio.run(run())
