"""What one peer may cost another with its calls: a debt that is forgiven over time, up to a limit."""

from __future__ import annotations

from collections import OrderedDict

from atoll.protocol.wire.transport import PeerId

TRACKED = 4096
"""Peers of whom a debt is remembered; ids cost nothing, so memory needs a bound."""


class Allowance:
    """burst: what a peer may owe before it is turned away. rate: how much of it is forgiven each second."""

    def __init__(self, burst: float, rate: float) -> None:
        self._burst = burst
        self._rate = rate
        self._owed: OrderedDict[PeerId, tuple[float, float]] = OrderedDict()
        """How much, and when that was; whoever called last is last."""

    def take(self, peer: PeerId, cost: float, now: float) -> bool:
        """Whether ``peer`` may have something more; it is charged then. What turned out dearer than it could be known
        beforehand is charged by :meth:`charge`. now: seconds on a clock that never goes back."""
        if self._debt(peer, now) + cost > self._burst:
            return False
        self.charge(peer, cost, now)
        return True

    def charge(self, peer: PeerId, cost: float, now: float) -> None:
        """It has cost so much."""
        self._owed[peer] = self._debt(peer, now) + cost, now
        self._owed.move_to_end(peer)
        if len(self._owed) > TRACKED:
            self._owed.popitem(last=False)

    def _debt(self, peer: PeerId, now: float) -> float:
        debt, then = self._owed.get(peer, (0.0, now))
        return max(0.0, debt - self._rate * (now - then))
