"""What a server stores for the forecast. Its monitor writes the tokens, and ``atoll host`` the date and the hours."""

import contextlib
import math
import os
from pathlib import Path
from typing import Annotated

import msgspec

from atoll.protocol.base.disk import replace_file

from .hours import DAY_SLOTS, SLOT, WEEK_SLOTS

RECORD_FILE = "attendance.json"
DATE_FILE = "date.json"
MAX_BYTES = 1 << 17
KEPT_SLOTS = 3 * WEEK_SLOTS
KEPT_SPANS = 64
UNWATCHED = max(2 * SLOT, 60.0)
"""After so many seconds without a note, the server was down."""

_Time = Annotated[float, msgspec.Meta(ge=0, le=2**35)]


class RunDate(msgspec.Struct, frozen=True):
    """What the organiser has stated."""

    until: _Time | None = None
    """The Unix time at which the run should end."""
    hours: str = ""
    """The value of ``--expected-hours``."""
    may_tune: bool = True
    """False after ``--no-auto-tune``."""
    signed: int = 0
    """The run's ``tuning.until`` when this was stated."""

    def in_force(self, signed: int) -> float | None:
        """Return the date of a run with this ``tuning.until``: the one that was stated or signed last."""
        return self.until if signed in (0, self.signed) else signed


class TokenRecord(msgspec.Struct):
    """The tokens that each quarter of an hour has brought in the last three weeks, over all phases."""

    slots: dict[int, Annotated[float, msgspec.Meta(ge=0, le=1e30)]] = {}
    """By Unix time divided by :data:`.hours.SLOT`. The time before the first commit, the owner's pauses, the
    rounds that changes cost and the server's outages are missing, because they say nothing about the volunteers."""
    tokens: int = 0
    committed_at: _Time = 0.0
    """The run's tokens and the Unix time at its newest commit."""
    interval: _Time = 0.0
    """The seconds in which the tokens of that commit were trained."""
    attended: list[tuple[_Time, _Time]] = []
    """The spans since that commit in which a quorum was present."""
    noted_at: _Time = 0.0
    watched_since: _Time = 0.0
    """The Unix time since which the run has been running and watched without a break."""
    changed_at: _Time = 0.0
    """The Unix time of the last change of the run's settings."""

    def note(self, now: float, tokens: int, committed_at: float | None, *, is_running: bool, has_quorum: bool) -> bool:
        """Note the newest commit, also if it is the same as before. Return whether it is time to save the record.

        Args:
            now: The Unix time.
            tokens: The run's tokens in all.
            committed_at: The Unix time of the commit, if there is one.
            is_running: False while the run is paused, stopped or finished.
            has_quorum: Whether enough nodes for a round are present.
        """
        is_new_slot = now // SLOT != self.noted_at // SLOT
        if not is_running or abs(now - self.noted_at) > UNWATCHED:
            self.watched_since = now
        elif has_quorum:
            is_continued = bool(self.attended) and self.attended[-1][1] == self.noted_at
            start = self.attended.pop()[0] if is_continued else self.noted_at
            self.attended = [*self.attended, (start, now)][-KEPT_SPANS:]
        self.noted_at = now
        if committed_at is not None and tokens != self.tokens:
            committed_at = min(max(committed_at, self.committed_at), now)
            if not self.tokens:
                self.watched_since = now
            self._add(max(tokens - self.tokens, 0), committed_at)  # A rewind takes tokens back.
            self.tokens = tokens
            self.committed_at = committed_at
        while len(self.slots) > KEPT_SLOTS:
            del self.slots[next(iter(self.slots))]
        return is_new_slot

    def with_commit(self, tokens: int, committed_at: float) -> TokenRecord:
        """Return a record that also has a newer commit, given by the run's tokens in all and its Unix time.

        A stored record is up to a slot old, so it may lack the commit that ends a night, and with it the whole night.
        """
        if committed_at <= self.committed_at:
            return self
        record = msgspec.structs.replace(self, slots=dict(self.slots), attended=list(self.attended))
        record.note(max(committed_at, self.noted_at), tokens, committed_at, is_running=True, has_quorum=True)
        return record

    def _add(self, tokens: int, end: float) -> None:
        """Spread a commit's tokens over the time in which they were trained, and record a standstill before that."""
        spans = [(start, min(stop, end)) for start, stop in self.attended if start < min(stop, end)] or [(end - 1, end)]
        self.attended = [(max(start, end), stop) for start, stop in self.attended if stop > end]
        self.interval = sum(stop - start for start, stop in spans)
        first = max(int(self.committed_at // SLOT), math.ceil(self.watched_since / SLOT))
        for slot in range(first, int(end // SLOT) + 1)[-KEPT_SLOTS:]:
            seconds = sum(max(min(stop, (slot + 1) * SLOT) - max(start, slot * SLOT), 0.0) for start, stop in spans)
            if seconds and self.committed_at < self.watched_since:
                continue  # The tokens may be those of days.
            if seconds and self._may_omit(slot):
                continue
            self.slots[slot] = self.slots.get(slot, 0.0) + tokens * seconds / self.interval
        # The slots at both ends would have only a part of their tokens.
        if self._may_omit(begun := int(self.committed_at // SLOT)):
            self.slots.pop(begun, None)
        if self._may_omit(int(end // SLOT)):
            self.watched_since = max(self.watched_since, end)

    def _may_omit(self, slot: int) -> bool:
        """Return whether a change has cost a round since the last commit, and the last week can stand in for a slot.

        The lost round would look like a smaller crowd, but a time that no day has recorded would look idle.
        """
        earlier_days = range(slot - WEEK_SLOTS, slot, DAY_SLOTS)
        return self.committed_at < self.changed_at and any(earlier in self.slots for earlier in earlier_days)


def has_attendance(folder: Path) -> bool:
    return any(os.path.exists(folder / name) for name in (RECORD_FILE, DATE_FILE))


def read_record(folder: Path) -> TokenRecord:
    """Return the stored record, or an empty one if the file is missing or damaged."""
    return _read(folder / RECORD_FILE, TokenRecord)


def write_record(folder: Path, record: TokenRecord) -> None:
    """Store the record. If the disk fails, the forecast rests on the older one."""
    with contextlib.suppress(OSError):
        replace_file(folder / RECORD_FILE, msgspec.json.encode(record))


def read_date(folder: Path) -> RunDate:
    """Return what the organiser has stated, which is nothing if the file is missing or damaged."""
    return _read(folder / DATE_FILE, RunDate)


def write_date(folder: Path, date: RunDate) -> None:
    with contextlib.suppress(OSError):
        replace_file(folder / DATE_FILE, msgspec.json.encode(date))


def _read[Stored](path: Path, kind: type[Stored]) -> Stored:
    with contextlib.suppress(OSError, ValueError, msgspec.DecodeError), path.open("rb") as file:
        return msgspec.json.decode(file.read(MAX_BYTES), type=kind)
    return kind()
