"""What committed rosters show about their members' links, which decides who should coordinate first."""

from collections import deque
from collections.abc import Sequence
from statistics import median_high, median_low

from atoll.protocol.engine.shared.context import Context
from atoll.protocol.engine.shared.past_rosters import RECENT
from atoll.protocol.rules.cost import links_of, slow_uplinks
from atoll.protocol.rules.leader_order import keeps_peers_out
from atoll.protocol.wire.messages import Roster
from atoll.protocol.wire.transport import PeerId

SLOWER = 0.8
"""A slow member moves back in the order only if it states an upload or download rate below this share of the median."""


class RosterLinks:
    """Remembers which peers are slow, and whether those with open ports reach everybody."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.slow: set[PeerId] = set()
        """The peers that were slow members in the last round that averaged with them."""
        self.demoted: set[PeerId] = set()
        """The slow peers that come after the other candidates in the order (:data:`SLOWER`)."""
        self.prefers_open_ports = True
        """Whether reachable candidates come before those behind NAT."""
        self._recent_rosters: deque[Roster] = deque(maxlen=RECENT)

    def note(self, rosters: Sequence[Roster]) -> None:
        """Take the rosters of further commits, the oldest first."""
        absent: set[PeerId] = set()
        if rosters and self._context.manifest.trains_through:
            # A peer that restarts or leaves a fork reads only the recent rosters. If older ones changed the order, two
            # peers could wait for each other's call.
            self._recent_rosters.extend(rosters)
            rosters = list(self._recent_rosters)
            absent = self.slow.difference(*(roster.peers for roster in rosters if roster.parts))
            self.slow = set()
            self.demoted = set()
            self._note_reach()
        for roster in rosters:
            self._note_links(roster)
        self.slow |= absent

    def forget(self, peer: PeerId) -> None:
        self.slow.discard(peer)
        self.demoted.discard(peer)

    def _note_reach(self) -> None:
        """Decide from the latest rosters whether reachable candidates keep their priority."""
        max_group = self._context.manifest.round.max_group
        # A newcomer that they cannot reach is in none of their rosters, so the others get a regular chance.
        is_open_turn = len(self._recent_rosters[-1].members) < max_group and self._context.head.height % RECENT == 1
        is_doubted = is_open_turn or keeps_peers_out(self._recent_rosters, max_group)
        self.prefers_open_ports = not (is_doubted and self._has_working_relay())

    def _has_working_relay(self) -> bool:
        """Return whether the last roster that averaged gave a partition to the relay, or to a member behind it."""
        roster = next((roster for roster in reversed(self._recent_rosters) if roster.parts), None)
        if roster is None:
            return False
        relay = self._context.relay_of(roster.members)
        return any(roster.peers[partition.reducer] in {relay.peer, *relay.reserved} for partition in roster.parts)

    def _note_links(self, roster: Roster) -> None:
        """Remember who is slow in a roster. One that only grants leases lists nobody as slow, but states rates."""
        if not (roster.parts or self._context.manifest.trains_through):
            return
        # The roster replaces what we knew about its members. Other peers stay as they were.
        peers = [PeerId(member.peer) for member in roster.members]
        if roster.parts:
            self.slow = self.slow.difference(peers) | {peers[number] for number in roster.slow}
        self.demoted = self.demoted.difference(peers) | self._slow_by_own_word(roster)
        if not self._has_other_coordinator(roster):
            self.demoted = set()

    def _slow_by_own_word(self, roster: Roster) -> set[PeerId]:
        """Return the members of a roster whose own stated rates are so low that others should coordinate.

        The coordinator's word is not enough, or it could move its rivals to the end by listing them as slow.
        """
        links = links_of(roster.members)
        min_upload = SLOWER * median_high(link.upload for link in links)
        min_download = SLOWER * median_high(link.download for link in links)
        slow = {
            PeerId(member.peer)
            for member, link in zip(roster.members, links, strict=True)
            if member.peer in self.slow and (link.upload < min_upload or link.download < min_download)
        }
        if self._context.manifest.trains_through:
            # A round that is trained through waits for far slower links, without listing them as slow. Take the
            # lower median, because a minority that overstates its rates would gain the turns of those it demotes.
            slow.update(map(PeerId, slow_uplinks(roster.members, median_low)))
        return slow

    def _has_other_coordinator(self, roster: Roster) -> bool:
        """Return whether a member with a fast link can be dialled, perhaps through a relay, and so can coordinate."""
        # Every peer sees who has reduced, even if it lacks the records that name the members' relay.
        dialled = {roster.peers[partition.reducer] for partition in roster.parts}
        dialled.update(self._context.relay_of(roster.members).reserved)
        fast = [member for member in roster.members if member.peer not in self.slow | self.demoted]
        return any(member.reachable or member.peer in dialled for member in fast)
