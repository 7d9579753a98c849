"""A leaky-bucket rate limiter for the DHT requests of each peer."""

from collections import OrderedDict

from atoll.protocol.wire.transport import PeerId

TRACKED = 4096
"""The maximum number of peers tracked. Peer ids are free to create, so the table needs a bound."""


class Allowance:
    """Tracks each peer's debt, which grows with its requests and drains over time.

    Args:
        burst: The maximum debt. Requests that would exceed it are refused.
        rate: The debt forgiven per second.
    """

    def __init__(self, burst: float, rate: float) -> None:
        self._burst = burst
        self._rate = rate
        self._owed: OrderedDict[PeerId, tuple[float, float]] = OrderedDict()
        """Each peer's (debt, time of last update), with the most recent caller last."""

    def take(self, peer: PeerId, cost: float, now: float) -> bool:
        """Charge ``cost`` to ``peer`` if its limit allows that, and return whether it did.

        ``now`` is monotonic time in seconds. Use :meth:`charge` for costs that become known only afterwards.
        """
        if self._debt(peer, now) + cost > self._burst:
            return False
        self.charge(peer, cost, now)
        return True

    def charge(self, peer: PeerId, cost: float, now: float) -> None:
        """Add ``cost`` to the peer's debt, even beyond the limit."""
        self._owed[peer] = self._debt(peer, now) + cost, now
        self._owed.move_to_end(peer)
        if len(self._owed) > TRACKED:
            self._owed.popitem(last=False)

    def _debt(self, peer: PeerId, now: float) -> float:
        debt, then = self._owed.get(peer, (0.0, now))
        return max(0.0, debt - self._rate * (now - then))
