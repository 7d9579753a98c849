"""Writes a prepared file, and meanwhile cuts it into pieces that can be read alone, and hashes those."""

import functools
import hashlib
import itertools
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

from atoll.node.data.cache import disk_errors, write_unnamed
from atoll.protocol.sync.file_list import mark_hashed

from ..selecting.candidates import PreparedPiece

LONGEST_LINE = 1 << 16
"""A longer line of a text file is cut between two characters."""
WIDEST_ID = 8
AHEAD = 3
"""The blocks that are worked on at once. More would cost memory, while the thread that reads them sets the pace."""
_EMPTY_ROW = len('{"text":""}\n')


def in_threads[Item, Result](
    function: Callable[[Item], Result], items: Iterable[Item], threads: int = AHEAD
) -> Iterator[Result]:
    """Like :func:`map`, for a function that releases the interpreter lock. A single item starts no thread."""
    rest = iter(items)
    first = list(itertools.islice(rest, 2))
    if len(first) < 2:
        yield from map(function, first)
        return
    with ThreadPoolExecutor(threads) as pool:
        yield from pool.map(function, itertools.chain(first, rest), buffersize=threads)


def write_pieces(
    path: Path,
    blocks: Iterable[bytes],
    suffix: str,
    size: int,
    is_compressed: bool,
    on_written: Callable[[int], None],
) -> list[PreparedPiece]:
    """Write ``blocks`` to a file, mark it, and return its pieces. Raises :class:`AtollError` if the disk fails.

    Args:
        path: The new file.
        blocks: Its content.
        suffix: That of its format.
        size: The usual bytes of content in a piece.
        is_compressed: Whether each piece becomes a frame of zstd. Together they are an ordinary ``.zst`` file.
        on_written: Called with the bytes of content so far.
    """
    pieces = []

    def stored_bytes() -> Iterator[bytes]:
        written = 0
        finish = functools.partial(_finished, suffix=suffix, is_compressed=is_compressed)
        for stored, piece in in_threads(finish, _cut(blocks, suffix, size)):
            pieces.append(piece)
            yield stored
            written += piece.content_size
            on_written(written)

    write_unnamed(path, stored_bytes())
    with disk_errors(path):
        mark_hashed(path)
    return pieces


def _cut(blocks: Iterable[bytes], suffix: str, size: int) -> Iterator[bytearray]:
    """Yield pieces of at least ``size`` bytes. What is too short for a piece of its own joins the last one."""
    rest = bytearray()
    for block in blocks:
        rest += block
        while len(rest) > 2 * size:
            end = _end_of_piece(rest, suffix, size)
            yield rest[:end]
            del rest[:end]
    if rest:
        yield rest


def _end_of_piece(content: bytearray, suffix: str, size: int) -> int:
    if suffix == ".bin":
        return size - size % WIDEST_ID
    if suffix == ".jsonl":  # A block has whole rows.
        return content.index(b"\n", size) + 1
    if end := content.find(b"\n", size, size + min(size, LONGEST_LINE)) + 1:
        return end
    return next(at for at in range(size, len(content)) if not 0x80 <= content[at] < 0xC0)


def _finished(content: bytearray, suffix: str, is_compressed: bool) -> tuple[bytes, PreparedPiece]:
    stored: bytes = content  # type: ignore[assignment]
    if is_compressed:
        import pyarrow

        stored = pyarrow.Codec("zstd", compression_level=1).compress(content, asbytes=True)
    rows = 0
    text_size = len(content)
    if suffix == ".jsonl":
        values = np.frombuffer(content, np.uint8)
        rows = int(np.count_nonzero(values == ord("\n")))
        backslashes = np.flatnonzero(values == ord("\\"))
        escapes = len(backslashes) - int(np.count_nonzero(np.diff(backslashes) == 1))
        text_size -= rows * _EMPTY_ROW + escapes
    return stored, PreparedPiece(len(stored), hashlib.sha256(stored).hexdigest(), len(content), text_size, rows)
