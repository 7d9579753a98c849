"""A hostile peer in the run's DHT, with real p2p daemons on 127.0.0.1.

tests/unit/protocol/libp2p/dht/test_rpc.py has more cases, without daemons.
"""

import asyncio
import time
from pathlib import Path
from typing import Any

import pytest

from atoll.protocol.libp2p.daemon.hivemind_import import DHTID, PeerID, dht_pb2
from atoll.protocol.libp2p.transport import HivemindTransport
from atoll.protocol.wire.identity import load_or_create_identity
from atoll.protocol.wire.messages import GENESIS, encode
from atoll.protocol.wire.peer_records import BUCKETS, Record, RecordGate, bucket_of, dht_key, sign_record
from atoll.protocol.wire.transport import PeerId
from tests.unit.protocol.libp2p.dht.encodings import as_dictionary, nested

pytestmark = pytest.mark.real

RUN = bytes(range(32))
KEYS = [dht_key(RUN, bucket) for bucket in range(BUCKETS)]


async def join(folder: Path, name: str, *seeds: HivemindTransport) -> HivemindTransport:
    signer = load_or_create_identity(folder / name)
    return await HivemindTransport.create(
        identity_path=folder / name,
        run_id=RUN,
        validator=RecordGate(RUN, signer),
        require_seed=bool(seeds),
        seeds=[f"{seed.addresses()[0]}/p2p/{seed.peer_id}" for seed in seeds],
    )


def record(folder: Path, name: str) -> tuple[str, bytes]:
    """The key under which a peer's record lies, and a new one."""
    signer, now = load_or_create_identity(folder / name), time.time()
    made = Record(
        run=RUN, peer=signer.peer_id, issued=now, expires=now + 60, addresses=(), state="training", head=GENESIS
    )
    return KEYS[bucket_of(signer.peer_id)], sign_record(made, signer)


async def seen(reader: HivemindTransport) -> set[PeerId]:
    return {peer for key in KEYS for peer in await reader.dht.read(key)}


@pytest.mark.long
def test_a_hostile_dht_peer_cannot_crash_daemons_or_hide_records(tmp_path: Path) -> None:
    async def run() -> None:
        one = await join(tmp_path, "one")
        two = await join(tmp_path, "two", one)
        stranger = await join(tmp_path, "stranger", one, two)
        daemons = one.daemon_pid, two.daemon_pid
        try:
            key, value = record(tmp_path, "one")
            assert await one.dht.publish(key, value, 60)
            assert await two.dht.publish(*record(tmp_path, "two"), 60)
            calls: Any = stranger._dht._node.protocol

            async def store(victim: HivemindTransport, subkey: bytes, value: bytes) -> list[bool]:
                request = dht_pb2.StoreRequest(
                    keys=[DHTID.generate(source=key).to_bytes()],
                    subkeys=[subkey],
                    values=[value],
                    in_cache=[False],
                    expiration_time=[time.time() + 0.2],
                )
                stub = calls.get_stub(PeerID.from_base58(victim.peer_id))
                return list((await stub.rpc_store(request, timeout=5)).store_ok)

            assert await store(one, b"", nested(300)) == [False]
            # The very record of another, but with a fifth of a second to live.
            for victim in (one, two):
                assert await store(victim, encode(one.peer_id), encode(value)) == [False]
            await asyncio.sleep(0.3)

            # Its answers: what ended processes, what raised, and neighbours that are none.
            records: Any = stranger._dht._records
            for dictionary in (nested(300), as_dictionary([["x", b"", 0], ["a", b"", 1], [5, b"", 1]], None)):
                records.held = lambda _, dictionary=dictionary: (dictionary, 9e9)
                for reader in (one, two):
                    assert await one._dht.ping(stranger.peer_id) is None
                    assert await seen(reader) == {one.peer_id, two.peer_id}
                    await reader._dht.explore()
            records.held = lambda _: None
            nobody = PeerID(b"\x01\x02")
            calls.nodes.get_nearest_neighbors = lambda *_, **__: [(DHTID.generate(source=b"\x01\x02"), nobody)]
            for reader in (one, two):
                assert await reader._dht.ping(stranger.peer_id) is None
                await reader._dht.explore()
                assert await seen(reader) == {one.peer_id, two.peer_id}
            assert (one.daemon_pid, two.daemon_pid) == daemons
        finally:
            await asyncio.gather(*(peer.close() for peer in (stranger, two, one)))

    asyncio.run(run())
