"""Carries the inner optimizer's state from one trainer to the next through a file, one tensor at a time.

A trainer ends when its run is paused, or when a new phase needs its memory arranged differently. The file is a
sequence of *parts*, each preceded by its length. It lives only as long as the node's process.
"""

import contextlib
from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path

import torch
from torch import Tensor

from atoll.protocol.base.private_files import private_opener


def parts_of(tensors: Iterable[Tensor]) -> Iterator[bytes]:
    """Yield the type, shape and values of each tensor as one part, which is never empty."""
    for tensor in tensors:
        yield _header(tensor) + tensor.cpu().numpy().tobytes()


def fill(tensors: Iterable[Tensor], parts: Iterator[bytes]) -> bool:
    """Overwrite ``tensors`` with ``parts``. Return False, and stop, where their types, shapes or numbers differ."""
    for tensor in tensors:
        header, part = _header(tensor), next(parts, b"")
        if not part.startswith(header) or len(part) != len(header) + tensor.nbytes:
            return False
        if tensor.numel():
            tensor.copy_(torch.frombuffer(bytearray(part[len(header) :]), dtype=tensor.dtype).view(tensor.shape))
    return not next(parts, b"")


def write_parts(path: Path, parts: Iterator[bytes]) -> None:
    """Write a file. ``parts`` is used up even after an :class:`OSError`, because other ranks may be sending them."""
    try:
        with open(path, "wb", opener=private_opener) as file:
            for part in parts:
                file.write(len(part).to_bytes(8, "little"))
                file.write(part)
    finally:
        deque(parts, maxlen=0)


def read_parts(path: Path) -> Iterator[bytes]:
    """Yield the parts of a file, as far as it can be read."""
    with contextlib.suppress(OSError), path.open("rb") as file:
        left = path.stat().st_size
        while len(prefix := file.read(8)) == 8 and (size := int.from_bytes(prefix, "little")) <= left:
            yield file.read(size)


def _header(tensor: Tensor) -> bytes:
    return f"{tensor.dtype} {list(tensor.shape)}\n".encode()
