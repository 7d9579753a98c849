"""The averaged chunks that a peer holds in one round."""

from collections.abc import Container

from atoll.protocol.rules.averaged_chunk import is_empty
from atoll.protocol.wire.messages import Body


class Averages:
    """The averages of a fragment of ``count`` chunks. After a reassignment, a chunk can have several versions."""

    def __init__(self, count: int, started: float) -> None:
        self.held: dict[bytes, bytes] = {}
        """The averages by hash."""
        self.chunks: list[bytes | None] = [None] * count
        """Per chunk, the hash of the version that this peer would propose."""
        self.empty: set[bytes] = set()
        """The hashes of the averages without contributors."""
        self.attested_by: dict[bytes, int] = {}
        """With ``round.robust``, the reducer of each average that has arrived, by hash."""
        self.proposed: list[Body] = []
        """The proposed and committed bodies. The versions that they name are kept."""
        self.arrived_at = started
        """The time at which the latest average arrived."""
        self.whole_since = started
        """The time at which the last missing chunk arrived."""
        self._other_version: dict[int, bytes] = {}
        """Per chunk, the hash of the newest version other than the first."""

    def add(self, index: int, digest: bytes, data: bytes, now: float) -> None:
        """Store a version of a chunk that has come from its reducer."""
        self.held[digest] = data
        self.arrived_at = now
        if is_empty(data):
            self.empty.add(digest)
        if self.chunks[index] is None:
            self.chunks[index] = digest
            if None not in self.chunks:
                self.whole_since = now
        elif self.chunks[index] != digest:
            self._keep_newest_version(index, digest)

    def _keep_newest_version(self, index: int, digest: bytes) -> None:
        """Record a further version of a chunk, and drop the one that it supersedes.

        A leader can have a partition averaged repeatedly. To bound memory, this peer keeps only the first version, the
        newest one and any that were proposed.
        """
        superseded = self._other_version.get(index, digest)
        self._other_version[index] = digest
        if superseded != digest and all(body.chunks[index].hash != superseded for body in self.proposed):
            self.held.pop(superseded, None)

    def withdraw(self, doubted: Container[int]) -> None:
        """Stop proposing the averages of the ``doubted`` reducers. Any other version takes their place."""
        for index, digest in enumerate(self.chunks):
            if digest is not None and self.attested_by[digest] in doubted:
                other = self._other_version.pop(index, None)
                is_usable = other is not None and other in self.held and self.attested_by[other] not in doubted
                self.chunks[index] = other if is_usable else None

    def are_empty(self) -> list[bool]:
        """Return for each chunk whether its average has arrived without contributors."""
        return [digest in self.empty for digest in self.chunks]
