"""The stored total of the bytes that a server has moved for its run, over all its starts, and its limits on them."""

import contextlib
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Annotated, NamedTuple

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.base.units import human_bytes

TRAFFIC_FILE = "server-traffic.json"
LIMITS_FILE = "traffic-limits.json"
MAX_BYTES = 4096
MARK_EVERY = 3600
MAX_MARKS = 25
"""The marks span a day, so that the pace has the hours in which nobody trains."""
FEWEST_MARKS = 4

_Bytes = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
_Time = Annotated[int, msgspec.Meta(ge=0, le=1 << 35)]


class TrafficTotal(msgspec.Struct, frozen=True):
    since: Annotated[str, msgspec.Meta(pattern=r"\A\d{4}-\d\d-\d\d\Z")]
    """The day on which the count began. An upgraded server has not counted its run's earlier traffic."""
    sent: _Bytes = 0
    received: _Bytes = 0
    relayed: _Bytes = 0
    """The part of both directions that the relay has forwarded."""
    month: _Time = 0
    """The Unix time at which the calendar month of the last count began, in UTC."""
    sent_before_month: _Bytes = 0
    marks: tuple[tuple[_Time, _Bytes], ...] = ()
    """The Unix time and :attr:`sent` of each recent hour."""

    def counted(self, now: float, sent: int, received: int, relayed: int) -> TrafficTotal:
        """Return this total with the present figures."""
        month, _ = _month_around(now)
        before = self.sent_before_month if month == self.month else self.sent
        marks = [mark for mark in self.marks if mark[0] <= now]  # The clock may have been ahead.
        if not marks or now >= marks[-1][0] + MARK_EVERY:
            marks.append((int(now), sent))
        return TrafficTotal(self.since, sent, received, relayed, month, before, tuple(marks[-MAX_MARKS:]))

    @property
    def pace(self) -> float:
        """The bytes per second that it has sent lately, or 0 if that is not known yet.

        The busiest hour is left out, because the downloads of a crowd that joins do not recur.
        """
        if len(self.marks) < FEWEST_MARKS:
            return 0.0
        hours = sorted((sent - before, end - start) for (start, before), (end, sent) in pairwise(self.marks))[:-1]
        return max(sum(sent for sent, _ in hours), 0) / max(sum(seconds for _, seconds in hours), 1)

    def describe(self) -> str:
        text = f"Server's traffic since {self.since}: {human_bytes(self.sent)} out and {human_bytes(self.received)} in"
        return f"{text}, of which {human_bytes(self.relayed)} each way was relayed" if self.relayed else text


class ServerLimits(msgspec.Struct, frozen=True):
    """What ``atoll host`` tells its bootstrap peer and its monitor."""

    budget: _Bytes = 0
    """The most bytes to send in a calendar month, or 0 for no limit."""
    helper_share: Annotated[float, msgspec.Meta(ge=0, le=1)] | None = None
    """The share of its rate that the server offers as a helper, or None if it always offers all."""


class MonthUse(NamedTuple):
    """How a server stands with its budget for this calendar month."""

    budget: int
    sent: int
    pace: float
    """See :attr:`TrafficTotal.pace`."""
    ends: int
    """The Unix time at which the month ends."""


def read_month_use(folder: Path, now: float) -> MonthUse | None:
    """Return the use of the budget in a state folder, or None if there is no budget or no count."""
    budget = read_limits(folder).budget
    total = read_traffic(folder) if budget else None
    if total is None:
        return None
    begins, ends = _month_around(now)
    sent = total.sent - total.sent_before_month if total.month == begins else 0
    return MonthUse(budget, sent, total.pace, ends)


def read_traffic(folder: Path) -> TrafficTotal | None:
    """Return the total in a state folder, or None if it is missing or damaged."""
    return _read(folder / TRAFFIC_FILE, TrafficTotal)


def read_limits(folder: Path) -> ServerLimits:
    """Return the limits in a state folder, or none if they are missing or damaged."""
    return _read(folder / LIMITS_FILE, ServerLimits) or ServerLimits()


def write_limits(folder: Path, limits: ServerLimits) -> None:
    """Store the limits. A disk that fails leaves the earlier ones, and has its own alert."""
    with contextlib.suppress(OSError):
        replace_file(folder / LIMITS_FILE, msgspec.json.encode(limits))


def _read[Stored](path: Path, kind: type[Stored]) -> Stored | None:
    with contextlib.suppress(OSError, ValueError, msgspec.DecodeError), path.open("rb") as file:
        return msgspec.json.decode(file.read(MAX_BYTES), type=kind)
    return None


def _month_around(now: float) -> tuple[int, int]:
    """Return the Unix times at which the calendar month of ``now`` begins and ends, in UTC."""
    begins = datetime.fromtimestamp(now, UTC).replace(day=1, hour=0, minute=0, second=0, microsecond=0)
    ends = (begins + timedelta(days=31)).replace(day=1)
    return int(begins.timestamp()), int(ends.timestamp())
