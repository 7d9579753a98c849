"""Measures a member's own link during a round, in runs whose rounds follow the faster majority.

The duration of a round says little about one link, because it depends on the others too. The first chunks of each
stream, however, flow before anybody can hold them up. The reducer sends a receipt for those bytes (:class:`Burst`), and
the member times the receipts (:class:`LinkMeter`).

A link that degrades delays up to three rounds before its member counts as slow. A peer whose downlink cannot carry the
averages as fast as they are planned stays behind, and contributes nothing.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

from atoll.protocol.base import waits
from atoll.protocol.membership.bandwidth import Account, Reading
from atoll.protocol.rules.counting.contributions import members_in
from atoll.protocol.wire.messages import Commit, Roster, size_of

AS_PLANNED = 1.1
"""A round went as planned if it took at most this multiple of its ideal transfer time and spare time, and latency."""
LONGEST_ON_TIME = 1.5
"""A round is on time if it takes at most this multiple of its ideal transfer time and spare time."""
BUSY = 0.8
"""A link was busy throughout a round if its mean rate was at least this fraction of its best."""
_MIN_SECONDS = 1e-3
"""The shortest time by which bytes are divided, so that every rate is finite."""


class Burst:
    """Counts what a member sends on a reduce stream until the reducer first has to hold it back.

    Args:
        frames: The number of contributions that are due.
        on_end: Called once with the bytes, unless there are none.
    """

    def __init__(self, frames: int, on_end: Callable[[int], None] | None) -> None:
        self._frames_left = frames
        self._on_end = on_end
        self._size = 0

    def add(self, size: int) -> None:
        """Count a frame of ``size`` bytes. The last one that is due ends the burst."""
        if self._frames_left > 0:
            self._size += size
            self._frames_left -= 1
            if not self._frames_left:
                self.end()

    def end(self) -> None:
        """Report the bytes so far. Only the first call has an effect."""
        on_end = self._on_end
        self._on_end = None
        if on_end is not None and self._size:
            on_end(self._size)


class _Sample(NamedTuple):
    """The bytes that had crossed one direction of the link by a time."""

    seconds: float
    total_bytes: int


def _best_from_median(receipts: list[_Sample]) -> float:
    """Return the highest rate that the lower median receipt or a later one shows, or 0 without receipts.

    The first receipt may come from a dishonest reducer, and the last from a slow one.
    """
    median = max(len(receipts) - 1, 0) // 2
    later = receipts[median:]
    return max((receipt.total_bytes / receipt.seconds for receipt in later), default=0.0)


class LinkMeter:
    """One member's measurements in one round. Times are seconds since the roster, and rates are bytes per second.

    Args:
        roster: The signed roster.
        me: The member's index in it.
        silence: The failure timeout in seconds.
        allowed: The seconds within which a slow member's portion must arrive.
    """

    def __init__(self, roster: Roster, me: int, silence: float, allowed: float = math.inf) -> None:
        self._allowed = max(allowed, _MIN_SECONDS)
        self._roster = roster
        self._me = me
        self._silence = silence
        self._receipts: dict[int, _Sample] = {}
        """Per reducer, in the order of arrival: when its receipt came, and the bytes that all receipts then covered."""
        self._download = 0.0
        self._first_average: _Sample | None = None
        """When a slow member's first average arrived, and the bytes received until then."""
        self.committed_at = float("inf")
        """When this member learned of the round's commit."""

    @property
    def receipts(self) -> int:
        """The number of reducers that have sent a receipt."""
        return len(self._receipts)

    @property
    def _confirmed_bytes(self) -> int:
        return max((receipt.total_bytes for receipt in self._receipts.values()), default=0)

    @property
    def _chunk_count(self) -> int:
        return sum(partition.count for partition in self._roster.parts)

    @property
    def _seconds_to_commit(self) -> float:
        return max(self.committed_at, _MIN_SECONDS)

    def acknowledged(self, reducer: int, size: int, at: float, *, sent: int) -> None:
        """Record a reducer's receipt for ``size`` bytes. Only the first of each reducer counts.

        The receipts together never count for more than the ``sent`` bytes that the round's streams have taken so far.
        Otherwise one reducer could choose the rate that this member states.
        """
        if not any(partition.reducer == reducer for partition in self._roster.parts):
            return
        believed_bytes = min(self._confirmed_bytes + size, sent)
        self._receipts.setdefault(reducer, _Sample(max(at, _MIN_SECONDS), believed_bytes))

    def received(self, total: int, at: float) -> None:
        """Record that the round's streams have brought ``total`` bytes so far."""
        first = self._first_average
        if self._me not in self._roster.slow:
            self._download = max(self._download, total / max(at, _MIN_SECONDS))
        elif first is None:
            # A slow member's averages may start only when the others have theirs, so it counts from its first one.
            self._first_average = _Sample(at, total)
        else:
            self._download = (total - first.total_bytes) / max(at - first.seconds, _MIN_SECONDS)

    def readings(
        self,
        account: Account,
        commit: Commit | None,
        *,
        has_empty_averages: bool = False,
        has_lost_reducer: bool = False,
    ) -> tuple[Reading, Reading]:
        """Return what the finished round showed about the upload and the download.

        Args:
            account: The round's traffic and duration.
            commit: Its commit, or None if it was aborted.
            has_empty_averages: Whether it was aborted because most of its averages were empty.
            has_lost_reducer: Whether one of its reducers has failed.
        """
        is_slow = self._me in self._roster.slow
        due = self._chunks_due()
        delivered = self._chunks_delivered(commit)
        is_portion = 0 < due < self._chunk_count
        if commit is not None:
            delivered += self._chunks_emptied_by_others(commit, is_portion)

        # A portion takes the whole round, so what was sent to a failed reducer cannot be sent again in time.
        is_excused = is_portion and has_lost_reducer
        is_upload_late = delivered < due and not is_excused
        is_download_late = not account.whole or account.seconds > self.committed_at + waits.LATENCY(self._silence)
        upload = self._acknowledged_rate(is_portion)
        download = self._download
        if commit is None:
            # A round that is aborted early has failed for another reason, whatever had not arrived by then.
            had_enough_time = account.seconds > self._allowed + self._silence
            is_download_late = is_download_late and had_enough_time
            has_arrived = is_portion and self._confirmed_bytes >= due * account.contribution
            is_upload_late = (is_download_late or has_empty_averages) and not (has_arrived or is_excused)
        elif is_upload_late and is_portion:
            upload = max(upload, self._late_portion_rate(account, due, delivered))
        elif is_upload_late and not upload:
            upload = self._unacknowledged_rate(account, due)
        elif is_slow and is_download_late and delivered == due == self._chunk_count:
            # Its whole contribution was in time, and the receipts have only waited in its slow downlink.
            upload = max(upload, self._roster.members[self._me].upload / account.load)
        elif not (is_upload_late or is_download_late or is_slow):
            # This member kept up, so its link is at least as fast as the round needed.
            download = max(download, self._round_rate(account, self._mean_partition()))
            # A round that went as planned says nothing against the rates that it was planned with.
            stated = self._roster.members[self._me]
            if self._is_as_planned():
                download = max(download, stated.download / account.load)
            if due:
                upload = max(upload, self._kept_up_upload(account))
                if self._is_as_planned() or self._has_waited_for_slower():
                    upload = max(upload, stated.upload / account.load)

        # A short round is easily distorted, for example by a new connection.
        is_sure = is_slow or account.seconds > waits.COLD_START(self._silence)
        is_bottleneck = commit is not None and self._has_downlink_held_up(account)
        # Other rounds in flight have shared the link, which has carried `load` times the bytes of this one.
        return (
            Reading(upload * account.load, is_sure, is_limit=is_upload_late, is_portion=is_portion),
            Reading(download * account.load, is_sure, is_limit=is_download_late, is_bottleneck=is_bottleneck),
        )

    def _has_downlink_held_up(self, account: Account) -> bool:
        """Return whether the round was late because the contributions to our partition could not arrive any faster.

        A reducer that waits for a slow member instead gets those of the others at once, and then idles. With a single
        sender, the two cases look alike. So do an outage and senders that are all slow, but a better reading of the
        last rounds or the next one overrules those.
        """
        roster = self._roster
        is_reducer = any(partition.reducer == self._me for partition in roster.parts)
        senders = {number for number, member in enumerate(roster.members) if member.weight} - {self._me, *roster.slow}
        is_late = account.seconds > LONGEST_ON_TIME * self._allowed + waits.LATENCY(self._silence)
        was_busy = account.received / account.load >= BUSY * self._download * account.seconds
        return is_reducer and len(senders) > 1 and is_late and was_busy

    def _is_as_planned(self) -> bool:
        return self.committed_at <= AS_PLANNED * self._allowed + waits.LATENCY(self._silence) < math.inf

    def _has_waited_for_slower(self) -> bool:
        """Return whether the round was on time, and all receipts came from members with under half of our upload.

        Such members have small partitions and long queues. A sole reducer gets no receipt at all.
        """
        members = self._roster.members
        half = members[self._me].upload / 2
        are_slower = all(reducer < len(members) and 0 < members[reducer].upload < half for reducer in self._receipts)
        return are_slower and self.committed_at <= LONGEST_ON_TIME * self._allowed

    def _chunks_due(self) -> int:
        """Return how many chunks this member had to contribute: none, its portion, or all."""
        if not self._roster.members[self._me].weight:
            return 0
        return self._roster.slow.get(self._me, self._chunk_count)

    def _chunks_delivered(self, commit: Commit | None) -> int:
        """Return how many chunks of the commit include this member's contribution."""
        if commit is None:
            return 0
        member_count = len(self._roster.members)
        return sum(self._me in members_in(entry.contributors, member_count) for entry in commit.body.chunks)

    def _chunks_emptied_by_others(self, commit: Commit, is_portion: bool) -> int:
        """Return how many empty chunks cannot be due to this member's uplink.

        No chunk depends on a portion, and a reducer does not send its contribution to its own partition.
        """
        chunks = commit.body.chunks
        if not is_portion:
            own_parts = [partition for partition in self._roster.parts if partition.reducer == self._me]
            chunks = [
                entry
                for partition in own_parts
                for entry in chunks[partition.first : partition.first + partition.count]
            ]
        return sum(not any(entry.contributors) for entry in chunks)

    def _acknowledged_rate(self, is_portion: bool) -> float:
        """Return the upload rate that the receipts show, or 0 if there is none."""
        receipts = list(self._receipts.values())
        if not receipts:
            return 0.0
        if is_portion:
            # A portion counts as a whole, because all of it has to arrive in time. Each stream begins with the roster.
            last = receipts[-1]
            return (last.total_bytes + len(receipts) * size_of(self._roster)) / last.seconds
        # The last receipts may come from reducers whose own links are slow, and the first from one that lies. So take
        # the best rate from the median receipt on: of five receipts, the third, fourth or fifth.
        # Helpers can be most of the reducers, and slower than the members. The members' few receipts therefore count
        # alone too, but only to keep the stated rate.
        of_members = [receipt for reducer, receipt in self._receipts.items() if reducer < len(self._roster.members)]
        kept_rate = min(_best_from_median(of_members), self._roster.members[self._me].upload)
        return max(_best_from_median(receipts), kept_rate)

    def _late_portion_rate(self, account: Account, due: int, delivered: int) -> float:
        """Return the upload rate of a slow member whose portion of ``due`` chunks did not all arrive in time.

        Missing chunks show only that the link is slower than the portion needed, and not by how much. At least half of
        the portion therefore counts as delivered. Part of its time is latency, so the result is no lower than the
        rate with which the next portion is as large as what has arrived.
        """
        streams = min(due, len(self._roster.parts))
        chunk_bytes = max(delivered, due / 2) * account.contribution
        roster_bytes = streams * size_of(self._roster)  # Every reduce stream begins with the roster.
        measured = (chunk_bytes + roster_bytes) / min(self._allowed, self._seconds_to_commit)
        in_proportion = self._roster.members[self._me].upload / account.load * delivered / due
        return max(measured, in_proportion)

    def _unacknowledged_rate(self, account: Account, due: int) -> float:
        """Return an upper bound on the upload rate of a member that was late and got no receipt.

        Not even the first chunk of each stream has reached its reducer before the commit.
        """
        streams = min(due, len(self._roster.parts))
        bound = streams * account.contribution / self._seconds_to_commit
        stated = self._roster.members[self._me].upload
        return min(bound, stated) if stated else bound

    def _kept_up_upload(self, account: Account) -> float:
        """Return the upload rate of a member that kept up with the round.

        In a long round, the traffic of the others' larger partitions can keep a stated rate, but not raise it. A slow
        link would otherwise be given a larger partition than it carries. In a short round it may raise the rate,
        because latency makes every link seem slower than it is.
        """
        mean_partition = self._mean_partition()
        usual = self._round_rate(account, mean_partition)
        if account.seconds <= self._silence:
            return usual
        own_partition = sum(partition.count for partition in self._roster.parts if partition.reducer == self._me)
        shown = self._round_rate(account, min(own_partition, mean_partition))
        stated = self._roster.members[self._me].upload / account.load
        return max(shown, min(usual, stated))

    def _mean_partition(self) -> float:
        """Return the mean chunks of the awaited members that are reachable if this one is, and otherwise of the rest.

        If each member took its own, a larger partition would raise its stated rate, which would enlarge its next
        partition, until one member reduced everything.
        """
        roster = self._roster
        is_reachable = roster.members[self._me].reachable
        awaited = [number for number in range(len(roster.members)) if number not in roster.slow]
        alike = [number for number in awaited if roster.members[number].reachable == is_reachable]
        return sum(partition.count for partition in roster.parts if partition.reducer in alike) / len(alike)

    def _round_rate(self, account: Account, reduced: float) -> float:
        """Return the rate that the round has needed of a member that reduces ``reduced`` chunks."""
        roster = self._roster
        contribution_bytes = (self._chunk_count - reduced) * account.contribution
        receivers = len(roster.members) - len(roster.slow) - 1  # The round does not wait for slow members.
        average_bytes = reduced * receivers * account.average
        # A sole reducer holds all averages long before it has sent them.
        seconds = self.committed_at if len(roster.parts) == 1 else account.seconds
        return (contribution_bytes + average_bytes) / max(seconds, _MIN_SECONDS)
