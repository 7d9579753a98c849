"""An index of the chain that leads to a head, so that nobody has to read the whole history again."""

import threading
from array import array
from bisect import bisect_right
from collections.abc import Callable

from .packs import ChainPlace
from .reader import SHORT, Key, Reader

READS = 32
"""The most files that one call of :meth:`Ancestry.follow` reads, so that it keeps its thread for only a moment."""


class Ancestry:
    """Knows one commit for each height, in 26 bytes. Methods may be called from any thread.

    Args:
        reader: Reads the history.
        has_averages: Returns whether a commit's averages are stored. Report changes with :meth:`mark`.
    """

    def __init__(self, reader: Reader, has_averages: Callable[[Key], bool]) -> None:
        self._reader = reader
        self._has_averages = has_averages
        self._guard = threading.RLock()
        self._shorts = bytearray()
        self._parents = bytearray()
        self._outer_steps = array("Q")
        self._is_joined = bytearray()
        """For each height, 1 if its commit is a child of the one that is known for the height below."""
        self._is_replayable = bytearray()

    def follow(self, key: Key) -> int | None:
        """Index a commit and its ancestors. It blocks, and returns None if it has to be called again.

        Returns:
            The lowest height down to which they are stored without a gap. That is 1 for a complete chain, and the
            commit's height plus 1 if it is missing itself.
        """
        reads = 0
        while key.height > 0:
            with self._guard:
                if self.has(key):
                    key = self.parent(self._is_joined.rfind(0, 0, key.height + 1))
                    continue
            if reads == READS:
                return None
            reads += 1
            links = self._reader.links(key)
            if not links:
                break
            with self._guard:
                for link in links:
                    self._put(link)
        return key.height + 1

    def _put(self, link: ChainPlace) -> None:
        height = link.height
        if (missing := height + 2 - len(self._is_joined)) > 0:
            self._shorts += bytes(SHORT * missing)
            self._parents += bytes(SHORT * missing)
            self._outer_steps.extend([0] * missing)
            self._is_joined += bytes(missing)
            self._is_replayable += bytes(missing)
        self._shorts[_span(height)] = link.short
        self._parents[_span(height)] = link.parent
        self._outer_steps[height] = link.outer_step
        self._is_replayable[height] = self._has_averages(Key(height, link.short))
        for child in (height, height + 1):
            self._is_joined[child] = self.has(self.parent(child))

    def mark(self, key: Key) -> None:
        """Record that a commit's averages were stored or removed."""
        with self._guard:
            if self.has(key):
                self._is_replayable[key.height] = self._has_averages(key)

    def has(self, key: Key) -> bool:
        """Return whether this is the commit that is known for its height."""
        return any(key.short) and self._shorts[_span(key.height)] == key.short

    def key(self, height: int) -> Key:
        return Key(height, bytes(self._shorts[_span(height)]))

    def parent(self, height: int) -> Key:
        return Key(height - 1, bytes(self._parents[_span(height)]))

    def outer_step(self, height: int) -> int:
        return self._outer_steps[height]

    def last_up_to(self, outer_step: int, heights: range) -> int:
        """Return the highest of ``heights`` that has not passed an outer step, or else the one below them."""
        return bisect_right(self._outer_steps, outer_step, heights.start, heights.stop) - 1

    def replayable_from(self, height: int, top: int) -> int:
        """Return the highest height up to ``top`` that the stored averages lead to from the state at ``height``."""
        missing = self._is_replayable.find(0, height + 1, top + 1)
        return top if missing < 0 else missing - 1


def _span(height: int) -> slice:
    return slice(SHORT * height, SHORT * (height + 1))
