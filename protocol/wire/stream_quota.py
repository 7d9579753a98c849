"""Limits on incoming streams, which are applied before any data is read from a stream.

Each stream costs memory, a task and a file descriptor, while identities are free. Without separate limits, unknown
peers could use up the capacity that the members of the current round need.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from .transport import PeerId, Standing


@dataclass(frozen=True)
class Places:
    """The limits on concurrent streams for one standing: ``each`` per peer, and ``all`` in total."""

    each: int
    all: int


PLACES = {
    Standing.STRANGER: Places(2, 32),
    Standing.APPLICANT: Places(8, 256),
    Standing.UNKNOWN: Places(8, 256),
    Standing.KNOWN: Places(32, 1024),
    Standing.MEMBER: Places(64, 4096),
}


class StreamQuota:
    """Counts incoming streams and enforces :data:`PLACES`.

    Args:
        standing: Returns a peer's current standing. It is called for each new stream, and for all peers when a quota is
            full, so that a peer that has become known stops using the quota of unknown peers.
        overruled: Returns the standing that applies instead, or None if ``standing`` decides.
    """

    def __init__(
        self,
        standing: Callable[[PeerId], Standing] = lambda peer: Standing.KNOWN,
        overruled: Callable[[PeerId], Standing | None] = lambda peer: None,
    ) -> None:
        self.standing = standing
        self._overruled = overruled
        self._held: Counter[PeerId] = Counter()
        self._counted: dict[PeerId, Standing] = {}
        """The standing under which each peer's streams are currently counted."""
        self._total: Counter[Standing] = Counter()

    def take(self, peer: PeerId) -> bool:
        """Try to reserve a slot for a stream from ``peer`` and return whether that worked. :meth:`give` releases it."""
        standing = self._count(peer)
        places = PLACES[standing]
        full = self._total[standing] >= places.all
        if full:
            for other in self._held:
                self._count(other)
            full = self._total[standing] >= places.all
        if full or self._held.get(peer, 0) >= places.each:
            self._forget(peer)
            return False
        self._held[peer] += 1
        self._total[standing] += 1
        return True

    def give(self, peer: PeerId) -> None:
        """Release the slot of a stream that has ended."""
        self._held[peer] -= 1
        self._total[self._counted[peer]] -= 1
        self._forget(peer)

    def _count(self, peer: PeerId) -> Standing:
        """Move a peer's streams to the quota of its current standing, and return that standing."""
        standing, held = self._overruled(peer) or self.standing(peer), self._held.get(peer, 0)
        before = self._counted.get(peer)
        if before is not None and before is not standing:
            self._total[before] -= held
            self._total[standing] += held
        self._counted[peer] = standing
        return standing

    def _forget(self, peer: PeerId) -> None:
        if not self._held.get(peer, 0):
            self._held.pop(peer, None)
            self._counted.pop(peer, None)
