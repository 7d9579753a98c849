"""What strangers send in the DHT is read strictly, whatever it is; hivemind itself is the other side."""

import math
import time
from typing import Any

import msgpack
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.libp2p.daemon.hivemind_import import dht_pb2
from atoll.protocol.libp2p.dht.messages import (
    MAX_SUBKEYS,
    MAX_VALUE,
    Bounded,
    pack_dictionary,
    unpack,
    unpack_dictionary,
)
from atoll.protocol.wire.messages import encode

from .encodings import as_dictionary, nested

NOW = 1.76e9


@pytest.mark.slow
@given(
    st.dictionaries(
        st.text(min_size=1, max_size=60),
        st.tuples(st.binary(max_size=MAX_VALUE - 3), st.floats(allow_nan=False)),
        max_size=20,
    )
)
def test_dictionaries_there_and_back(entries: dict[str, tuple[bytes, float]]) -> None:
    items = [(peer, value, expires) for peer, (value, expires) in entries.items()]
    assert unpack_dictionary(pack_dictionary(items)) == [(peer, encode(value), at) for peer, value, at in items]


def test_hivemind_reads_and_writes_the_same() -> None:
    from hivemind.dht.storage import DictionaryDHTValue
    from hivemind.utils import MSGPackSerializer

    expires = time.time() + 60
    ours = pack_dictionary([("a", b"one", expires), ("b", b"two", expires + 1)])
    read: Any = MSGPackSerializer.loads(ours)
    assert isinstance(read, DictionaryDHTValue)
    assert read.latest_expiration_time == expires + 1
    assert {peer: MSGPackSerializer.loads(item.value) for peer, item in read.items()} == {"a": b"one", "b": b"two"}
    for size in (None, 1500):
        theirs = DictionaryDHTValue(size)
        theirs.store("a", MSGPackSerializer.dumps(b"one"), expires)
        assert unpack_dictionary(MSGPackSerializer.dumps(theirs)) == [("a", encode(b"one"), expires)]


@pytest.mark.slow
@settings(max_examples=500)
@given(st.binary(max_size=300))
@example(nested(300))
@example(as_dictionary([["a", b"", 1.0], [5, b"", 1.0]]))
@example(as_dictionary([["a", b"", 1.0]], size="x"))
@example(as_dictionary([["a", nested(300), 1.0]]))
@example(as_dictionary([["a", b"", 1.0]] * (MAX_SUBKEYS + 1)))
@example(as_dictionary([["a", bytes(MAX_VALUE + 1), 1.0]]))
@example(as_dictionary([["a", b""]]))
@example(as_dictionary(nested(300)))
@example(bytes(msgpack.packb(msgpack.ExtType(0x50, b"\x93\x01\x01\xdd\xff\xff\xff\xff"))))
@example(bytes(msgpack.packb(msgpack.ExtType(0x51, b""))))
def test_anything_else_is_refused(data: bytes) -> None:
    with pytest.raises(PeerMisbehaved):
        unpack_dictionary(data)


@given(st.binary(max_size=300) | st.binary(max_size=8).map(encode))
@example(nested(300))
@example(b"\xc5\x00\x01a")
@example(b"\xc4")
def test_values_are_read_in_their_only_form(data: bytes) -> None:
    try:
        value = unpack(data, bytes)
    except PeerMisbehaved:
        assert data[:1] != b"\xc4" or len(data) < 2 or len(data) != 2 + data[1]
    else:
        assert encode(value) == data


@given(st.lists(st.tuples(st.text(), st.binary(), st.floats()), max_size=5), st.integers(0, 10**6), st.integers(1, 255))
def test_a_flipped_byte_raises_nothing_else(items: list[tuple[str, bytes, float]], at: int, flip: int) -> None:
    data = bytearray(as_dictionary(items, math.inf))
    data[at % len(data)] ^= flip
    try:
        assert all(
            isinstance(peer, str) and isinstance(value, bytes) for peer, value, _ in unpack_dictionary(bytes(data))
        )
    except PeerMisbehaved:
        pass


def test_one_value_has_one_form() -> None:
    assert unpack(encode("peer"), str) == "peer"
    for data in (b"\xd9\x04peer", b"\xc4\x04peer", encode("peer") + b"\xc0", b"\xc0", b""):
        with pytest.raises(PeerMisbehaved):
            unpack(data, str)


def test_protobuf_of_many_fields_is_refused_unread() -> None:
    """Four megabytes of empty fields take a second or two to become objects."""

    class Unread:
        def FromString(self, data: bytes) -> None:
            raise AssertionError("read")

    find = Bounded(Unread(), 4 << 20, 40, inner=2)
    began = time.process_time()
    for data in (
        b"\x12\x00" * 2_000_000,  # results
        b"\x12\x80\x80\x80\x01" + b"\x22\x00" * (1 << 20),  # neighbours in one result
        bytes(5 << 20),
        b"\x12" + b"\xff" * 100,
        b"\x13" * 10,
    ):
        with pytest.raises(PeerMisbehaved):
            find.FromString(data)
    assert time.process_time() - began < 0.2


@given(st.binary(max_size=40), st.lists(st.binary(max_size=40), max_size=16), st.floats(allow_nan=False))
def test_protobuf_that_hivemind_sends_is_read(value: bytes, near: list[bytes], expires: float) -> None:
    result = dht_pb2.FindResult(
        type=dht_pb2.FOUND_DICTIONARY,
        value=value,
        expiration_time=expires,
        nearest_node_ids=near,
        nearest_peer_ids=near,
    )
    answer = dht_pb2.FindResponse(results=[result] * 2, peer=dht_pb2.NodeInfo(node_id=bytes(20)))
    read = Bounded(dht_pb2.FindResponse, 4 << 20, 40, inner=2).FromString(answer.SerializeToString())
    assert read == answer
    store = dht_pb2.StoreRequest(
        keys=[b"k"], subkeys=[b""], values=[value], expiration_time=[expires], in_cache=[False]
    )
    assert Bounded(dht_pb2.StoreRequest, 4 << 20, 40).FromString(store.SerializeToString()) == store
