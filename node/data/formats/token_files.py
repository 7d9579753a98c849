"""Reads files of token ids: plain little-endian arrays as nanoGPT writes them, or with the header of llm.c."""

import struct
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from .streams import Source, damaged, head_of, open_bytes

HEADER = 1024
HEADERS = {struct.pack("<ii", 20240520, 1): "", struct.pack("<ii", 20240801, 7): "uint32"}
"""The magic number and version with which llm.c starts a file, and the width of the ids that follow."""
MAX_ID = 1 << 20
"""No vocabulary is larger, so the upper bits of a wide id are zero."""


def width_of(source: Source) -> str:
    """Return "uint32" or "uint64" for a file of wide ids, and "" for 16-bit ids. ``source`` must start its file."""
    head = head_of(source)
    if head[:8] in HEADERS:
        return HEADERS[head[:8]]
    for width in ("uint64", "uint32"):
        dtype = np.dtype(width).newbyteorder("<")
        ids = np.frombuffer(head, dtype, len(head) // dtype.itemsize)
        if len(ids) >= 4 and 0 < ids.max() < MAX_ID:
            return width
    return ""


def read_tokens(source: Source, width: str, count: int) -> Iterator[tuple[NDArray[np.uint32], bool]]:
    """Yield up to ``count`` ids at a time, and whether they end the file. ``width`` is that of :func:`width_of`.

    Raises:
        DataError: The file is cut off, or its ids do not have that width throughout.
    """
    dtype = np.dtype(width or "uint16").newbyteorder("<")
    size = count * dtype.itemsize
    with open_bytes(source) as file:
        block = file.read(size)
        if source.is_first and block[:8] in HEADERS:
            block = (block + file.read(HEADER))[HEADER:]
        while block:
            if len(block) % dtype.itemsize:
                raise damaged(source, ValueError(f"it ends within a {8 * dtype.itemsize}-bit token"))
            ids, block = np.frombuffer(block, dtype), file.read(size)
            if int(ids.max()) >= MAX_ID:
                raise damaged(source, ValueError(f"{ids.max()} is no token id"))
            yield ids.astype(np.uint32), source.is_last and not block
