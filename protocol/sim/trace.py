"""A hash of everything that happens in a simulation, used to check that runs are reproducible."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any

from blake3 import blake3

from .loop import SimLoop

_FRAME = struct.Struct("<dIQ?")
_HASH_AT_ONCE = 1 << 16


class Trace:
    """A running BLAKE3 over everything that happened in a network: equal hashes, equal runs.

    Status changes and delivered frames go in by themselves; ``add`` puts in more. With ``keep`` the records stay in
    ``records`` as (time, kind, fields), frames by their length.
    """

    def __init__(self, loop: SimLoop, *, keep: bool = False) -> None:
        self._loop = loop
        self._hash = blake3()
        self._hashed = bytearray()
        """What is yet to be hashed: many small pieces cost more than one large one."""
        self.keep = keep
        self.records: list[tuple[float, str, tuple[Any, ...]]] = []
        self.hook: Callable[[float, str, tuple[Any, ...]], None] | None = None
        """Called with every record."""

    def add(self, kind: str, *fields: Any) -> None:
        """A record. Fields enter by their ``repr``; give it nothing that prints an address or a set."""
        if self._loop.is_closing():
            return  # the run is over; what its remains do is no part of it
        now = self._loop.clock
        self._hashed += f"{now!r} {kind} {fields!r}\n".encode()
        self._note(now, kind, fields)

    def frame(self, wire: int, back: bool, source: str, target: str, frame: bytes) -> None:
        """A frame has arrived over a wire, whose ends :meth:`add` has named; ``back``: at the end that opened it."""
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
