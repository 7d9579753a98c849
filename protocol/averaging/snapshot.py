"""The counters of a frozen island. Both the Island and the Encoder interface return them."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Snapshot:
    """The counters of an island at the moment of a freeze (see :class:`.island.Progress`)."""

    steps: int
    tokens: int
    units: int
    leased: int
    stopped: float = 0.0
    """Seconds for which this operation paused training, or 0 if training was paused anyway."""
