"""Leases that stay within a peer's own range of sample units, so that peers need different shards of the data.

The units of an epoch that are not leased yet are divided into *allotments*. A peer leases from the front of its own.
One that has none, or will finish much earlier than another, takes the back of the allotment that would last longest,
so that both finish together. An epoch is therefore used up before the next one begins, whoever joins or leaves.

With ``round.reclaim``, the ranges of a peer that has left are *returned*. Whoever needs a range takes one of those
whole before splitting another, so the ranges grow with the largest group, and not with the peers that have ever come.

This is consensus, apart from the forecast :func:`allotted_to`. The rules are specified in docs/spec/leases.md, and use
only integers.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.cursor import MAX_HOLDERS, MAX_RANGES, MAX_RETURNED, Allotment, Cursor, Cursors, Range
from atoll.protocol.wire.messages import Body, Lease, Roster, Span

from .counting.lease_accounts import LeaseAccounts
from .group_share import tag_of
from .manifest import Manifest

MEMORY = 32
"""The commits over which a peer's *pace* is averaged. The pace measures how fast it leases units.

Each commit takes 1/32 off every pace, and adds the units that the peer asks for. A peer that asks for 10 units in every
commit therefore approaches a pace of about 300.
"""
REST = 128
"""The last 1/128 of an epoch is left to the roster's members that hold it, while others begin the next epoch."""
MAX_SPANS = 4
"""The most leases that one commit grants to a member."""
_NOBODY = b""
"""The tag under which a table keeps the returned ranges."""


def epoch_units(manifest: Manifest) -> int:
    """Return the sample units in an epoch, or 0 if the run's leases are adjacent."""
    units = manifest.data.get("epoch_units", 0)
    if isinstance(units, int) and manifest.round.max_lease <= units <= 2**53:
        return units
    return 0


def cursor_after(body: Body) -> int | Cursor:
    """Return the chain's data position after a commit."""
    return body.cursor if isinstance(body.cursor, int) else _plain(body.cursor.after)


def cursor_before(body: Body) -> int | Cursor:
    """Return the data position that a commit claims for its parent. Raises :class:`PeerMisbehaved`."""
    if isinstance(body.cursor, int):
        cursor = body.cursor - sum(lease.span.count for lease in body.leases)
        if cursor < 0:
            raise PeerMisbehaved("a body whose cursor is less than its own leases")
        return cursor
    before = body.cursor.before
    ranges = before.unleased
    starts = [start for start, _ in ranges] + [before.end]
    for (start, count), next_start in zip(ranges, starts[1:], strict=True):
        if not 0 < count <= next_start - start:
            raise PeerMisbehaved("a body whose allotments overlap")
    return _plain(before)


def _plain(cursor: Cursor) -> int | Cursor:
    """Return a cursor in its stored form, which is only a number if its table is empty."""
    return cursor if cursor.table else cursor.leased


def allotted_to(peer: str, cursor: Cursor) -> list[tuple[int, int]]:
    """Return the first unit and the count of each range from which a peer's next leases will probably come."""
    tag = tag_of(peer)
    return [unit_range for allotment in cursor.allotments if allotment.tag == tag for unit_range in allotment.ranges]


def allot(
    roster: Roster, cursor: int | Cursor, manifest: Manifest, accounts: LeaseAccounts | None = None
) -> tuple[list[Lease], Cursors]:
    """Return the leases that a roster's commit grants, in member order, and the cursors before and after them.

    A run with ``round.reclaim`` passes the commit's ``accounts``, in which the leases are booked.
    """
    before = cursor if isinstance(cursor, Cursor) else Cursor(cursor, ())
    max_lease = manifest.round.max_lease
    wants = {}
    for index, member in enumerate(roster.members):
        count = min(member.want, max_lease)
        if accounts is not None:
            count = min(count, accounts.room(index))
        if count:
            wants[index] = count
    tags = [tag_of(member.peer) for member in roster.members]
    epoch_size = epoch_units(manifest)
    # A phase without epochs uses up the ranges that it has inherited, and opens one lease's worth at a time.
    table = _AllotmentTable(before, epoch_size or max_lease, set(tags))
    if accounts is not None:
        table.take_back(accounts.staying())

    is_adjacent = not epoch_size and not before.unleased
    leases: list[Lease] = []
    for index, count in wants.items():
        spans = [table.lease_from_end(count)] if is_adjacent else table.lease(tags[index], count)
        leases += [Lease(index, span) for span in spans]
    if epoch_size:
        table.look_ahead([tags[index] for index in wants], is_sparing=accounts is not None)

    leased = before.leased + sum(lease.span.count for lease in leases)
    if accounts is not None:
        for lease in leases:
            accounts.add(lease.member, lease.span.count)
    after = Cursor.of(leased, table.allotments(), table.returned(), () if accounts is None else accounts.accounts())
    return leases, Cursors(before, after)


@dataclass(eq=False)
class _Holder:
    """One peer's allotment. Its ranges are ordered by epoch."""

    tag: bytes
    pace: int
    ranges: list[Range] = field(default_factory=list)


class _AllotmentTable:
    """The allotments while a commit changes them. ``present`` holds the tags of the roster's members."""

    def __init__(self, cursor: Cursor, epoch_size: int, present: Collection[bytes]) -> None:
        self._epoch_size = epoch_size
        self._present = present
        self._end = cursor.end
        """The first unit that is neither leased nor in a range."""
        # The returned ranges act as a holder that has stopped, so others take them first, and whole.
        self._nobody = _Holder(_NOBODY, 0, list(cursor.returned))
        self._holders = {_NOBODY: self._nobody}
        for allotment in cursor.allotments:
            decayed_pace = allotment.pace * (MEMORY - 1) // MEMORY
            self._holders[allotment.tag] = _Holder(allotment.tag, decayed_pace, list(allotment.ranges))

    def allotments(self) -> tuple[Allotment, ...]:
        """Return the allotments that still have ranges."""
        return tuple(Allotment(holder.tag, holder.pace, tuple(holder.ranges)) for holder in self._peers_with_ranges())

    def returned(self) -> tuple[Range, ...]:
        return tuple(self._nobody.ranges)

    def take_back(self, staying: Collection[bytes]) -> None:
        """Return the ranges of all other peers as far as they fit, and join returned ranges that touch in an epoch."""
        ranges = self._nobody.ranges
        for holder in self._peers_with_ranges():
            if holder.tag not in staying and len(ranges) + len(holder.ranges) <= MAX_RETURNED:
                ranges += self._holders.pop(holder.tag).ranges
        joined: list[Range] = []
        for start, count in sorted(ranges):
            touches_previous = bool(joined) and sum(joined[-1]) == start
            if touches_previous and start % self._epoch_size:  # No range spans two epochs.
                previous_start, previous_count = joined[-1]
                joined[-1] = (previous_start, previous_count + count)
            else:
                joined.append((start, count))
        self._nobody.ranges = joined

    def lease_from_end(self, count: int) -> Span:
        """Lease the next units after all others, as a run without allotments does."""
        self._end += count
        return Span(self._end - count, count)

    def lease(self, tag: bytes, count: int) -> list[Span]:
        """Remove up to ``count`` units from the front of a peer's allotment, which is refilled as needed."""
        # A first lease lasts about two rounds, so a newcomer starts with the pace of half as many units per commit.
        holder = self._holders.setdefault(tag, _Holder(tag, count * MEMORY // 2))
        holder.pace += count
        spans: list[Span] = []
        while count and len(spans) < MAX_SPANS:
            self._refill(holder, count)
            start, size = holder.ranges.pop(0)
            taken = min(size, count)
            spans.append(Span(start, taken))
            if size > taken:
                holder.ranges.insert(0, (start + taken, size - taken))
            count -= taken
        return spans

    def look_ahead(self, tags: Iterable[bytes], *, is_sparing: bool) -> None:
        """Give peers the ranges that they would otherwise take later, so that they can download them in time.

        With ``is_sparing``, a peer takes none while its own units last for about :data:`MEMORY` commits. It may well
        leave before it needs them, and each further range costs somebody a file.
        """
        epochs = self._open_epochs()
        is_running_out = self._is_running_out(epochs)
        for tag in tags:
            holder = self._holders[tag]
            is_opening = is_running_out and self._has_room(holder)
            if is_opening:
                self._open_epoch(holder)
            self._even_out(holder, epochs, is_sparing)
            if is_opening:  # Moving units between peers changes neither of these.
                epochs = self._open_epochs()
                is_running_out = self._is_running_out(epochs)

    def _even_out(self, holder: _Holder, epochs: list[int], is_sparing: bool) -> None:
        """In each epoch, let a peer take units from the slowest if that one would finish much later."""
        units_so_far = 0
        for epoch in epochs:
            units_so_far += self._units_of(holder, epoch)
            if is_sparing and units_so_far >= holder.pace:
                return
            slowest = self._slowest(epoch, holder)
            if slowest is None or not self._has_room(holder) or len(self._ranges_in(holder, epoch)) > 1:
                continue
            # Each move costs downloads, so small differences stay: the slowest must need over 1.5 times as long.
            own_units = self._units_of(holder, epoch)
            their_units = self._units_of(slowest, epoch)
            is_uneven = 2 * their_units * holder.pace > 3 * own_units * slowest.pace
            holders = max(self._holder_count(), 1)  # All ranges may be returned ones.
            too_few = self._epoch_size // (REST * holders) if epoch == epochs[0] else 0
            if is_uneven:
                units = self._units_to_even_out(holder, slowest, epoch)
                if units > too_few:
                    self._take(holder, slowest, epoch, units)

    def _is_running_out(self, epochs: list[int]) -> bool:
        """Return whether the open epochs are none, or one of which less than half is left."""
        if not epochs:
            return True
        return len(epochs) == 1 and 2 * self._unleased(epochs[0]) < self._epoch_size

    def _refill(self, holder: _Holder, count: int) -> None:
        """Make sure that a peer's first range is in the oldest epoch that is not left to others."""
        has_room = self._has_room(holder)
        for epoch in self._open_epochs():
            if self._ranges_in(holder, epoch):
                return
            is_nearly_over = has_room and REST * self._unleased(epoch) < self._epoch_size
            spared = self._present if is_nearly_over else ()
            slowest = self._slowest(epoch, holder, spared)
            if slowest is not None:
                # A peer without room for a range takes only what this lease uses up.
                units = self._units_to_even_out(holder, slowest, epoch) if has_room else 0
                self._take(holder, slowest, epoch, max(units, count))
                return
        self._open_epoch(holder)

    def _open_epoch(self, holder: _Holder) -> None:
        """Give a peer the next epoch, or the rest of the one in which allotments begin."""
        count = self._epoch_size - self._end % self._epoch_size
        holder.ranges.append((self._end, count))
        self._end += count

    def _take(self, holder: _Holder, other: _Holder, epoch: int, count: int) -> None:
        """Move up to ``count`` units to ``holder`` from the back of the largest range of ``other`` in an epoch."""
        largest = max(self._ranges_in(other, epoch), key=lambda unit_range: unit_range[1])
        start, size = largest
        index = other.ranges.index(largest)
        kept = max(size - count, 0)
        if kept:
            other.ranges[index] = (start, kept)
        else:
            del other.ranges[index]
        holder.ranges.append((start + kept, size - kept))
        holder.ranges.sort(key=lambda unit_range: unit_range[0] // self._epoch_size)

    def _units_to_even_out(self, holder: _Holder, other: _Holder, epoch: int) -> int:
        """Return how many units have to move from ``other`` to ``holder`` for both to finish an epoch together.

        If ``other`` has 900 units and ``holder`` has none but twice the pace, 600 have to move.
        """
        surplus = self._units_of(other, epoch) * holder.pace - self._units_of(holder, epoch) * other.pace
        return surplus // (holder.pace + other.pace)

    def _slowest(self, epoch: int, holder: _Holder, spared: Collection[bytes] = ()) -> _Holder | None:
        """Return the other peer whose units of an epoch would last longest. Those that have stopped come first."""

        def slowness(other: _Holder) -> tuple[bool, int]:
            has_stopped = not other.pace
            commits_left = MEMORY * self._units_of(other, epoch) // max(other.pace, 1)
            return has_stopped, commits_left

        others = [other for other in self._holders.values() if other is not holder and other.tag not in spared]
        in_epoch = [other for other in others if self._ranges_in(other, epoch)]
        return max(in_epoch, key=slowness) if in_epoch else None

    def _has_room(self, holder: _Holder) -> bool:
        """Return whether the size limits of a cursor let a peer hold one more range."""
        if holder.ranges:
            return len(holder.ranges) < MAX_RANGES
        return self._holder_count() < MAX_HOLDERS

    def _holder_count(self) -> int:
        return len(self._peers_with_ranges())

    def _peers_with_ranges(self) -> list[_Holder]:
        return [holder for holder in self._holders.values() if holder.ranges and holder is not self._nobody]

    def _open_epochs(self) -> list[int]:
        """Return the epochs in which anybody has a range, oldest first."""
        return sorted({start // self._epoch_size for holder in self._holders.values() for start, _ in holder.ranges})

    def _ranges_in(self, holder: _Holder, epoch: int) -> list[Range]:
        return [unit_range for unit_range in holder.ranges if unit_range[0] // self._epoch_size == epoch]

    def _units_of(self, holder: _Holder, epoch: int) -> int:
        return sum(count for _, count in self._ranges_in(holder, epoch))

    def _unleased(self, epoch: int) -> int:
        return sum(self._units_of(holder, epoch) for holder in self._holders.values())
