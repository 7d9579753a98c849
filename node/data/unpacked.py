"""The file that holds the documents of a large shard, from which its parts can be read one at a time.

Its content is one line of JSON for each chunk. That is compressed in blocks of whole lines, because plain text would be
most of what a fast node writes to its disk. The parts follow from the uncompressed lines alone, so all nodes agree on
them, whatever their compressor makes of a block.
"""

import io
import os
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec

from atoll.protocol.base.errors import DataError

from .formats.documents import Chunk

BLOCK = 1 << 20
"""A block ends with the line that reaches this many bytes."""
_HEADER = struct.Struct("<QQ")
"""What precedes a block: the bytes of its lines, and their compressed bytes."""


class _Block(NamedTuple):
    size: int
    compressed_size: int
    position: int
    """Where the compressed bytes start in the file."""


def file_blocks(chunks: Iterable[Chunk]) -> Iterator[bytes]:
    """Yield the content of the file for these chunks."""
    lines = bytearray()
    for chunk in chunks:
        lines += msgspec.json.encode(chunk) + b"\n"
        if len(lines) >= BLOCK:
            yield _compressed(lines)
            lines = bytearray()
    if lines:
        yield _compressed(lines)


def read_part(path: Path, number: int, parts: int) -> Iterator[Chunk]:
    """Yield the chunks whose lines start in the ``number``-th of ``parts`` equal byte ranges of all lines.

    Raises:
        DataError: The file is damaged. It is deleted, so that the shard is unpacked again.
    """
    with path.open("rb") as file:
        try:
            for line in _lines_in_part(file, number, parts):
                yield msgspec.json.decode(line, type=Chunk)
        except (OSError, ValueError, OverflowError, MemoryError, struct.error, msgspec.DecodeError) as error:
            path.unlink(missing_ok=True)
            raise DataError(f"{path} was damaged and has been deleted ({error}); try again") from None


def _lines_in_part(file: BinaryIO, number: int, parts: int) -> Iterator[bytes]:
    blocks = list(_blocks_in(file))
    size = sum(block.size for block in blocks)
    start = size * number // parts
    stop = size * (number + 1) // parts
    offset = 0
    for block in blocks:
        if offset >= stop or offset + block.size <= start:
            offset += block.size
            continue
        for line in io.BytesIO(_lines_of(block, file)):
            if start <= offset < stop:
                yield line
            offset += len(line)


def _compressed(lines: bytearray) -> bytes:
    import pyarrow

    data: bytes = pyarrow.Codec("zstd", compression_level=3).compress(lines, asbytes=True)
    return _HEADER.pack(len(lines), len(data)) + data


def _blocks_in(file: BinaryIO) -> Iterator[_Block]:
    while header := file.read(_HEADER.size):
        size, compressed_size = _HEADER.unpack(header)
        yield _Block(size, compressed_size, file.tell())
        file.seek(compressed_size, os.SEEK_CUR)


def _lines_of(block: _Block, file: BinaryIO) -> bytes:
    import pyarrow

    file.seek(block.position)
    lines: bytes = pyarrow.Codec("zstd").decompress(file.read(block.compressed_size), block.size, asbytes=True)
    return lines
