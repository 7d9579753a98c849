"""Counts the files of data that the leases of a chain make its members download."""

from collections import deque

from atoll.protocol.rules.allotments import allotted_to, cursor_after
from atoll.protocol.wire.cursor import Cursor
from atoll.protocol.wire.messages import Body, encode

from .new_run import UNITS

FILE_UNITS = 200 * UNITS
KEPT_FILES = 2


class Downloads:
    """Follows a chain from its start, and measures the last tenth of its first ``commits`` commits."""

    def __init__(self, commits: int) -> None:
        self._measured = range(commits - max(commits // 10, 1) + 1, commits + 1)
        self._kept: dict[str, deque[int]] = {}
        self._downloaded = 0
        self._needed = 0.0
        self._most_without_range = 0
        self._most_holders = 0
        self._most_bytes = 0

    def add(self, body: Body) -> None:
        downloaded = 0
        needed = 0.0
        for lease in body.leases:
            peer = body.roster.members[lease.member].peer
            if peer not in self._kept:
                self._kept[peer] = deque(maxlen=KEPT_FILES)
                needed += 1  # A newcomer needs a file for its first sample, and a further one for each file's worth.
            needed += lease.span.count / FILE_UNITS
            last_unit = lease.span.start + lease.span.count - 1
            for file in range(lease.span.start // FILE_UNITS, last_unit // FILE_UNITS + 1):
                if file not in self._kept[peer]:
                    self._kept[peer].append(file)
                    downloaded += 1
        if body.height in self._measured:
            self._downloaded += downloaded
            self._needed += needed
            self._measure_table(body)

    def _measure_table(self, body: Body) -> None:
        cursor = cursor_after(body)
        if not isinstance(cursor, Cursor):
            raise SystemExit(f"commit {body.height} has no allotments")
        without_range = sum(not allotted_to(member.peer, cursor) for member in body.roster.members)
        self._most_without_range = max(self._most_without_range, without_range)
        self._most_holders = max(self._most_holders, len(cursor.allotments))
        self._most_bytes = max(self._most_bytes, len(encode(cursor)))

    def figures(self) -> dict[str, float]:
        return {
            "identities": len(self._kept),
            "files downloaded": self._downloaded,
            "files needed": self._needed,
            "downloaded / needed": self._downloaded / self._needed,
            "most members without a range": self._most_without_range,
            "most holders in the table": self._most_holders,
            "most bytes in the table": self._most_bytes,
        }
