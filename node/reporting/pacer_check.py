"""Checks that a round has really stalled training, before a node names the member whose link was slowest.

The engine names the member whose link would set the pace at the stated rates. Those are only lower bounds: a busy CPU
or a small model lowers them too. So a name is passed on only if this node has really paused, and there is a link.
"""

from collections import deque
from collections.abc import Iterable, Mapping

from atoll.protocol.base.errors import AtollError
from atoll.protocol.watch.links import NOTABLE_LOSS
from atoll.protocol.wire.address import Multiaddr

RECENT = 5
"""The number of ``link`` events, about one a round, over which the pauses are measured."""


class PacerCheck:
    """Judges the field ``pacer`` of one peer's ``link`` events."""

    def __init__(self) -> None:
        self._times: deque[tuple[float, float]] = deque([(0.0, 0.0)], maxlen=RECENT)
        """The trainer's seconds without training, and all of its seconds, at each recent event."""

    def has_paused(self, use: Mapping[str, float]) -> bool:
        """Note a trainer's totals of ``trained``, ``held`` and ``waited``, and return whether it has lost time lately.

        A peer without a trainer cannot tell, and so does not object.
        """
        if not use:
            return True
        total = sum(use.values())
        idle = total - use.get("trained", 0.0)
        self._times.append((idle, total))
        idle_before, total_before = self._times[0]
        return idle - idle_before > NOTABLE_LOSS * (total - total_before)


def is_one_machine(addresses: Iterable[str]) -> bool:
    """Return whether the addresses of a run's peers are all on loopback."""
    try:
        parsed = [Multiaddr.parse(text.partition("/p2p/")[0], listen=True) for text in addresses]
    except AtollError:  # Another peer has announced it.
        return False
    return bool(parsed) and all(address.loopback for address in parsed)
