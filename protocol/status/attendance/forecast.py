"""Forecasts a run's tokens from those that the same times of day have brought, with their standstills."""

import math
import statistics
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import tzinfo
from functools import lru_cache
from itertools import accumulate

from .hours import ALWAYS, DAY, DAY_SLOTS, SLOT, WEEK_SLOTS, Hours
from .record import KEPT_SLOTS, TokenRecord

DAYS = 7
"""The most days from which a time of day is forecast."""
HABIT_DAYS = 3
EARLY = DAY / 24
"""The seconds by which nodes may come or leave earlier or later than usual."""
MISSED = DAY / 12
"""The seconds of usual attendance that an ordinary standstill may take."""
IRREGULAR = 0.1
"""The attendance is irregular once a day has lacked this share of its usual time, and more than a slot."""
BAD_DAYS = 2.25
"""The bad days for which such a run leaves time before its date.

If one evening in five is missed, the last two are missed in 4 % of the runs, and the last three in under 1 %. The
further quarter allows for an evening that is short.
"""
EVENING = DAY / 4
"""Up to this length, a day's attendance can be missed as a whole, even if that has not happened yet."""
MAX_RESERVE = 0.25
"""The largest share of a run's tokens that is given up for that."""
MAX_WEEKS = 5000
CLOCK_CHANGE = 6 * DAY_SLOTS + DAY_SLOTS // 12
"""The slot that stands for the hour which daylight saving time skips or repeats: Sunday at 02:00."""


class _Week:
    """An amount for each slot of the local week, which repeats for ever."""

    def __init__(self, amounts: Sequence[float], hours: Hours) -> None:
        self.amounts = amounts
        self._hours = hours
        self._sums = [0.0, *accumulate(amounts)]

    def between(self, start: float, end: float) -> float:
        skipped = (self._hours.offset(end) - self._hours.offset(start)) / SLOT * self.amounts[CLOCK_CHANGE]
        return max(self._total_at(end) - self._total_at(start) - skipped, 0.0)

    def time_of(self, amount: float, start: float) -> float:
        if amount <= 0:
            return start
        if amount > MAX_WEEKS * self._sums[-1]:
            return math.inf
        shift = self._hours.offset(start + self._clock_seconds(amount, start)) - self._hours.offset(start)
        skipped = shift / SLOT * self.amounts[CLOCK_CHANGE]
        return start + max(self._clock_seconds(amount + skipped, start) - shift, 0.0)

    def _total_at(self, at: float) -> float:
        weeks, position = divmod(self._hours.position(at), WEEK_SLOTS)
        slot = int(position)
        return weeks * self._sums[-1] + self._sums[slot] + (position - slot) * self.amounts[slot]

    def _clock_seconds(self, amount: float, start: float) -> float:
        """Return the seconds that an amount takes if the clocks do not change."""
        # A rounding error must not put the end of one evening at the start of the next.
        weeks, rest = divmod(self._total_at(start) + amount - 1e-10 * self._sums[-1], self._sums[-1])
        slot = bisect_left(self._sums, rest or math.ulp(0.0)) - 1
        position = weeks * WEEK_SLOTS + slot + (rest - self._sums[slot]) / self.amounts[slot]
        return (position - self._hours.position(start)) * SLOT


class Attendance:
    """The usual week of a run. All times are Unix times. Making one takes milliseconds, and asking it microseconds.

    A time of the week is forecast by the same time on the last seven days. Times within the stated hours and those
    outside them are kept apart, so the hours decide until the record knows better. If the last week has repeated the
    one before it rather than its own days, only the same weekday counts.

    Args:
        record: The run's tokens. A standstill enters it only when it ends, so that a dead run never becomes usual.
        hours: The stated hours.
        speed: The tokens per second at expected times of which nothing is known. The default is the record's.
    """

    def __init__(self, record: TokenRecord | None = None, hours: Hours = ALWAYS, speed: float | None = None) -> None:
        record = record or TokenRecord()
        self.hours = hours
        self._round_seconds = record.interval
        past = _by_local_slot(record, hours)
        samples = _samples(past, hours)
        # The last day with training says how large the crowd is now, and the earlier ones when it comes.
        trained = [slot for slot, tokens in past.items() if tokens]
        lately = [slot for slot in trained if slot > trained[-1] - DAY_SLOTS]
        usual = sum(_mean([tokens for tokens in samples[slot % WEEK_SLOTS] if tokens]) for slot in lately)
        growth = sum(past[slot] for slot in lately) / usual if usual else 1.0
        if speed is None:
            speed = statistics.median([past[slot] for slot in lately] or [0.0]) / SLOT

        # A time that several days have left out is one at which the server is always off, or the run always paused.
        is_unseen_expected = bool(hours.text) or len({slot // DAY_SLOTS for slot in past}) < HABIT_DAYS
        amounts = []
        presence = []
        for slot, seen in enumerate(samples):
            if seen:
                is_usual = 2 * seen.count(0.0) < len(seen)
                amounts.append(growth * _mean(seen))
            else:
                is_usual = is_unseen_expected and slot in hours.slots
                amounts.append(speed * SLOT if is_usual else 0.0)
            presence.append(SLOT if is_usual else 0.0)
        self._tokens = _Week(amounts, hours)
        self._presence = _Week(presence, hours)
        best_day = max(sum(amounts[first : first + DAY_SLOTS]) for first in range(0, WEEK_SLOTS, DAY_SLOTS))
        self._daily_risk = _share_at_risk(past, samples) * best_day

    def reserve(self, tokens: float) -> float:
        """Return how many of the ``tokens`` that a run could have in all by its date it should not count on.

        Only nodes can finish a run, so one that needs its last evening is late whenever they stay away.
        """
        return min(BAD_DAYS * self._daily_risk, MAX_RESERVE * tokens)

    def tokens_between(self, start: float, end: float) -> float:
        return self._tokens.between(start, end)

    def time_of(self, tokens: float, start: float) -> float:
        """Return when so many tokens will have been trained since ``start``. It is infinite if none are expected."""
        return self._tokens.time_of(tokens, start)

    def usual_seconds(self, start: float, end: float) -> float:
        """Return for how long the run usually trains between two times."""
        return self._presence.between(start, end)

    def next_attendance(self, now: float) -> float:
        """Return when the run usually trains next. It is infinite if no time is usual."""
        return self._presence.time_of(SLOT / 1000, now)

    def is_ordinary(self, since: float, now: float) -> bool:
        """Return whether a standstill that began at ``since`` is a usual one. One that has missed an evening is not."""
        rest = now + EARLY - since - self.usual_seconds(since, now + EARLY)
        missed = self.usual_seconds(since, now) - self._round_seconds  # The nodes may have left during a long round.
        return rest > SLOT / 2 and missed <= MISSED and now - since < 7 * DAY

    def last_period(self, date: float) -> tuple[float, float]:
        """Return the start and the end of the last usual attendance before a date. It is cut to a day."""
        week_before = date - 7 * DAY
        usual = self.usual_seconds(week_before, date)
        if not usual:
            return date - DAY, date
        end = self._presence.time_of(usual, week_before)
        start = end - SLOT
        while end - start < DAY and self.usual_seconds(start - SLOT, start) > SLOT / 2:
            start -= SLOT
        return start, end

    def speeds(self, start: float, end: float) -> list[float]:
        """Return the expected tokens per second in each slot between two times, for at most a week."""
        first = int(self.hours.position(start))
        slots = range(first, max(int(self.hours.position(end)), first) + 1)
        return [self._tokens.amounts[slot % WEEK_SLOTS] / SLOT for slot in slots[:WEEK_SLOTS]]


def _by_local_slot(record: TokenRecord, hours: Hours) -> dict[int, float]:
    """Return the tokens of the slots that are complete, oldest first."""
    complete = sorted(slot for slot in record.slots if 0 <= slot < record.committed_at // SLOT)
    return {_local_slot(slot, hours.zone): record.slots[slot] for slot in complete}


@lru_cache(maxsize=2 * KEPT_SLOTS)
def _local_slot(slot: int, zone: tzinfo | None) -> int:
    return round(Hours(zone=zone).position(slot * SLOT))


def _samples(past: Mapping[int, float], hours: Hours) -> list[list[float]]:
    """Return for each slot of the week the tokens of the past slots that are like it."""
    kinds = [(slot % DAY_SLOTS, slot in hours.slots) for slot in range(WEEK_SLOTS)]
    by_kind: dict[tuple[int, bool], list[float]] = {}
    weekly: list[list[float]] = [[] for _ in range(WEEK_SLOTS)]
    for slot, tokens in past.items():
        by_kind.setdefault(kinds[slot % WEEK_SLOTS], []).append(tokens)
        weekly[slot % WEEK_SLOTS].append(tokens)
    recent = {kind: tokens[-DAYS:] for kind, tokens in by_kind.items()}
    daily = [recent.get(kind, []) for kind in kinds]
    if not _is_weekly(past, daily):
        return daily
    return [same_weekday or any_day for same_weekday, any_day in zip(weekly, daily, strict=True)]


def _share_at_risk(past: Mapping[int, float], samples: Sequence[Sequence[float]]) -> float:
    """Return the share of its attendance that a bad day lacks, or 0 if the nodes have always come as usual."""
    chances = [_mean([float(tokens > 0) for tokens in seen]) for seen in samples]
    usual: dict[int, float] = defaultdict(float)  # Both count slots, by day.
    lacking: dict[int, float] = defaultdict(float)
    for slot, tokens in past.items():
        usual[slot // DAY_SLOTS] += chances[slot % WEEK_SLOTS]
        if not tokens:
            lacking[slot // DAY_SLOTS] += chances[slot % WEEK_SLOTS]
    if not any(slots > max(IRREGULAR * usual[day], 1) for day, slots in lacking.items()):
        return 0.0
    return min(max(*lacking.values(), EVENING / SLOT) / max(usual.values()), 1.0)


def _is_weekly(past: Mapping[int, float], daily: Sequence[Sequence[float]]) -> bool:
    """Return whether the week before explains the last one clearly better than its median day does.

    Two days without nodes thus count as a weekly habit only when they begin to repeat.
    """
    last_week = list(past)[-WEEK_SLOTS:]
    compared = [slot for slot in last_week if slot - WEEK_SLOTS in past]
    weekly_error = sum(abs(past[slot] - past[slot - WEEK_SLOTS]) for slot in compared)
    daily_error = sum(abs(past[slot] - statistics.median(daily[slot % WEEK_SLOTS])) for slot in compared)
    chance = 0.01 * sum(past[slot] for slot in last_week)
    return daily_error > 2 * weekly_error + chance


def _mean(values: Sequence[float]) -> float:
    return sum(values) / len(values) if values else 0.0
