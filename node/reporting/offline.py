"""Tells a node that has lost the network or its relay from one that only waits for other peers."""

from collections.abc import Callable, Mapping, Sequence

from atoll.protocol.wire.address import Multiaddr
from atoll.protocol.wire.transport import PeerId

from .join_diagnostics import SHOWN

LASTS = 3.0
"""Seconds for which a fault has to last before it is reported."""


class OfflineDetector:
    """Logs an ``offline`` event when a node goes offline and when it is back.

    Args:
        event: Logs an event.
    """

    def __init__(self, event: Callable[..., None]) -> None:
        self._event = event
        self._relays: set[PeerId] = set()
        self._is_offline = False
        self._since: float | None = None

    def note(
        self, now: float, seeds: Mapping[PeerId, str], addresses: Sequence[str], *, company: int, lacks_quorum: bool
    ) -> None:
        """Take one look at the node's connections.

        Args:
            now: A monotonic time in seconds.
            seeds: For each peer that is pinged regularly, ``reached`` or why it was not.
            addresses: The multiaddresses through relays that the node announces.
            company: The number of peers of the run that were heard recently.
            lacks_quorum: Whether the node sees too few peers for a round.
        """
        faults = {peer: why for peer, why in seeds.items() if why != "reached"}
        # The address of a dead relay is withdrawn after a while.
        relays = {PeerId(relay) for text in addresses if (relay := Multiaddr.parse(text).relay) is not None}
        self._relays = relays or self._relays & faults.keys()
        has_lost_relay = bool(self._relays) and self._relays <= faults.keys()
        is_cut_off = bool(faults) and len(faults) == len(seeds) and not company
        if not (is_cut_off or (has_lost_relay and lacks_quorum)):
            if self._is_offline:
                self._event("offline", reason="")
            self._since, self._is_offline = None, False
            return
        self._since = now if self._since is None else self._since
        if not self._is_offline and now - self._since >= LASTS:
            self._is_offline = True
            causes = []
            if is_cut_off:
                causes.append("nobody in the run answers")
            if has_lost_relay:
                causes.append("its relay does not answer, so others cannot reach it")
            self._event("offline", reason=f"{', and '.join(causes)} ({'; '.join(list(faults.values())[:SHOWN])})")
