"""What one peer has learned from the passes that others have shown to it. :func:`.box.remember_box` verifies them."""

MAX_REMEMBERED = 1 << 16
"""The most nodes whose boxes a peer remembers."""


class Passes:
    """The box of each node whose pass this peer has seen."""

    def __init__(self) -> None:
        self._boxes: dict[str, str] = {}
        self._nodes: dict[tuple[str, int], str] = {}
        """The node at each box and index, oldest first."""

    def add(self, peer: str, box: str, index: int) -> None:
        """Note a node. A box has one node for each index, so a new one replaces the old one."""
        displaced = [(box, index)]
        if len(self._nodes) >= MAX_REMEMBERED:
            oldest = next(iter(self._nodes))
            displaced.append(oldest)
        for old_box, old_index in displaced:
            old_peer = self._nodes.pop((old_box, old_index), "")
            if self._boxes.get(old_peer) == old_box:  # Otherwise the place was empty, or its node has moved on.
                del self._boxes[old_peer]
        self._nodes[box, index] = peer
        self._boxes[peer] = box

    def box_of(self, peer: str) -> str:
        """Return the box of a peer, or the peer itself if none is known."""
        return self._boxes.get(peer, peer)
