"""Strict, size-limited parsing of the messages in hivemind's DHT.

hivemind's serializer follows nested extension types to any depth, and one kilobyte of them crashes the process. Data
from other peers therefore never reaches it. atoll stores only flat dictionaries from strings to bytes, and this module
accepts exactly that. Protobuf messages are also checked before parsing, because a few megabytes of empty fields take
seconds to turn into objects.
"""

from collections.abc import Iterable, Iterator
from typing import Annotated, Any

import msgspec

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.messages import Peer, decode, encode

MAX_VALUE = 1024 + 256
"""The maximum bytes of a stored value: a 1 KiB record plus its envelope."""
MAX_SUBKEYS = 1500
"""The maximum peers under one key. Two full dictionaries must fit in one 4 MiB message to be delivered."""
KEYS_A_CALL = 2
"""The maximum keys in one request."""
NEIGHBOURS = 16
"""The maximum nodes that a reply lists for each key."""

_DICTIONARY = 0x50
"""The MessagePack extension type of hivemind's dictionaries.

The payload is ``[size, latest expiration, [[subkey, value, expiration], …]]``, and each value is itself MessagePack.
"""

Item = tuple[Peer, Annotated[bytes, msgspec.Meta(max_length=MAX_VALUE)], float]
_CONTENT: Any = tuple[int | float | None, float, Annotated[list[Item], msgspec.Meta(max_length=MAX_SUBKEYS)]]


def pack_dictionary(items: Iterable[tuple[str, bytes, float]]) -> bytes:
    """Encode (peer, record, expiration) triples in hivemind's dictionary format."""
    listed = [(peer, encode(value), expires) for peer, value, expires in items]
    latest = max((expires for _, _, expires in listed), default=0.0)
    return encode(msgspec.msgpack.Ext(_DICTIONARY, encode((MAX_SUBKEYS, latest, listed))))


def unpack_dictionary(data: bytes) -> list[Item]:
    """Decode a dictionary into (peer, value, claimed expiration) triples. The values remain MessagePack.

    Raises:
        PeerMisbehaved: The data is not a dictionary that atoll would store.
    """
    found = decode(data, msgspec.msgpack.Ext)
    if found.code != _DICTIONARY:
        raise PeerMisbehaved(f"expected a dictionary, found an extension type {found.code}")
    items: list[Item] = decode(bytes(found.data), _CONTENT)[2]
    return items


def unpack[T](data: bytes, kind: type[T]) -> T:
    """Decode a subkey (``str``) or a value (``bytes``).

    Raises:
        PeerMisbehaved: The data is malformed or not in its shortest encoding.
    """
    value = decode(data, kind)
    if encode(value) != data:
        raise PeerMisbehaved("MessagePack that is not in its shortest encoding")
    return value


# ------------------------------------------------------------------------------------------------- protobuf


class Bounded:
    """Replaces a protobuf message class for parsing, and rejects oversized messages first.

    Args:
        message: The protobuf class.
        longest: The maximum size in bytes.
        most: The maximum number of fields.
        inner: The number of a field that holds nested messages. Each of them is also limited to ``most`` fields.
    """

    def __init__(self, message: Any, longest: int, most: int, inner: int | None = None) -> None:
        self._message = message
        self._longest = longest
        self._most = most
        self._inner = inner

    def FromString(self, data: bytes) -> Any:
        """Check and parse a message.

        Raises:
            PeerMisbehaved: The message exceeds a limit or has malformed fields.
        """
        if len(data) > self._longest:
            raise PeerMisbehaved(f"a message of {len(data)} bytes, expected {self._longest} at most")
        for number, content in self._fields(memoryview(data)):
            if number == self._inner:
                for _ in self._fields(content):
                    pass
        return self._message.FromString(data)

    def _fields(self, data: memoryview) -> Iterator[tuple[int, memoryview]]:
        """Yield each field's number and content. The content is empty unless the field is length-delimited."""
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
    """Decode the varint at offset ``at``, and return its value and the offset after it."""
    value = shift = 0
    while at < len(data) and shift < 70:
        byte = data[at]
        value |= (byte & 127) << shift
        at, shift = at + 1, shift + 7
        if byte < 128:
            return value, at
    raise PeerMisbehaved("a message that is cut off")
