"""The local week, and the hours in it at which an organiser expects nodes."""

from __future__ import annotations

import os
import re
import zoneinfo
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import lru_cache

from atoll.protocol.base.errors import UsageError

DAY = float(os.environ.get("ATOLL_TEST_DAY") or 86400)
"""The seconds of a day. A test with real nodes shortens it, and midnight is then at each multiple in Unix time."""
DAY_SLOTS = 96
WEEK_SLOTS = 7 * DAY_SLOTS
SLOT = DAY / DAY_SLOTS
"""The seconds in which attendance is counted: a quarter of an hour."""
MAX_LENGTH = 400

_NAMES = ("mondays", "tuesdays", "wednesdays", "thursdays", "fridays", "saturdays", "sundays")
_GROUPS = {"weekday": range(5), "weekend": range(5, 7), "daily": range(7)}
_EPOCH_WEEKDAY = 3
_TIME = r"(\d\d?)(?:[:.]([0-5]\d))?(am|pm|h)?"
_ZONE = re.compile(r"(?:^|[\s,])\(?([a-z_]+/[\w/+-]+|(?:utc|gmt)(?:[+-][\d:]+)?|[cew]et)\)?$", re.IGNORECASE)


@dataclass(frozen=True)
class Hours:
    """Hours that repeat each week. They follow the zone's daylight saving time."""

    text: str = ""
    """What the organiser has typed. It is empty if nothing was stated, and nodes are then expected at all times."""
    slots: frozenset[int] = frozenset(range(WEEK_SLOTS))
    """Counted from Monday at 00:00."""
    zone: tzinfo | None = None
    """None stands for this machine's."""

    def position(self, at: float) -> float:
        """Return a Unix time as the slots that local clocks have counted since a Monday at 00:00."""
        return (at + self.offset(at)) / SLOT + _EPOCH_WEEKDAY * DAY_SLOTS

    def offset(self, at: float) -> float:
        """Return the seconds by which local clocks are ahead of UTC at a Unix time."""
        if DAY != 86400:
            return 0.0
        offset = datetime.fromtimestamp(at, UTC).astimezone(self.zone).utcoffset()
        return offset.total_seconds() if offset else 0.0

    def describe(self) -> str:
        """Return words such as ``sat,sun (48 hours a week, in this machine's time zone)``."""
        zone = "" if self.zone else ", in this machine's time zone"
        return f"{self.text} ({24 * len(self.slots) / DAY_SLOTS:g} hours a week{zone})"


ALWAYS = Hours()


@lru_cache(maxsize=8)
def read_hours(text: str | None) -> Hours:
    """Read hours such as ``mon-fri 19-23; sat,sun Europe/Berlin``. Raises :class:`UsageError`."""
    text = " ".join((text or "").split())
    if text.lower() in ("", "always", "24/7"):
        return ALWAYS
    if len(text) > MAX_LENGTH:
        raise UsageError(f"--expected-hours: give at most {MAX_LENGTH} characters")
    named = _ZONE.search(text)
    rules = text[: named.start()] if named else text
    rules = re.sub(r" ?[-\u2013\u2014] ?| to ", "-", rules.lower())
    rules = re.sub(r" (?=[ap]m\b)", "", rules)
    rules = re.sub(r"(\d\w*),? and (?=[a-z])", r"\1;", rules)  # "18-23 and weekends" is two rules.
    slots = frozenset(slot for rule in rules.split(";") for slot in _slots_of(rule))
    if not slots:
        raise _unreadable(text)
    return Hours(text, slots, _zone_of(named[1]) if named else None)


def _slots_of(rule: str) -> set[int]:
    """Read days with their times, in either order. The kind of word that came first begins the next such group."""
    words = [word.rstrip(":") for word in rule.replace(",", " ").split() if word != "and"]
    groups: list[list[str]] = []
    for word in words:
        if not groups or _is_time(word) == _is_time(words[0]) != _is_time(groups[-1][-1]):
            groups.append([])
        groups[-1].append(word)
    slots: set[int] = set()
    for group in groups:
        day_words = [word for word in group if not _is_time(word)]
        days = [day for word in day_words for day in _days_of(word)]
        times = [slot for word in group if _is_time(word) for slot in _times_of(word)]
        if times and len(days) >= 7 and 1 < len(day_words) < 7:  # Such as "weekends, weekdays 18-23".
            raise UsageError(
                f"--expected-hours: in {rule.strip()[:40]!r}, it is unclear which days have these times; leave out the "
                "days, or separate them with a semicolon, as in 'weekends; weekdays 18-23'"
            )
        for day in days or range(7):
            slots.update((day * DAY_SLOTS + slot) % WEEK_SLOTS for slot in times or range(DAY_SLOTS))
    return slots


def _is_time(word: str) -> bool:
    return word[:1].isdigit()


def _days_of(word: str) -> range:
    if word.removesuffix("s") in _GROUPS:
        return _GROUPS[word.removesuffix("s")]
    parts = word.split("-")
    days = [day for part in parts for day, name in enumerate(_NAMES) if len(part) > 1 and name.startswith(part)]
    if len(days) != len(parts) or len(parts) > 2:
        raise _unreadable(word)
    return range(days[0], days[0] + (days[-1] - days[0]) % 7 + 1)


def _times_of(word: str) -> range:
    """Return the slots of a range. One that crosses midnight belongs to the day on which it starts."""
    match = re.fullmatch(f"{_TIME}-{_TIME}", word, re.ASCII)
    if match is None:
        raise _unreadable(word)
    start = _hour_of(*match.group(1, 2, 3))
    stop = _hour_of(*match.group(4, 5, 6))
    # In 6-11pm and 9am-5, the time without its half of the day is the nearer one.
    if match[6] in ("am", "pm") and not match[3] and start < 13:
        start = (stop - (stop - start) % 12) % 24
    if match[3] in ("am", "pm") and not match[6] and stop < 13:
        stop = (start + (stop - start) % 12) % 24
    if start == stop or start >= 24 or stop > 24:
        raise _unreadable(word)
    has_24_hour_clock = match[1].startswith("0") or match[4].startswith("0")
    if stop < start < 13 and not (has_24_hour_clock or match[3] or match[6]):
        raise UsageError(
            f"--expected-hours: {word!r} could end on the same day or the next; add am and pm, or write it like 09-17"
        )
    if stop < start:
        stop += 24
    first = round(start * DAY_SLOTS / 24)
    return range(first, max(round(stop * DAY_SLOTS / 24), first + 1))


def _hour_of(hours: str, minutes: str | None, half: str | None) -> float:
    hour = int(hours)
    if half == "am" and hour == 12:
        hour = 0
    if half == "pm" and hour < 12:
        hour += 12
    return hour + int(minutes or 0) / 60


def _zone_of(name: str) -> tzinfo:
    fixed = re.fullmatch(r"(?:utc|gmt)(?:([+-])(0?\d|1[0-4])(?::?([0-5]\d))?)?", name.lower())
    if fixed:
        offset = timedelta(hours=int(fixed[2] or 0), minutes=int(fixed[3] or 0))
        return timezone(-offset if fixed[1] == "-" else offset)
    for known in zoneinfo.available_timezones():
        if known.lower() == name.lower():
            return zoneinfo.ZoneInfo(known)
    raise UsageError(f"--expected-hours: {name[:40]!r} is not a time zone; name one such as Europe/Berlin or UTC+2")


def _unreadable(word: str) -> UsageError:
    return UsageError(
        f"--expected-hours: cannot read {word[:40]!r}; give days, times or both, and last a time zone, such as "
        "18:00-23:00 or 'mon-fri 19-23; sat,sun America/New_York'"
    )
