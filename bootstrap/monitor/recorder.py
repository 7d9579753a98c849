"""Keeps a monitor's record of tokens, and the forecast from it."""

from pathlib import Path

from atoll.protocol.base.errors import UsageError
from atoll.protocol.status.attendance.forecast import Attendance
from atoll.protocol.status.attendance.hours import ALWAYS, DAY_SLOTS, Hours, read_hours
from atoll.protocol.status.attendance.record import TokenRecord, read_record, write_record


class Recorder:
    """The only writer of the record in ``folder``. Without a folder, the record stays in memory."""

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self._record = TokenRecord() if folder is None else read_record(folder)
        self._attendance: Attendance | None = None
        self._made_from: object = None

    def note(self, now: float, tokens: int, committed_at: float | None, *, is_running: bool, has_quorum: bool) -> None:
        """Do :meth:`.TokenRecord.note`, and save the record when that is due."""
        is_due = self._record.note(now, tokens, committed_at, is_running=is_running, has_quorum=has_quorum)
        if is_due and self._folder is not None:
            write_record(self._folder, self._record)

    def note_change(self, now: float) -> None:
        """Note that the run's settings have changed, which costs the round in flight."""
        self._record.changed_at = now

    def attendance(self, hours: str, speed: float | None) -> Attendance:
        """Return the forecast. ``speed`` is that of the recent rounds, which counts until a whole day is recorded."""
        if len(self._record.slots) > DAY_SLOTS:
            speed = None
        sources = hours, speed, next(reversed(self._record.slots), None)
        if self._attendance is None or sources != self._made_from:
            self._attendance = Attendance(self._record, _hours_or_always(hours), speed)
            self._made_from = sources
        return self._attendance


def _hours_or_always(text: str) -> Hours:
    try:
        return read_hours(text)
    except UsageError:  # The file is damaged, and `atoll host` writes it again at its start.
        return ALWAYS
