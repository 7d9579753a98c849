"""Checks that the samples which a member states are its own, are new, and match its tokens.

An auditor knows only the leases in the commits that it has seen in a row. It gives the benefit of the doubt to units
that were leased before those, up to as many as one member can hold.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from atoll.protocol.rules.allotments import cursor_after
from atoll.protocol.rules.counting.contributions import contributed
from atoll.protocol.rules.counting.lease_accounts import LEASES_HELD
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.position import Position
from atoll.protocol.rules.statements import first_units, joined, units_in
from atoll.protocol.wire.cursor import Cursor
from atoll.protocol.wire.messages import Body, Member, Span

from .records import Cause

TOLERATED = 0.1
"""The share of a statement that may be wrong. The counters of a contribution that was partly averaged are rounded."""
MAX_PEERS = 4096
"""The most members whose leases are remembered. One that returns after it was forgotten is like one from before."""
MAX_SPANS = 512
"""The most spans of one kind that are remembered for a member. The oldest have long been used or lost."""


@dataclass
class _Member:
    """What is known of one member's samples. All lists are in the order in which their spans were added."""

    joined_at: int
    """An outer step before any of its work."""
    leased: list[Span] = field(default_factory=list)
    used: dict[int, list[Span]] = field(default_factory=dict)
    """Per fragment, the units for which it has been credited."""
    unknown: dict[int, int] = field(default_factory=dict)
    """Per fragment, how many of those were leased before the first commit that the auditor has seen."""


class SampleBook:
    """Follows the leases and statements of one chain from a position on. Pass it every commit after that, in order."""

    def __init__(self, manifest: Manifest, position: Position) -> None:
        self._manifest = manifest
        self._earlier = _leased_units(position.cursor)
        """The units that were leased before the position."""
        self._end = _end_of(position.cursor)
        """No unit from here on has been leased to anybody."""
        self._members: dict[str, _Member] = {}

    def joined_at(self, peer: str) -> int:
        """Return an outer step before a member's first work, as far as this book can tell. It is 0 if it cannot."""
        member = self._members.get(peer)
        return 0 if member is None else member.joined_at

    def add(self, body: Body) -> dict[str, Cause]:
        """Note a commit, and return what is false in each contributor's statement, if anything."""
        faults: dict[str, Cause] = {}
        arrived = contributed(body.roster, body.chunks, self._manifest.layout)
        for member, share in zip(body.roster.members, arrived, strict=True):
            known = self._members.pop(member.peer, None)
            if known is None:
                # A member without tokens is usually a newcomer that asks for its first lease.
                known = _Member(joined_at=0 if member.weight else body.roster.base.outer_step)
            self._members[member.peer] = known
            if share and (fault := self._check(member, known, body.fragment, share)):
                faults[member.peer] = fault
        for lease in body.leases:
            known = self._members[body.roster.members[lease.member].peer]
            known.leased = joined([*known.leased, lease.span])[-MAX_SPANS:]
        self._end = max(self._end, _end_of(cursor_after(body)))
        while len(self._members) > MAX_PEERS:
            del self._members[next(iter(self._members))]
            self._earlier = _leased_units(cursor_after(body))
        return faults

    def _check(self, member: Member, known: _Member, fragment: int, arrived: float) -> Cause | None:
        """Judge a statement, and note the units that it has used up: as many as the share that has ``arrived``."""
        trained = member.trained
        units = 0 if trained is None else units_in(trained.spans)
        if trained is None or not 0 < trained.steps <= units or member.weight > units * self._manifest.tokens_per_unit:
            return "tokens"
        stated = _union(trained.spans)
        used = known.used.get(fragment, [])
        new = _without(stated, used)
        not_leased = _without(new, known.leased)
        foreign = units_in(_without(not_leased, self._earlier))
        unknown = known.unknown.get(fragment, 0) + round(arrived * (units_in(not_leased) - foreign))

        known.unknown[fragment] = min(unknown, self._most_held)
        known.used[fragment] = joined([*used, *first_units(trained.spans, int(arrived * units))])[-MAX_SPANS:]
        slack = TOLERATED * units + 1
        # No rounding explains such a unit, and the auditor's trainer may be unable to read it.
        is_far = any(span.start + span.count > self._end + self._most_held for span in trained.spans)
        if is_far or foreign > slack or unknown > self._most_held + slack:
            return "foreign"
        return "repeated" if units - units_in(new) > slack else None

    @property
    def _most_held(self) -> int:
        """The most units that a member holds, trained or not, with a margin for the leases of an earlier phase."""
        return 4 * LEASES_HELD * self._manifest.round.max_lease


def _end_of(cursor: int | Cursor) -> int:
    return cursor.end if isinstance(cursor, Cursor) else cursor


def _leased_units(cursor: int | Cursor) -> list[Span]:
    if not isinstance(cursor, Cursor):
        return [Span(0, cursor)]
    return _without([Span(0, cursor.end)], [Span(first, count) for first, count in cursor.unleased])


def _union(spans: Iterable[Span]) -> list[Span]:
    """Return the units of some spans, each once and in ascending order."""
    result: list[Span] = []
    end = 0
    for span in sorted(spans, key=lambda span: span.start):
        start = max(span.start, end)
        end = max(end, span.start + span.count)
        result.append(Span(start, end - start))
    return joined(result)


def _without(spans: Iterable[Span], removed: Iterable[Span]) -> list[Span]:
    """Return the units of ``spans`` that are in none of ``removed``."""
    holes = _union(removed)
    result = []
    for span in spans:
        start = span.start
        stop = span.start + span.count
        for hole in holes:
            if hole.start < stop and hole.start + hole.count > start:
                result.append(Span(start, max(hole.start - start, 0)))
                start = min(hole.start + hole.count, stop)
        result.append(Span(start, stop - start))
    return joined(result)
