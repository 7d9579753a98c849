"""Reads ``--days`` and ``--until``, which end a run by a date."""

import re
import time
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.units import SECONDS
from atoll.protocol.status.attendance.forecast import Attendance
from atoll.protocol.status.attendance.hours import ALWAYS, Hours

DAY = SECONDS["d"]
MAX_DAYS = 3650
_DATE = re.compile(
    r"""
    (?: (?P<year>\d{4}) [-/.] (?P<month>\d\d?) [-/.] (?P<day>\d\d?) | (?P<iso_day>\d{8} | \d{4}-?W\d\d(?:-?\d)?) )
    (?: (?:[T_ ]|,[ ]?) (?:
        (?P<iso_time>\d{4}|\d{6})
        | (?P<hour>\d\d?) (?: [:.](?P<minute>\d\d) (?: :(?P<second>\d\d(?:[.,]\d+)?) )? )? [ ]?(?P<half>[AP]M)?
    ) )?
    [ ]?(?P<utc>Z|UTC|GMT)?
    (?: (?P<sign>[-+]) (?P<zone_hour>0?\d|1[0-4]) (?: :?(?P<zone_minute>[0-5]\d) )? )?
    """,
    re.VERBOSE | re.ASCII,
)


@dataclass(frozen=True)
class Deadline:
    """The planned end of a run."""

    at: float
    """Its Unix time."""
    seconds: float
    """The time for training from the planning to the end."""
    flag: str
    """The option that has set it."""
    since: float = 0.0
    """The Unix time of the planning."""
    hours: Hours = ALWAYS

    @classmethod
    def read(cls, days: float | None, until: str | None, *, may_have_passed: bool = False) -> Deadline | None:
        """Return the end that one of the options names, or None without both. Raises :class:`UsageError`."""
        now = time.time()
        if days is not None and until is not None:
            raise UsageError("--days and --until both set the length of the run; give only one of them")
        if days is not None:
            if not 0 < days <= MAX_DAYS:
                raise UsageError(f"--days: expected more than 0 and at most {MAX_DAYS}, such as 14, found {days:g}")
            return cls(now + days * DAY, days * DAY, "--days", now)
        if until is None:
            return None
        at = _read_date(until, now)
        if at <= now and not may_have_passed:
            raise UsageError(f"--until: {until[:40]} has passed, because it is {format_date(now)}; give a later date")
        if at > now + MAX_DAYS * DAY:
            raise UsageError(f"--until: {until[:40]} is more than {MAX_DAYS} days away; give an earlier date")
        return cls(at, at - now, "--until", now)

    def within(self, hours: Hours) -> Deadline:
        """Return the same end for nodes that train only at these hours. Raises :class:`UsageError`."""
        if hours == ALWAYS:
            return self
        seconds = Attendance(hours=hours).usual_seconds(self.since, self.at)
        if not seconds:
            raise UsageError(
                f"--expected-hours: no time of {hours.text!r} comes before {format_date(self.at)}; give other hours, "
                f"or a later end with {self.flag}"
            )
        return replace(self, seconds=seconds, hours=hours)


def end_of_training(seconds: float, hours: Hours, since: float) -> float:
    """Return the Unix time by which nodes that keep these hours have trained for so long."""
    return min(Attendance(hours=hours, speed=1).time_of(seconds, since), since + 10 * MAX_DAYS * DAY)


def format_date(at: float) -> str:
    """Format a Unix time in the local time zone, as ``--until`` reads it: ``2027-03-01T18:00+01:00``."""
    return datetime.fromtimestamp(at).astimezone().isoformat(timespec="minutes")


def _read_date(text: str, now: float) -> float:
    """Return the Unix time of a date. Without a zone it is local, and without a time it is 00:00."""
    try:
        moment = _next_time(text, now) if is_time_alone(text) else datetime.fromisoformat(_in_iso_form(text))
        earlier = moment.timestamp()
        later = moment.replace(fold=1).timestamp()
    except ValueError, OverflowError, OSError:
        example = format_date(now + 14 * DAY)
        raise UsageError(f"--until: expected a date such as {example[:10]} or {example}, found {text[:40]!r}") from None
    if earlier != later:
        raise UsageError(
            f"--until: the clocks change at {text[:40]!r}, so write {format_date(earlier)} or {format_date(later)}"
        )
    return earlier


def is_time_alone(text: str) -> bool:
    """Return whether ``--until`` names no day, and so counts from now as ``--days`` does."""
    return re.match(r"\d\d?([:.]\d\d| ?[AP]M)", text.strip().upper()) is not None


def _next_time(text: str, now: float) -> datetime:
    if re.match(r"\s*\d+\.(0[1-9]|1[0-2])\s*$", text):  # 15.03 is also the 15th of March.
        raise ValueError(text)
    yesterday = datetime.fromtimestamp(now - DAY).date()  # In the time's own zone, that may be today.
    moment = datetime.fromisoformat(_in_iso_form(f"{yesterday} {text}"))
    while moment.timestamp() <= now:
        moment += timedelta(days=1)
    return moment


def _in_iso_form(text: str) -> str:
    """Spell out a date. Raises ``ValueError`` for all that Python would misread, such as 18.5 or a zone as a time."""
    found = _DATE.fullmatch(" ".join(text.upper().split()))
    if found is None:
        raise ValueError(text)
    day = found["iso_day"] or f"{found['year']}-{found['month']:0>2}-{found['day']:0>2}"
    hour = int(found["hour"] or 0)
    if found["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(text)
        hour %= 12
        if found["half"] == "PM":
            hour += 12
    clock = found["iso_time"] or f"{hour:02}:{found['minute'] or '00'}:{found['second'] or '00'}"
    zone = "Z" if found["utc"] else ""
    if found["sign"]:
        if not (found["hour"] or found["iso_time"] or found["utc"]):  # In 2030-03-01-18:00, it could be either.
            raise ValueError(text)
        zone = f"{found['sign']}{found['zone_hour']:0>2}:{found['zone_minute'] or '00'}"
    return f"{day}T{clock}{zone}"
