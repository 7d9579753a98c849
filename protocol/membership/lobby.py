"""The incoming streams of peers that have not shown a ticket yet.

A newcomer cannot be told from a stranger until its first frame arrives. If a full lobby refused new streams, idle
strangers could lock newcomers out. It ends an old stream instead, so the newest always gets its turn.
"""

from collections import Counter

from atoll.protocol.wire.stream_quota import PLACES
from atoll.protocol.wire.transport import Standing, Stream

SIZE = PLACES[Standing.APPLICANT].all // 2
"""Half of the quota, whose other half covers the streams that are just beginning or ending."""


class Lobby:
    """At most :data:`SIZE` streams. When it is full, the oldest stream of the busiest IP address is aborted."""

    def __init__(self) -> None:
        self._origins: dict[Stream, str] = {}
        self._counts: Counter[str] = Counter()

    def enter(self, stream: Stream, origin: str) -> None:
        """Add a stream that came from the IP address ``origin``, which is empty if it is unknown."""
        if len(self._origins) >= SIZE:
            busiest, _ = self._counts.most_common(1)[0]
            oldest = next(held for held, source in self._origins.items() if source == busiest)
            self.leave(oldest)
            oldest.abort()
        self._origins[stream] = origin
        self._counts[origin] += 1

    def leave(self, stream: Stream) -> None:
        """Remove a stream if it is still here."""
        origin = self._origins.pop(stream, None)
        if origin is not None:
            self._counts[origin] -= 1
            if not self._counts[origin]:
                del self._counts[origin]
