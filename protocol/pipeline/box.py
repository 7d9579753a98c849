"""Which stages the nodes of a box hold, and what one of them knows about the others (docs/spec/stages.md, Boxes)."""

from collections.abc import Sequence
from dataclasses import dataclass, field

from atoll.protocol.membership.bandwidth import SharedLink
from atoll.protocol.wire.transport import PeerId

from .lane import Side


def box_stages(size: int, count: int, first: int) -> list[int]:
    """Return the stage of each node of a box. All nodes make whole lanes, except the first ``size % count``.

    Args:
        size: The number of nodes in the box.
        count: The number of stages in the run.
        first: The stage of the first node. It is lowered if the consecutive stages would not fit.
    """
    width = size % count
    first = min(first, count - width)
    return [*range(first, first + width), *list(range(count)) * (size // count)]


def neighbour_in_box(index: int, size: int, stage: int, count: int, side: Side) -> int | None:
    """Return the index of a node's neighbour on one side, or None if its lane leaves the box there."""
    other, width = index + side, size % count
    is_beside = 0 <= other < size and (other < width) == (index < width)
    return other if is_beside and 0 <= stage + side < count else None


@dataclass
class Box:
    """One node's view of its box.

    Args:
        peers: The box's nodes. The first one chooses the stages of all.
        index: This node's position among them.
    """

    peers: Sequence[PeerId]
    index: int
    addresses: dict[int, list[str]] = field(default_factory=dict)
    """The addresses at which the nodes listen on this machine, by index."""
    link: SharedLink = field(init=False)

    def __post_init__(self) -> None:
        self.link = SharedLink(len(self.peers), is_prober=self.index == 0)
