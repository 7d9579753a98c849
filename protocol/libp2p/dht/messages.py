"""What crosses the network in hivemind's DHT, as bytes: read strictly, and bounded before anything is made of it.

hivemind's own serializer follows nested extension types as deep as they go, and a kilobyte of them ends the process.
So nothing that others send gets there: atoll stores one thing alone, a flat dictionary of text to bytes, and reads
exactly that. Its protobuf messages are looked over first, too: a few megabytes of empty fields become objects for
seconds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Annotated, Any, TypeVar

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.messages import Peer, decode, encode

MAX_VALUE = 1024 + 256
"""Bytes of a stored value: a record of 1 KiB and its envelope."""
MAX_SUBKEYS = 1500
"""Peers under one key: two whole dictionaries must fit into one message of 4 MiB, or it never arrives."""
KEYS_A_CALL = 2
"""Keys that one call may ask for."""
NEIGHBOURS = 16
"""Nodes that an answer names for each key."""

_DICTIONARY = 0x50
"""The extension type of hivemind's dictionaries: MessagePack of [size, latest expiration, [[subkey, value,
expiration], …]], each value MessagePack in itself."""

Item = tuple[Peer, Annotated[bytes, msgspec.Meta(max_length=MAX_VALUE)], float]
_CONTENT: Any = tuple[int | float | None, float, Annotated[list[Item], msgspec.Meta(max_length=MAX_SUBKEYS)]]

T = TypeVar("T")


def pack_dictionary(items: Iterable[tuple[str, bytes, float]]) -> bytes:
    """Peers, their records, and when these expire, as hivemind sends a dictionary."""
    listed = [(peer, encode(value), expires) for peer, value, expires in items]
    latest = max((expires for _, _, expires in listed), default=0.0)
    return encode(msgspec.msgpack.Ext(_DICTIONARY, encode((MAX_SUBKEYS, latest, listed))))


def unpack_dictionary(data: bytes) -> list[Item]:
    """Peers, values still as MessagePack, and stated expirations. Raises :class:`PeerMisbehaved` for anything that
    atoll does not store."""
    found = decode(data, msgspec.msgpack.Ext)
    if found.code != _DICTIONARY:
        raise PeerMisbehaved(f"expected a dictionary, found an extension type {found.code}")
    items: list[Item] = decode(bytes(found.data), _CONTENT)[2]
    return items


def unpack(data: bytes, kind: type[T]) -> T:
    """A subkey (``str``) or value (``bytes``) in its only form. Raises :class:`PeerMisbehaved`."""
    value = decode(data, kind)
    if encode(value) != data:
        raise PeerMisbehaved("MessagePack that is longer than need be")
    return value


# ------------------------------------------------------------------------------------------------- protobuf


class Bounded:
    """Stands in for the type of a protobuf message where it is read: one that is longer than ``longest`` bytes, or has
    more than ``most`` fields, those of the messages in field ``inner`` counted each by itself, is refused unread."""

    def __init__(self, message: Any, longest: int, most: int, inner: int | None = None) -> None:
        self._message = message
        self._longest = longest
        self._most = most
        self._inner = inner

    def FromString(self, data: bytes) -> Any:
        """Raises :class:`PeerMisbehaved`."""
        if len(data) > self._longest:
            raise PeerMisbehaved(f"a message of {len(data)} bytes, expected {self._longest} at most")
        for number, content in self._fields(memoryview(data)):
            if number == self._inner:
                for _ in self._fields(content):
                    pass
        return self._message.FromString(data)

    def _fields(self, data: memoryview) -> Iterator[tuple[int, memoryview]]:
        """Numbers of the fields, with what is in those that have a length."""
        at = count = 0
        while at < len(data):
            count += 1
            if count > self._most:
                raise PeerMisbehaved(f"a message of more than {self._most} fields")
            tag, at = _varint(data, at)
            length = 0
            if tag & 7 == 0:
                _, at = _varint(data, at)
            elif tag & 7 in (1, 5):
                at += 8 if tag & 7 == 1 else 4
            elif tag & 7 == 2:
                length, at = _varint(data, at)
            else:
                raise PeerMisbehaved(f"a message with a field of type {tag & 7}")
            yield tag >> 3, data[at : at + length]
            at += length


def _varint(data: memoryview, at: int) -> tuple[int, int]:
    """The number that begins at ``at``, and where the next thing begins."""
    value = shift = 0
    while at < len(data) and shift < 70:
        byte = data[at]
        value |= (byte & 127) << shift
        at, shift = at + 1, shift + 7
        if byte < 128:
            return value, at
    raise PeerMisbehaved("a message that is cut off")
