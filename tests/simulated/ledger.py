"""A ledger of sample ranges and their owners, in which no sample unit may appear twice."""

from bisect import bisect_right
from typing import Any


class Ledger:
    """Disjoint ranges, each with a note."""

    def __init__(self) -> None:
        self._starts: list[int] = []
        self._entries: list[tuple[range, Any]] = []

    def add(self, span: range, note: Any) -> Any | None:
        """Enter a range; the note of one that it overlaps, None when there is none."""
        place = bisect_right(self._starts, span.start)
        found = None
        if place and self._entries[place - 1][0].stop > span.start:
            found = self._entries[place - 1][1]
        elif place < len(self._entries) and self._starts[place] < span.stop:
            found = self._entries[place][1]
        self._starts.insert(place, span.start)
        self._entries.insert(place, (span, note))
        return found

    def owners(self, span: range) -> list[Any | None]:
        """The notes of all entries that a range overlaps, in order; None stands for each stretch that is in none."""
        at, found = span.start, list[Any | None]()
        place = max(bisect_right(self._starts, at) - 1, 0)
        for entry, note in self._entries[place:]:
            if entry.start >= span.stop or at >= span.stop:
                break
            if entry.stop > at:
                found += [note] if entry.start <= at else [None, note]
                at = entry.stop
        return found if at >= span.stop else [*found, None]
