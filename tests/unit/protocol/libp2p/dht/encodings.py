"""Encodes DHT values as hivemind does."""

from typing import Any

import msgpack


def nested(levels: int) -> bytes:
    """hivemind's tuples in tuples: 250 of them ended its process."""
    data = msgpack.packb([])
    for _ in range(levels):
        data = msgpack.packb([msgpack.ExtType(0x40, data)])
    return bytes(data)


def as_dictionary(items: Any, size: Any = 1, latest: Any = 1.0) -> bytes:
    return bytes(msgpack.packb(msgpack.ExtType(0x50, msgpack.packb([size, latest, items]))))
