"""Who is still in a round, and who leads it, as one of its peers sees that."""

import math

from atoll.protocol.membership.messenger import Messenger
from atoll.protocol.rules.cost import slow_uplinks
from atoll.protocol.rules.leader_order import rank
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.wire.messages import Roster
from atoll.protocol.wire.transport import PeerId


class Presence:
    """Tracks the members and helpers of one roster, which are named by their index in ``roster.peers``.

    Args:
        roster: The signed roster.
        me: This peer's index.
        manifest: The run's manifest.
        messenger: Knows when each peer was last heard.
        started: When the round began. No silence counts from before that.
    """

    def __init__(self, roster: Roster, me: int, manifest: Manifest, messenger: Messenger, started: float) -> None:
        self._peers = list(map(PeerId, roster.peers))
        self._member_count = len(roster.members)
        self._me = me
        self._messenger = messenger
        self._started = started
        self._silence = manifest.round.silence
        self.heard: set[int] = set()
        """Those that have sent a message or opened a stream for this roster."""
        self.gone: set[int] = set()
        """Those that have said that they leave the round, or whose tickets have ended."""
        self.doubted: set[int] = set()
        """Reducers that have failed this peer's checks. It signs none of their averages, and they do not lead."""
        self.maybe_slow = _maybe_slow(roster, manifest)
        """The members whose links are slow, or are not measured yet and were given no partition."""
        self.leader_order = _order_leaders(roster, manifest, self.maybe_slow)

    def silent_for(self, member: int) -> float:
        """Return the seconds since a member was last heard."""
        if member == self._me:
            return 0.0
        return self._messenger.silent_for(self._peers[member], self._started)

    def absent_for(self, member: int) -> float:
        """Return :meth:`silent_for`, or infinity for a member that has left. A restarted one is still heard."""
        return math.inf if member in self.gone else self.silent_for(member)

    def is_alive(self, member: int) -> bool:
        return self.absent_for(member) <= self._silence

    def is_heard(self, member: int) -> bool:
        """Return whether a member still sends messages, even if it has left the round."""
        return self.silent_for(member) <= self._silence

    def leader(self) -> int:
        """Return the first live member in the leader order that has failed no check."""
        fit = (member for member in self.leader_order if self.is_alive(member) and member not in self.doubted)
        return next(fit, self._me)

    def give_up_on_silent(self) -> None:
        """Stop counting on the members that took part and then fell silent. A coordinator can list others at will."""
        for member in self.heard - self.gone:
            if member < self._member_count and not self.is_alive(member):
                self._messenger.give_up(self._peers[member])


def _maybe_slow(roster: Roster, manifest: Manifest) -> set[int]:
    maybe_slow = set(roster.slow)
    if manifest.round.pace == "majority" and roster.parts:
        unmeasured = {number for number, member in enumerate(roster.members) if not member.upload}
        reducers = {partition.reducer for partition in roster.parts}
        maybe_slow |= unmeasured - reducers
    if manifest.trains_through:  # Such a round waits for far slower links without listing them.
        maybe_slow.update(map(roster.peers.index, slow_uplinks(roster.members)))
    return maybe_slow


def _order_leaders(roster: Roster, manifest: Manifest, maybe_slow: set[int]) -> list[int]:
    """Return the order in which the members lead: the coordinator, the reachable members, then the others.

    A hash decides within each group. Members that may be slow go to the end, even the coordinator. If nodes train
    through rounds, the reducers follow the coordinator, since it gives no partition to a member that has failed.
    Members heed only their leader, so all of them must derive the same order.
    """
    coordinator = roster.peers.index(roster.coordinator)
    preferred = {partition.reducer for partition in roster.parts if manifest.trains_through}

    def priority(member: int) -> tuple[bool, bool, bytes]:
        tie_break = rank(roster.run, roster.base.id, PeerId(roster.members[member].peer))
        return member not in preferred, not roster.members[member].reachable, tie_break

    others = [member for member in range(len(roster.members)) if member != coordinator]
    order = [coordinator, *sorted(others, key=priority)]
    return sorted(order, key=lambda member: member in maybe_slow)
