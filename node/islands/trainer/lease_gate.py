"""Holds leased sample units back from the trainer child until their data is on the disk."""

import time
from collections.abc import Callable
from typing import Protocol

Spans = list[tuple[int, int]]
"""Sample units as pairs of the first unit and a count."""

PATIENCE = 10.0
"""Seconds without data after which the node tells its peers not to wait for it."""


class Feed(Protocol):
    """Prepares the data of sample units in the background."""

    on_ready: Callable[[], None]
    """Called when more data has become readable."""

    def assign(self, spans: Spans) -> Spans:
        """Return the units to train on for a new lease. Their number is the same."""

    def ready(self, spans: Spans, at_least: int) -> int:
        """Prepare the first units of ``spans``, at least so many, and return how many of them can be read now."""


class LeaseGate:
    """Counts the units that the child has been granted. A child that waits for data simply has no units.

    Args:
        feed: Prepares the data.
        batch: The number of units in a step.
    """

    def __init__(self, feed: Feed, batch: int) -> None:
        self.feed = feed
        self.batch = batch
        self.released = 0
        """The units of the current generation of leases that the child has been granted."""
        self._starved_since: float | None = None

    @property
    def is_starved(self) -> bool:
        """Whether the child has had a lease but no data for longer than :data:`PATIENCE`."""
        return self._starved_since is not None and time.monotonic() - self._starved_since > PATIENCE

    def reset(self) -> None:
        """Start a new generation of leases."""
        self.released, self._starved_since = 0, None

    def release(self, spans: Spans, first: int, drawn: int) -> Spans:
        """Return the units that can be granted now.

        Args:
            spans: The leased units, including the last ones drawn, whose data the child may still be reading.
            first: The position of the first of them in this generation.
            drawn: The number of units that the child has taken in this generation.
        """
        end = max(first + self.feed.ready(spans, 3 * self.batch), self.released)
        granted, position = [], first
        for start, count in spans:
            low, high = max(self.released - position, 0), min(end - position, count)
            if low < high:
                granted.append((start + low, high - low))
            position += count
        self.released = end
        is_waiting = end - drawn < self.batch <= position - drawn
        self._starved_since = (self._starved_since or time.monotonic()) if is_waiting else None
        return granted
