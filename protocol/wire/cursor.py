"""The data position of a chain whose peers lease from their own ranges (:mod:`atoll.protocol.rules.allotments`)."""

from typing import Annotated

import msgspec

MAX_HOLDERS = 256
MAX_RANGES = 6
"""The most ranges in one allotment."""
MAX_RETURNED = MAX_HOLDERS * MAX_RANGES
"""The most ranges that belong to nobody."""
MAX_ACCOUNTS = 2 * MAX_HOLDERS
ACCOUNT_TAG_BYTES = 8
"""A peer could find an identity with another's 4-byte tag, and would then use up that peer's leases."""
MAX_CURSOR_BYTES = 64 + MAX_HOLDERS * (24 + 19 * MAX_RANGES) + 19 * MAX_RETURNED + 24 * MAX_ACCOUNTS
"""The size of the largest encoded :class:`Cursor`."""

_Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Range = tuple[int, int]
"""The first unit and the number of units."""


class Allotment(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The sample units from which one peer's next leases come."""

    tag: Annotated[bytes, msgspec.Meta(min_length=4, max_length=4)]
    """The short hash of the peer's id."""
    pace: _Count
    """The units that it has leased, with those of older commits counting less."""
    ranges: Annotated[tuple[tuple[_Count, _Count], ...], msgspec.Meta(min_length=1, max_length=MAX_RANGES)]
    """Pairs of the first unit and a count, in the order in which they are leased."""


_Allotments = Annotated[tuple[Allotment, ...], msgspec.Meta(max_length=MAX_HOLDERS)]


class Account(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """What a chain remembers of a recent member (:mod:`atoll.protocol.rules.counting.lease_accounts`)."""

    tag: Annotated[bytes, msgspec.Meta(min_length=ACCOUNT_TAG_BYTES, max_length=ACCOUNT_TAG_BYTES)]
    """A hash of the peer's id, which begins with the tag of its allotment."""
    held: _Count
    """The units that it has leased beyond its work."""
    absent: Annotated[int, msgspec.Meta(ge=0, le=255)]
    """The commits since it was last in a roster."""


class LeaseTable(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The table of a run with ``round.reclaim``. It is encoded as a map, which tells it from a list of allotments."""

    allotments: _Allotments
    returned: Annotated[tuple[tuple[_Count, _Count], ...], msgspec.Meta(max_length=MAX_RETURNED)]
    """The ranges of peers that have left, in ascending order."""
    accounts: Annotated[tuple[Account, ...], msgspec.Meta(max_length=MAX_ACCOUNTS)]


class Cursor(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Which units a chain has leased: all below :attr:`end`, except those in :attr:`unleased`.

    A chain whose table is empty has a plain number instead, which is the first unit that is not leased.
    """

    leased: _Count
    """The number of leased units."""
    table: _Allotments | LeaseTable

    @classmethod
    def of(
        cls, leased: int, allotments: tuple[Allotment, ...], returned: tuple[Range, ...], accounts: tuple[Account, ...]
    ) -> Cursor:
        """Return a cursor in its one valid form, which has a :class:`LeaseTable` only if it needs one."""
        return cls(leased, LeaseTable(allotments, returned, accounts) if returned or accounts else allotments)

    @property
    def allotments(self) -> tuple[Allotment, ...]:
        return self.table.allotments if isinstance(self.table, LeaseTable) else self.table

    @property
    def returned(self) -> tuple[Range, ...]:
        return self.table.returned if isinstance(self.table, LeaseTable) else ()

    @property
    def accounts(self) -> tuple[Account, ...]:
        return self.table.accounts if isinstance(self.table, LeaseTable) else ()

    @property
    def unleased(self) -> list[Range]:
        """The allotted and the returned ranges, in ascending order."""
        allotted = (unit_range for allotment in self.allotments for unit_range in allotment.ranges)
        return sorted([*allotted, *self.returned])

    @property
    def end(self) -> int:
        """The first unit that is neither leased nor in a range."""
        return self.leased + sum(count for _, count in self.unleased)


class Cursors(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The cursors around a commit. A peer that starts from a checkpoint learns the first from the next commit."""

    before: Cursor
    after: Cursor


def leased_at(cursor: int | Cursor) -> int:
    """Return the number of leased units. It grows along a chain, and so tells which of two cursors is the later."""
    return cursor.leased if isinstance(cursor, Cursor) else cursor
