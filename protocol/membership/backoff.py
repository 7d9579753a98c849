"""Per-peer exponential backoff."""

from collections.abc import Callable

from atoll.protocol.wire.transport import PeerId


class Backoff:
    """Tracks the peers that we are backing off from. ``peer in backoff`` is true while the peer's pause lasts.

    Args:
        now: The clock.
        first: Length of a peer's first pause in seconds. Each further pause is twice as long.
        most: Maximum length of a pause in seconds.
    """

    __slots__ = ("_first", "_most", "_now", "_until")

    def __init__(self, now: Callable[[], float], first: float, most: float) -> None:
        self._now = now
        self._first = first
        self._most = most
        self._until: dict[PeerId, tuple[float, float]] = {}
        """The length and the end time of each peer's latest pause."""

    def add(self, peer: PeerId, *, least: float = 0.0, longer: bool = True) -> None:
        """Start a new pause for a peer.

        Args:
            peer: The peer to back off from.
            least: Minimum length of the pause in seconds.
            longer: Whether to double the previous pause instead of repeating it.
        """
        pause = self._first
        if peer in self._until:
            last_pause, _ = self._until[peer]
            pause = min(2 * last_pause if longer else last_pause, self._most)
        pause = max(pause, least)
        self._until[peer] = (pause, self._now() + pause)

    def lift(self, peer: PeerId) -> None:
        """End a peer's pause now. Its next pause is still twice as long as this one."""
        if peer in self._until:
            pause, _ = self._until[peer]
            self._until[peer] = (pause, self._now())

    def discard(self, peer: PeerId) -> None:
        """End a peer's pause and reset its backoff."""
        self._until.pop(peer, None)

    def clear(self) -> None:
        """End all pauses and reset all backoffs."""
        self._until.clear()

    def __contains__(self, peer: PeerId) -> bool:
        if peer not in self._until:
            return False
        _, until = self._until[peer]
        return until > self._now()

    def members(self) -> list[PeerId]:
        """Return the peers whose pause has not ended."""
        if not self._until:
            return []
        now = self._now()
        return [peer for peer, (_, until) in self._until.items() if until > now]
