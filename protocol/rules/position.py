"""Where a chain stands after a commit, or before its first. This is consensus."""

import msgspec

from atoll.protocol.wire.cursor import Cursor
from atoll.protocol.wire.messages import GENESIS, Group, Head


class Position(msgspec.Struct, array_like=True, frozen=True):
    """The state of a chain after a commit, without the tensors. The next commit body is validated against it."""

    head: Head
    cursor: int | Cursor
    tokens: int
    rank: int = 0
    """The low-rank codec's rank in the round that made this commit. 0 means the manifest's rank, or unknown."""
    groups: tuple[Group, ...] = ()
    """The recent groups, in a run with group scaling (:mod:`.group_share`)."""


START = Position(GENESIS, 0, 0)
"""The position before the first commit of a run. A later phase starts at its ``Manifest.start``."""
