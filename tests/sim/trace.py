"""A hash of everything that happens in a simulation, used to check that runs are reproducible."""

import struct
from collections.abc import Callable
from typing import Any

from blake3 import blake3

from .loop import SimLoop

_FRAME = struct.Struct("<dIQ?")
_HASH_AT_ONCE = 1 << 16


class Trace:
    """A running BLAKE3 hash of everything that happens in a network. Equal hashes mean identical runs.

    Status changes and delivered frames are recorded automatically, and :meth:`add` records anything else. With
    ``keep``, the entries are also stored in ``records`` as (time, kind, fields), with a frame's length in place of its
    content.
    """

    def __init__(self, loop: SimLoop, *, keep: bool = False) -> None:
        self._loop = loop
        self._hash = blake3()
        self._hashed = bytearray()
        """Bytes not yet hashed. Hashing one large buffer is faster than hashing many small ones."""
        self.keep = keep
        self.records: list[tuple[float, str, tuple[Any, ...]]] = []
        self.hook: Callable[[float, str, tuple[Any, ...]], None] | None = None
        """If set, called with every entry."""

    def add(self, kind: str, *fields: Any) -> None:
        """Record an entry. Fields are hashed by ``repr``, so avoid sets and objects that print a memory address."""
        if self._loop.is_closing():
            return  # cleanup after the run is not part of the trace
        now = self._loop.clock
        self._hashed += f"{now!r} {kind} {fields!r}\n".encode()
        self._note(now, kind, fields)

    def frame(self, wire: int, back: bool, source: str, target: str, frame: bytes) -> None:
        """Record a frame delivered on the stream numbered ``wire``. ``back`` means that it went to the opening end."""
        if self._loop._closing:
            return
        now, hashed = self._loop.clock, self._hashed
        hashed += _FRAME.pack(now, wire, len(frame), back)
        hashed += frame
        if len(hashed) > _HASH_AT_ONCE:
            self._flush()
        if self.keep or self.hook is not None:
            self._note(now, "frame", (source, target, wire, len(frame)))

    def _note(self, now: float, kind: str, fields: tuple[Any, ...]) -> None:
        if self.keep:
            self.records.append((now, kind, fields))
        if self.hook is not None:
            self.hook(now, kind, fields)

    def _flush(self) -> None:
        self._hash.update(self._hashed)
        self._hashed.clear()

    def hexdigest(self) -> str:
        self._flush()
        return str(self._hash.hexdigest())
