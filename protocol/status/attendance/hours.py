"""The local week, and the hours in it at which a volunteer trains or an organiser expects nodes."""

import os
import re
import zoneinfo
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone, tzinfo
from functools import cached_property, lru_cache

from atoll.protocol.base.errors import UsageError

DAY = float(os.environ.get("ATOLL_TEST_DAY") or 86400)
"""The seconds of a day. A test with real nodes shortens it, and midnight is then at each multiple in Unix time."""
DAY_SLOTS = 96
WEEK_SLOTS = 7 * DAY_SLOTS
SLOT = DAY / DAY_SLOTS
"""The seconds in which attendance is counted: a quarter of an hour."""
MAX_LENGTH = 400
MAX_NODE_LENGTH = 20_000
"""The limit for a node's own hours. It has room for a list of each minute of a day."""

_NAMES = ("mondays", "tuesdays", "wednesdays", "thursdays", "fridays", "saturdays", "sundays")
_GROUPS = {"weekday": range(5), "weekend": range(5, 7), "daily": range(7)}
_EPOCH_WEEKDAY = 3
_HOUR_MINUTES = 60
_DAY_MINUTES = 24 * _HOUR_MINUTES
_WEEK_MINUTES = 7 * _DAY_MINUTES
_SLOT_MINUTES = _DAY_MINUTES // DAY_SLOTS
_TIME = r"(\d\d?)(?:[:.]([0-5]\d))?(am|pm|h)?"
_PLAIN_RANGE = re.compile(r"\d\d?(:\d\d)?-\d\d?(:\d\d)?")
_ZONE = re.compile(r"(?:^|[\s,])\(?([a-z_]+/[\w/+-]+|(?:utc|gmt)(?:[+-][\d:]+)?|[cew]et)\)?$", re.IGNORECASE)


@dataclass(frozen=True)
class Hours:
    """Hours that repeat each week. They follow the zone's daylight saving time."""

    text: str = ""
    """What the user has typed. It is empty if nothing was stated, which means all times."""
    spans: frozenset[range] = frozenset([range(_WEEK_MINUTES)])
    """Minutes since Monday at 00:00. A span that starts on Sunday can reach into the next week."""
    zone: tzinfo | None = None
    """None stands for this machine's."""
    doubts: tuple[str, ...] = ()
    """For each range that may have been meant differently, a warning that says how it was read."""

    @cached_property
    def slots(self) -> frozenset[int]:
        """The spans rounded to slots, counted from Monday at 00:00. Each has at least one."""
        slots: set[int] = set()
        for span in self.spans:
            first = round(span.start / _SLOT_MINUTES)
            stop = max(round(span.stop / _SLOT_MINUTES), first + 1)
            slots.update(slot % WEEK_SLOTS for slot in range(first, stop))
        return frozenset(slots)

    def includes(self, weekday: int, hour: int, minute: int) -> bool:
        """Return whether a reading of the zone's clock is within these hours. Monday is day 0."""
        at = weekday * _DAY_MINUTES + hour * _HOUR_MINUTES + minute
        return any(at in span or at + _WEEK_MINUTES in span for span in self.spans)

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
def read_hours(text: str | None, flag: str = "--expected-hours", max_length: int = MAX_LENGTH) -> Hours:
    """Read hours such as ``mon-fri 19-23; sat,sun Europe/Berlin``. Raises :class:`UsageError`, which names ``flag``."""
    text = " ".join((text or "").split())
    if text.lower() in ("", "always", "24/7"):
        return ALWAYS
    if len(text) > max_length:
        raise UsageError(f"{flag}: give at most {max_length} characters")
    try:
        return _hours_of(text)
    except UsageError as error:
        raise UsageError(f"{flag}: {error}") from None


def read_node_hours(text: str | None) -> Hours:
    """Read the value of ``--hours``. Raises :class:`UsageError`."""
    return read_hours(text, "--hours", MAX_NODE_LENGTH)


def _hours_of(text: str) -> Hours:
    named = _ZONE.search(text)
    rules = _normalised(text[: named.start()] if named else text)
    doubts: list[str] = []
    spans = frozenset(span for rule in rules.split(";") for span in _spans_of(rule, doubts))
    if not spans:
        raise _unreadable(text)
    return Hours(text, spans, _zone_of(named[1]) if named else None, tuple(dict.fromkeys(doubts)))


def _normalised(rules: str) -> str:
    """Return the rules in lower case, with each range as one word."""
    compact = rules.replace(" ", "")
    if all(_PLAIN_RANGE.fullmatch(part) for part in compact.split(",")):  # Spaces mean nothing in "22 : 00 - 7".
        return compact
    rules = re.sub(r" ?[-\u2013\u2014] ?| to ", "-", rules.lower())
    rules = re.sub(r" (?=[ap]m\b)", "", rules)
    return re.sub(r"(\d\w*),? and (?=[a-z])", r"\1;", rules)  # "18-23 and weekends" is two rules.


def _spans_of(rule: str, doubts: list[str]) -> set[range]:
    """Read days with their times, in either order. The kind of word that came first begins the next such group."""
    words = [word.rstrip(":") for word in rule.replace(",", " ").split() if word != "and"]
    groups: list[list[str]] = []
    for word in words:
        if not groups or _is_time(word) == _is_time(words[0]) != _is_time(groups[-1][-1]):
            groups.append([])
        groups[-1].append(word)
    spans: set[range] = set()
    for group in groups:
        day_words = [word for word in group if not _is_time(word)]
        days = [day for word in day_words for day in _days_of(word)]
        times = {_times_of(word, doubts) for word in group if _is_time(word)}
        if times and len(days) >= 7 and 1 < len(day_words) < 7:  # Such as "weekends, weekdays 18-23".
            raise UsageError(
                f"in {rule.strip()[:40]!r}, it is unclear which days have these times; leave out the days, or "
                "separate them with a semicolon, as in 'weekends; weekdays 18-23'"
            )
        for day in set(days) or range(7):
            midnight = day % 7 * _DAY_MINUTES
            spans.update(range(midnight + span.start, midnight + span.stop) for span in times or [range(_DAY_MINUTES)])
    return spans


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


def _times_of(word: str, doubts: list[str]) -> range:
    """Return the minutes of a range, and note any doubt. One that crosses midnight belongs to its first day."""
    match = re.fullmatch(f"{_TIME}-{_TIME}", word, re.ASCII)
    if match is None:
        raise _unreadable(word)
    start = _minute_of(*match.group(1, 2, 3))
    stop = _minute_of(*match.group(4, 5, 6))
    half_day = 12 * _HOUR_MINUTES
    one_pm = 13 * _HOUR_MINUTES
    # In 6-11pm and 9am-5, the time without its half of the day is the nearer one.
    if match[6] in ("am", "pm") and not match[3] and start < one_pm:
        start = (stop - (stop - start) % half_day) % _DAY_MINUTES
    if match[3] in ("am", "pm") and not match[6] and stop < one_pm:
        stop = (start + (stop - start) % half_day) % _DAY_MINUTES
    if start == stop or start >= _DAY_MINUTES or stop > _DAY_MINUTES:
        raise _unreadable(word)
    if start < stop:
        return range(start, stop)
    span = range(start, stop + _DAY_MINUTES)
    has_24_hour_clock = match[1].startswith("0") or match[4].startswith("0")
    if start < one_pm and not (has_24_hour_clock or match[3] or match[6]):
        doubts.append(
            f"{word!r} is read as {_clock(start)} until {_clock(stop)} on the next day, which is "
            f"{len(span) / _HOUR_MINUTES:.3g} hours; to be clear, add am and pm, as in 9am-5pm or 10pm-7am"
        )
    return span


def _minute_of(hours: str, minutes: str | None, half: str | None) -> int:
    hour = int(hours)
    if half == "am" and hour == 12:
        hour = 0
    if half == "pm" and hour < 12:
        hour += 12
    return hour * _HOUR_MINUTES + int(minutes or 0)


def _clock(minute: int) -> str:
    return f"{minute // _HOUR_MINUTES:02}:{minute % _HOUR_MINUTES:02}"


def _zone_of(name: str) -> tzinfo:
    fixed = re.fullmatch(r"(?:utc|gmt)(?:([+-])(0?\d|1[0-4])(?::?([0-5]\d))?)?", name.lower())
    if fixed:
        offset = timedelta(hours=int(fixed[2] or 0), minutes=int(fixed[3] or 0))
        return timezone(-offset if fixed[1] == "-" else offset)
    for known in zoneinfo.available_timezones():
        if known.lower() == name.lower():
            return zoneinfo.ZoneInfo(known)
    raise UsageError(f"{name[:40]!r} is not a time zone; specify one such as Europe/Berlin or UTC+2")


def _unreadable(word: str) -> UsageError:
    return UsageError(
        f"cannot read {word[:40]!r}; give days, times or both, and last a time zone, such as "
        "22:00-07:00 or 'mon-fri 19-23; sat,sun America/New_York'"
    )
