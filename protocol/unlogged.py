"""Commits that the disk did not take, kept in memory for who has missed them.

Where a peer with a full disk is needed for a quorum, the others have to come to its head, and it may be the only one
that has the commits which lead there.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from .commitlog import CommitLog
from .disk import Buffer, MemoryDisk
from .messages import Commit, hash_of

MOST = 64
"""Commits that are kept."""
ROOM = 2
"""Bytes a parameter that they may take: a node whose disk is full must not run out of memory for it."""
LEAST_ROOM = 64 << 20
"""Bytes that they may take with any model."""


class Unlogged(CommitLog):
    """The newest of them, and the very last one whatever its size. parameters: of the model."""

    def __init__(self, run_id: bytes, parameters: int, warn: Callable[[str], None]) -> None:
        super().__init__(MemoryDisk(), run_id, warn)
        self._room = max(ROOM * parameters, LEAST_ROOM)

    def keep(self, commit: Commit, chunks: Sequence[Buffer]) -> None:
        """Take a commit with its averaged chunks, in place of the lowest ones if need be."""
        if self.get(hash_of(commit.body)) is not None:
            return
        size = sum(map(len, chunks))
        for count, entry in enumerate(reversed(self.entries()), 2):
            size += entry.offsets[-1]
            if count > MOST or size > self._room:
                self.prune(entry.head.height + 1)
                break
        self.append(commit, chunks)
