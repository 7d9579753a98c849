"""Measures a member's own link during a round, in runs whose rounds follow the faster majority.

The duration of a round says little about one link, because it depends on the others too. The first chunks of each
stream, however, flow before anybody can hold them up. The reducer sends a receipt for those bytes (:class:`Burst`), and
the member times the receipts (:class:`LinkMeter`).
"""

from __future__ import annotations

import math
from collections.abc import Callable

from atoll.protocol.base import waits
from atoll.protocol.membership.bandwidth import Account, Reading
from atoll.protocol.rules.commits import members_in
from atoll.protocol.wire.messages import Commit, Seal, size_of

LATE, BRIEF = 1 / waits.LATENCY.part, waits.COLD_START.times  # The released names.


class Burst:
    """Counts what a member sends on a reduce stream until the reducer first has to hold it back.

    Args:
        frames: The number of contributions that are due.
        on_end: Called once with the bytes, unless there are none.
    """

    def __init__(self, frames: int, on_end: Callable[[int], None] | None) -> None:
        self._frames = frames
        self._on_end = on_end
        self._size = 0

    def add(self, size: int) -> None:
        if self._frames > 0:
            self._size += size
            self._frames -= 1
            if not self._frames:
                self.end()

    def end(self) -> None:
        on_end, self._on_end = self._on_end, None
        if on_end is not None and self._size:
            on_end(self._size)


class LinkMeter:
    """The measurements of the member with index ``me`` in one round. Times are seconds since the seal.

    ``allowed`` is the time within which a slow member's portion must arrive.
    """

    def __init__(self, seal: Seal, me: int, silence: float, allowed: float = math.inf) -> None:
        self._allowed = max(allowed, 1e-3)
        self._seal = seal
        self._me = me
        self._silence = silence
        self._receipts: dict[int, tuple[float, int]] = {}
        """The time of each reducer's receipt, and the bytes that it and the earlier ones confirm."""
        self._download = 0.0
        self._first: tuple[float, int] | None = None
        """When a slow member's first average arrived, and the bytes received until then."""
        self.committed_at = float("inf")

    @property
    def receipts(self) -> int:
        """The number of reducers that have sent one."""
        return len(self._receipts)

    def acknowledged(self, reducer: int, size: int, at: float, *, sent: int) -> None:
        """Record a member's receipt. Only the first of each reducer counts.

        The receipts together never count for more than the ``sent`` bytes that the round's streams have taken so far.
        Otherwise one reducer could choose the rate that this member states.
        """
        if any(part.reducer == reducer for part in self._seal.parts):
            earlier = max((total for _, total in self._receipts.values()), default=0)
            self._receipts.setdefault(reducer, (max(at, 1e-3), min(earlier + size, sent)))

    def received(self, total: int, at: float) -> None:
        """Record that the round's streams have brought ``total`` bytes so far."""
        if self._me not in self._seal.slow:
            self._download = max(self._download, total / max(at, 1e-3))
        elif self._first is None:  # Its averages start only when the other members have theirs.
            self._first = at, total
        else:
            self._download = (total - self._first[1]) / max(at - self._first[0], 1e-3)

    def readings(
        self, account: Account, commit: Commit | None, *, is_fruitless: bool = False
    ) -> tuple[Reading, Reading]:
        """Return what the finished round showed about the upload and the download."""
        seal, me = self._seal, self._me
        due = seal.slow.get(me, sum(part.count for part in seal.parts)) if seal.members[me].weight else 0
        chunks = commit.body.chunks if commit is not None else []
        arrived = sum(me in members_in(entry.contributors, len(seal.members)) for entry in chunks)
        is_cut = arrived < due
        is_late = not account.whole or account.seconds > self.committed_at + waits.LATENCY(self._silence)
        is_portion = 0 < due < sum(part.count for part in seal.parts)
        upload, download = self._acknowledged_rate(is_portion), self._download
        if commit is None:
            # A round that is aborted early has failed for another reason, whatever had not arrived by then.
            is_late = is_late and account.seconds > self._allowed + self._silence
            is_cut = is_late or is_fruitless
        elif is_cut and is_portion:
            # Missing bytes show only that the link is slower than the portion needed, and not by how much.
            needed = max(arrived, due / 2) * account.contribution + min(due, len(seal.parts)) * size_of(seal)
            upload = max(upload, needed / min(self._allowed, max(self.committed_at, 1e-3)))
        elif is_cut and not upload:  # Not even the first chunk reached each reducer in time.
            most = min(due, len(seal.parts)) * account.contribution / max(self.committed_at, 1e-3)
            upload = min(most, seal.members[me].upload or most)
        elif not (is_cut or is_late or me in seal.slow):
            usual = self._usual_rate(account)
            upload, download = max(upload, usual if due else 0.0), max(download, usual)
        is_sure = me in seal.slow or account.seconds > waits.COLD_START(self._silence)
        sent = Reading(upload * account.load, is_sure, is_cut, is_portion)
        return sent, Reading(download * account.load, is_sure, is_late)

    def _acknowledged_rate(self, is_portion: bool) -> float:
        rates = [total / at for at, total in self._receipts.values()]
        if is_portion and rates:
            # A portion counts as a whole, because all of it has to arrive in time. Each stream begins with the roster.
            at, total = list(self._receipts.values())[-1]
            return (total + len(rates) * size_of(self._seal)) / at
        # The last receipts may come from reducers whose own links are slow, and the first from one that lies.
        return max(rates[(len(rates) - 1) // 2 :], default=0.0)

    def _usual_rate(self, account: Account) -> float:
        """Return the rate of a member that kept up with the round.

        The reachable members take their mean traffic, and so do the others. If each took its own, a larger partition
        would raise its stated rate, which would enlarge its next partition, until one member reduced everything.
        """
        seal = self._seal
        awaited = [number for number in range(len(seal.members)) if number not in seal.slow]
        alike = [number for number in awaited if seal.members[number].reachable == seal.members[self._me].reachable]
        chunks = sum(part.count for part in seal.parts)
        own = sum(part.count for part in seal.parts if part.reducer in alike) / len(alike)
        traffic = (chunks - own) * account.contribution + own * (len(awaited) - 1) * account.average
        # A sole reducer holds all averages long before it has sent them.
        return traffic / max(self.committed_at if len(seal.parts) == 1 else account.seconds, 1e-3)
