"""The counters of a frozen island. Both the Island and the Encoder interface return them."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Snapshot:
    """What a frozen island holds: the counters at the moment of the freeze (see :class:`Progress`)."""

    steps: int
    tokens: int
    units: int
    leased: int
    stopped: float = 0.0
    """Seconds for which training stood still for it; 0 where it stands still anyway."""
