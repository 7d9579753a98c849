"""Rate-limits ``refused`` events, so that a peer that keeps breaking the rules cannot flood the log."""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

from .errors import Fault

WINDOW = 60.0
"""The length of a rate-limit window in seconds."""
OF_A_PEER, OF_ALL = 30, 300
"""The most ``refused`` events that are logged in one window, per peer and in total."""
MAX_PEERS = 4096


class Events(Protocol):
    """The callback through which the protocol reports events: ``events(name, **fields)``."""

    def __call__(self, event: str, /, **fields: Any) -> None: ...


@dataclass
class _Count:
    since: float
    passed: int = 0
    unlogged: int = 0

    def renew(self, now: float) -> None:
        if now - self.since >= WINDOW:
            self.since, self.passed = now, 0


class Refusals:
    """An :class:`Events` wrapper that rate-limits ``refused`` events and forwards all others.

    The next logged refusal of a peer reports the number of suppressed ones in its ``unlogged`` field.
    """

    def __init__(self, events: Events, now: Callable[[], float]) -> None:
        self._events = events
        self._now = now
        self._all = _Count(now())
        self._peers: OrderedDict[str, _Count] = OrderedDict()

    def forget(self) -> None:
        """Reset all counters and start a new window."""
        self._all = _Count(self._now())
        self._peers.clear()

    def __call__(self, event: str, /, **fields: Any) -> None:
        if event != "refused":
            self._events(event, **fields)
            return
        now, peer = self._now(), str(fields["peer"])
        count = self._peers.setdefault(peer, _Count(now))
        self._peers.move_to_end(peer)
        if len(self._peers) > MAX_PEERS:
            self._peers.popitem(last=False)
        count.renew(now)
        self._all.renew(now)
        if count.passed >= OF_A_PEER or self._all.passed >= OF_ALL:
            count.unlogged += 1
            return
        count.passed += 1
        self._all.passed += 1
        if count.unlogged:
            fields["unlogged"], count.unlogged = count.unlogged, 0
        self._events(event, **fields)

    def refuse(self, peer: str, reason: str, fault: Fault = Fault.HOSTILE) -> None:
        """Log that a peer broke a rule or is unreachable."""
        self("refused", peer=peer, reason=reason, fault=fault.value)
