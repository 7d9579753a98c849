"""A peer's view of its lane: the links to its two neighbours, and the progress of the other members."""

from collections.abc import Callable
from enum import IntEnum

from atoll.protocol.base.errors import PeerMisbehaved, StreamClosed
from atoll.protocol.wire.transport import PeerId

from .frames import Beat, Mate
from .link import LaneStream


class Side(IntEnum):
    """The direction of a neighbour. The value is the difference between its stage and ours."""

    EARLIER = -1
    LATER = 1


class Lane:
    """The part of a lane that has formed around one peer.

    Args:
        peer: This peer.
        stage: Its stage.
        count: The number of stages.
    """

    def __init__(self, peer: PeerId, stage: int, count: int) -> None:
        self.stage, self.count = stage, count
        self.links: dict[Side, LaneStream] = {}
        self.own = Mate(peer, 0, 0, False)
        self.observers: list[Callable[[], None]] = []
        """Called after every change."""
        self._mates: dict[Side, list[Mate]] = {Side.EARLIER: [], Side.LATER: []}

    @property
    def members(self) -> list[Mate]:
        """The known members in stage order, including this peer."""
        return [*reversed(self._mates[Side.EARLIER]), self.own, *self._mates[Side.LATER]]

    @property
    def is_complete(self) -> bool:
        return len(self.members) == self.count

    def needs(self, side: Side) -> bool:
        """Return whether a link to that side is wanted.

        Lanes grow from the first stage, so two incomplete lanes never hold each other's missing members.
        """
        if side in self.links or not 0 <= self.stage + side < self.count:
            return False
        return side is Side.EARLIER or self.stage == 0 or Side.EARLIER in self.links

    @property
    def is_behind(self) -> bool:
        """Whether another member has taken, or is taking, an outer step that this one has not begun."""
        return any(mate.target > self.own.target for mate in self.members)

    @property
    def awaits_round(self) -> bool:
        """Whether the lane must pause, because the members that are behind have all they need for their rounds."""
        members = self.members
        target = max(mate.target for mate in members)
        behind = [mate for mate in members if mate.target < target]
        return bool(behind) and all(mate.has_tokens for mate in behind)

    def attach(self, side: Side, link: LaneStream) -> None:
        self.links[side] = link
        self._changed()

    def detach(self, side: Side, link: LaneStream) -> None:
        """Remove a link that has ended. The later stages are released if they have lost the first one."""
        if self.links.get(side) is not link:
            return
        del self.links[side]
        self._mates[side] = []
        if side is Side.EARLIER and (later := self.links.pop(Side.LATER, None)) is not None:
            later.end(StreamClosed("the lane has broken at an earlier stage"))
            self._mates[Side.LATER] = []
        self._changed()

    def set_own(self, own: Mate) -> None:
        """Tell the lane about this peer's progress."""
        if own != self.own:
            self.own = own
            self._changed()

    def hear(self, side: Side, beat: Beat) -> None:
        """Take in a neighbour's heartbeat. Raises :class:`PeerMisbehaved` if it cannot be true."""
        room = self.stage if side is Side.EARLIER else self.count - 1 - self.stage
        if len(beat.mates) > room or beat.mates[0].peer != self.links[side].peer:
            raise PeerMisbehaved("a list of lane members that does not fit its sender's place")
        if beat.mates != self._mates[side]:
            self._mates[side] = beat.mates
            self._changed()

    def _changed(self) -> None:
        for side, link in self.links.items():
            link.send(Beat([self.own, *self._mates[Side(-side)]]))
        for observer in self.observers:
            observer()
