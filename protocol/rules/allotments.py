"""Leases that stay within a peer's own range of sample units, so that peers need different shards of the data.

The units of an epoch that are not leased yet are divided into *allotments*. A peer leases from the front of its own.
One that has none, or will finish much earlier than another, takes the back of the allotment that would last longest,
so that both finish together. An epoch is therefore used up before the next one begins, whoever joins or leaves. The
rules are specified in docs/spec/leases.md, and use only integers.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from atoll.protocol.base.errors import PeerMisbehaved
from atoll.protocol.wire.cursor import MAX_HOLDERS, MAX_RANGES, Allotment, Cursor, Cursors
from atoll.protocol.wire.messages import Body, Lease, Seal, Span

from .group_share import tag_of
from .manifest import Manifest

MEMORY = 32
"""With each commit, every pace loses one part in this many."""
REST = 128
"""Peers that are present may finish the last part in this many of an epoch, while others begin the next."""
MAX_SPANS = 4
"""The most leases that one commit grants to a member."""


def epoch_units(manifest: Manifest) -> int:
    """Return the sample units in an epoch, or 0 if the run's leases are adjacent."""
    units = manifest.data.get("epoch_units", 0)
    return units if isinstance(units, int) and manifest.round.max_lease <= units <= 2**53 else 0


def cursor_after(body: Body) -> int | Cursor:
    """Return the chain's data position after a commit."""
    return body.cursor if isinstance(body.cursor, int) else _plain(body.cursor.after)


def cursor_before(body: Body) -> int | Cursor:
    """Return the data position that a commit claims for its parent. Raises :class:`PeerMisbehaved`."""
    if isinstance(body.cursor, int):
        if (cursor := body.cursor - sum(lease.span.count for lease in body.leases)) < 0:
            raise PeerMisbehaved("a body whose cursor is less than its own leases")
        return cursor
    ranges = sorted(one for allotment in body.cursor.before.allotments for one in allotment.ranges)
    starts = [start for start, _ in ranges] + [body.cursor.before.end]
    if any(not 0 < count <= later - start for (start, count), later in zip(ranges, starts[1:], strict=True)):
        raise PeerMisbehaved("a body whose allotments overlap")
    return _plain(body.cursor.before)


def _plain(cursor: Cursor) -> int | Cursor:
    return cursor if cursor.allotments else cursor.leased


def allotted_to(peer: str, cursor: Cursor) -> list[tuple[int, int]]:
    """Return the first unit and the count of each range from which a peer's next leases will probably come."""
    tag = tag_of(peer)
    return [one for allotment in cursor.allotments if allotment.tag == tag for one in allotment.ranges]


def allot(seal: Seal, cursor: int | Cursor, manifest: Manifest) -> tuple[list[Lease], Cursors]:
    """Return the leases that a roster's commit grants, in member order, and the cursors before and after them."""
    before = cursor if isinstance(cursor, Cursor) else Cursor(cursor, ())
    most = manifest.round.max_lease
    wants = {index: min(member.want, most) for index, member in enumerate(seal.members) if member.want}
    tags = [tag_of(member.peer) for member in seal.members]
    # A phase without epochs uses up the allotments that it has inherited, and opens one lease's worth at a time.
    table = _Table(before, epoch_units(manifest) or most, set(tags))
    leases = [Lease(index, span) for index, count in wants.items() for span in table.lease(tags[index], count)]
    for index in wants if epoch_units(manifest) else ():
        table.look_ahead(tags[index])
    return leases, Cursors(before, table.cursor(before.leased + sum(lease.span.count for lease in leases)))


@dataclass(eq=False)
class _Holder:
    tag: bytes
    pace: int
    ranges: list[tuple[int, int]] = field(default_factory=list)


class _Table:
    """The allotments while a commit changes them. ``present`` holds the tags of the roster's members."""

    def __init__(self, cursor: Cursor, units: int, present: Collection[bytes]) -> None:
        self._units, self._present, self._end = units, present, cursor.end
        self._holders = {
            one.tag: _Holder(one.tag, one.pace * (MEMORY - 1) // MEMORY, list(one.ranges)) for one in cursor.allotments
        }

    def cursor(self, leased: int) -> Cursor:
        held = (holder for holder in self._holders.values() if holder.ranges)
        return Cursor(leased, tuple(Allotment(holder.tag, holder.pace, tuple(holder.ranges)) for holder in held))

    def lease(self, tag: bytes, count: int) -> list[Span]:
        """Remove up to ``count`` units from the front of a peer's allotment, which is refilled as needed."""
        # A first lease lasts about two rounds.
        holder = self._holders.setdefault(tag, _Holder(tag, count * MEMORY // 2))
        holder.pace += count
        spans: list[Span] = []
        while count and len(spans) < MAX_SPANS:
            self._refill(holder, count)
            start, size = holder.ranges.pop(0)
            spans.append(Span(start, min(size, count)))
            if size > count:
                holder.ranges.insert(0, (start + count, size - count))
            count -= spans[-1].count
        return spans

    def look_ahead(self, tag: bytes) -> None:
        """Give a peer the ranges that it would otherwise take later, so that it can download them in time."""
        holder, epochs = self._holders[tag], self._epochs()
        if self._has_room(holder) and (not epochs or (len(epochs) == 1 and 2 * self._free(epochs[0]) < self._units)):
            self._open(holder)
        for epoch in epochs:
            other = self._slowest(epoch, holder)
            if other is None or not self._has_room(holder) or len(self._ranges(holder, epoch)) > 1:
                continue
            is_uneven = 2 * self._left(other, epoch) * holder.pace > 3 * self._left(holder, epoch) * other.pace
            least = self._units // (REST * self._count()) if epoch == epochs[0] else 0
            if is_uneven and (share := self._share(holder, other, epoch)) > least:
                self._take(holder, other, epoch, share)

    def _refill(self, holder: _Holder, count: int) -> None:
        """Make sure that a peer's first range is in the oldest epoch that is not left to others."""
        has_room = self._has_room(holder)
        for epoch in self._epochs():
            if self._ranges(holder, epoch):
                return
            is_nearly_over = has_room and REST * self._free(epoch) < self._units
            if (other := self._slowest(epoch, holder, self._present if is_nearly_over else ())) is not None:
                self._take(holder, other, epoch, max(self._share(holder, other, epoch) * has_room, count))
                return
        self._open(holder)

    def _open(self, holder: _Holder) -> None:
        """Give a peer the next epoch, or the rest of the one in which allotments begin."""
        count = self._units - self._end % self._units
        holder.ranges.append((self._end, count))
        self._end += count

    def _take(self, holder: _Holder, other: _Holder, epoch: int, count: int) -> None:
        """Move up to ``count`` units from the back of the largest range that ``other`` has in an epoch."""
        start, size = largest = max(self._ranges(other, epoch), key=lambda one: one[1])
        at, kept = other.ranges.index(largest), max(size - count, 0)
        other.ranges[at : at + 1] = [(start, kept)] if kept else []
        holder.ranges.append((start + kept, size - kept))
        holder.ranges.sort(key=lambda one: one[0] // self._units)

    def _share(self, holder: _Holder, other: _Holder, epoch: int) -> int:
        """Return how many units have to move from ``other`` to ``holder`` for both to finish an epoch together."""
        surplus = self._left(other, epoch) * holder.pace - self._left(holder, epoch) * other.pace
        return surplus // (holder.pace + other.pace)

    def _slowest(self, epoch: int, holder: _Holder, spared: Collection[bytes] = ()) -> _Holder | None:
        """Return the other peer whose units of an epoch would last longest. Those that have stopped come first."""
        others = [one for one in self._holders.values() if one is not holder and one.tag not in spared]
        return max(
            (one for one in others if self._ranges(one, epoch)),
            key=lambda one: (not one.pace, MEMORY * self._left(one, epoch) // max(one.pace, 1)),
            default=None,
        )

    def _has_room(self, holder: _Holder) -> bool:
        return len(holder.ranges) < MAX_RANGES if holder.ranges else self._count() < MAX_HOLDERS

    def _count(self) -> int:
        return sum(bool(holder.ranges) for holder in self._holders.values())

    def _epochs(self) -> list[int]:
        return sorted({start // self._units for holder in self._holders.values() for start, _ in holder.ranges})

    def _ranges(self, holder: _Holder, epoch: int) -> list[tuple[int, int]]:
        return [one for one in holder.ranges if one[0] // self._units == epoch]

    def _left(self, holder: _Holder, epoch: int) -> int:
        return sum(count for _, count in self._ranges(holder, epoch))

    def _free(self, epoch: int) -> int:
        return sum(self._left(holder, epoch) for holder in self._holders.values())
