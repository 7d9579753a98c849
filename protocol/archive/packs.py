"""Files that hold many old commits each, so that a history of months is quick to list, to copy and to index.

``lineage/<first height>.pack`` has the commits of :data:`HEIGHTS` consecutive heights, forks included. It consists of
the size of its index (4 bytes, little-endian), the index in MessagePack, its BLAKE3 hash, and the encoded commits.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import chain

import msgspec
from blake3 import blake3

from atoll.protocol.base.disk import Disk
from atoll.protocol.base.errors import CheckpointError

HEIGHTS = 128
_SIZE_BYTES = 4
_HASH_BYTES = 32
_USUAL_INDEX = 1 << 14
_MAX_INDEX = 1 << 24
_NAME = re.compile(r"lineage/(\d{12})\.pack")


class ChainPlace(msgspec.Struct, array_like=True, frozen=True):
    """A commit's place in its chain. ``short`` and ``parent`` are the first bytes of its id and of its parent's."""

    height: int
    short: bytes
    parent: bytes
    outer_step: int


class Packed(msgspec.Struct, array_like=True, frozen=True):
    """An entry of a pack's index."""

    link: ChainPlace
    is_signed: bool
    size: int


_INDEX = msgspec.msgpack.Decoder(list[Packed])


def pack_of(height: int) -> int:
    """Return the number of the pack to which a height belongs."""
    return height // HEIGHTS


def pack_name(number: int) -> str:
    return f"lineage/{number * HEIGHTS:012d}.pack"


def pack_in_name(name: str) -> int | None:
    """Return the number of the pack in a file name, or None if the file is of another kind."""
    found = _NAME.fullmatch(name)
    return pack_of(int(found[1])) if found else None


def read_index(disk: Disk, number: int) -> list[tuple[Packed, int]]:
    """Return the entries of a pack, each with the offset of its commit. A pack that does not exist has none.

    Raises:
        OSError: The file cannot be read.
        CheckpointError: Its index is damaged.
    """
    name = pack_name(number)
    try:
        # One read usually gives the whole index, so that replacing the file meanwhile does no harm.
        front = disk.read(name, 0, _USUAL_INDEX)
        size = min(int.from_bytes(front[:_SIZE_BYTES], "little"), _MAX_INDEX)
        end = _SIZE_BYTES + size + _HASH_BYTES
        data = (front if end <= len(front) else disk.read(name, 0, end))[_SIZE_BYTES:end]
    except FileNotFoundError:
        return []
    if blake3(data[:size]).digest() != data[size:]:
        raise CheckpointError("its index does not match its hash")
    try:
        entries = _INDEX.decode(data[:size])
    except msgspec.DecodeError as error:
        raise CheckpointError(f"its index is invalid: {error}") from None
    located = []
    offset = end
    for entry in entries:
        located.append((entry, offset))
        offset += entry.size
    return located


def write_pack(disk: Disk, number: int, entries: Sequence[Packed], commits: Iterable[bytes]) -> None:
    """Write or replace a pack. ``commits`` yields the encoded commit of each entry."""
    index = msgspec.msgpack.encode(entries)
    header = [len(index).to_bytes(_SIZE_BYTES, "little"), index, blake3(index).digest()]
    disk.write(pack_name(number), chain(header, commits))
