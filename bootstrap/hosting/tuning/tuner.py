"""Decides when a server applies the planner's advice under the owner's permission, and tells what it has done.

All that it remembers across a restart is in the run's phases, apart from the notes that it has told.
"""

import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

import msgspec

from atoll.bootstrap.monitor.advice import read_notes, write_notes
from atoll.bootstrap.monitor.server_traffic import read_limits, write_limits
from atoll.protocol.base.printable import printable
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.tables.tuning_section import CHOSEN_KEYS
from atoll.protocol.status.attendance.hours import DAY
from atoll.protocol.status.attendance.record import has_attendance
from atoll.protocol.status.phase_rows import phase_row

INTERVAL = DAY / 4
"""The seconds between two changes in a run of days."""
PARTS = 8
"""A shorter run may be changed after each of so many parts."""
FINEST = 0.01
"""Near the date, the interval is a quarter of the time left, but at least this share of the run."""
URGENT = 0.5
"""The share of the interval that a change waits if the date depends on it."""
LOOKS = 50
"""A run with a deadline is measured at least this often, or many new nodes could use up its budget unnoticed."""
MIN_PAUSE = 1.0
DATED_NOTE = "late"
"""The kind of note that is told again for a new date."""
FAILURES = 3
"""The organiser is notified after so many failed looks in a row, if they have lasted as long as an urgent wait."""

Failure = Literal["measurement", "planner", "change"]
"""What has failed. The texts cannot tell failures apart, because they hold figures that vary."""


@dataclass(frozen=True)
class Dates:
    """The Unix times at which a run began and should end."""

    since: float
    until: float

    @property
    def duration(self) -> float:
        return max(self.until - self.since, 0.0)

    def interval(self, now: float) -> float:
        """Return the usual seconds between two changes."""
        near_the_end = max((self.until - now) / 4, FINEST * self.duration)
        return min(INTERVAL, self.duration / PARTS, near_the_end)


class Note(msgspec.Struct, frozen=True):
    """Something that only the organiser can improve."""

    kind: str
    text: str


class Request(msgspec.Struct, frozen=True):
    """A change that was advised for the phase with this number."""

    phase: int
    values: dict[str, int | float | str]
    reason: str


class Outcome(msgspec.Struct, frozen=True):
    """What has become of a :class:`Request`. One that has failed may succeed later, unlike one that was refused."""

    status: Literal["applied", "failed", "refused"]
    message: str = ""


def adds_rounds(values: Mapping[str, int | float | str], manifest: Manifest) -> bool:
    """Return whether a change with these settings raises the budget's rounds."""
    return int(values.get("budget.rounds", 0)) > manifest.budget.rounds


class Tuner:
    """The tuning of one server.

    Args:
        folder: The server's state folder.
        server: Its peer id.
        newest: Returns the run's newest phase.
        apply: Makes a change.
        say: Prints a line.
        dates: The start and the deadline of a run that has one, or a function that returns the present ones.
        is_wanted: False if the organiser has turned the tuning off on this server.
        clock: Returns the Unix time.
    """

    def __init__(
        self,
        folder: Path,
        server: str,
        newest: Callable[[], Phase],
        apply: Callable[[Request], Awaitable[Outcome]],
        say: Callable[[str], None],
        *,
        dates: Dates | Callable[[], Dates | None] | None = None,
        is_wanted: bool = True,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._folder = folder
        self._server = server
        self._newest = newest
        self._apply = apply
        self._say = say
        self._given_dates = dates
        self._is_wanted = is_wanted
        self._clock = clock
        self._told_phases = {phase.id for phase in newest().line}
        self._notes = read_notes(folder)
        self._refused_in: bytes | None = None
        """The phase in which a change was beyond the permission. Only the budget is then tuned, to keep the date."""
        self._refused_at = 0.0
        """The Unix time of that. After an interval, the nodes may need a change that is allowed."""
        self._failed_at: list[float] = []
        """The Unix times of the failed looks since the last good one."""
        self._last_failure = ""
        self._share_changed_at = -math.inf

    @property
    def _dates(self) -> Dates | None:
        return self._given_dates() if callable(self._given_dates) else self._given_dates

    @property
    def is_active(self) -> bool:
        """Whether this server tunes the run."""
        return self._is_wanted and not self._newest().tuning_refusal(self._server, self._clock())

    @property
    def is_run_tuned(self) -> bool:
        """Whether this or another server tunes the run, so that the organiser need not."""
        phase = self._newest()
        permitted = phase.manifest.tuning.server
        if permitted == self._server:
            return self.is_active
        return not phase.tuning_refusal(permitted, self._clock())

    def pause(self, usual: float) -> float:
        """Return the seconds until the next look, which are at most ``usual``."""
        if self._dates is None or not self.is_active or self._has_finished:
            return usual
        return min(usual, max(self._dates.duration / LOOKS, self._seconds_to_wait(is_urgent=True), MIN_PAUSE))

    @property
    def _has_finished(self) -> bool:
        """Whether the date is so long past that the run has probably ended."""
        return self._dates is not None and self._clock() > self._dates.until + self._dates.duration / 2

    def plan_options(self) -> list[str]:
        """Return the options of ``atoll plan`` that make it advise what this server may do."""
        if not self.is_active:
            return []
        phase = self._newest()
        kept = set(phase.manifest.tuning.keep)
        if self._refused_in == phase.id and self._clock() < self._refused_at + self._interval():
            kept |= set(CHOSEN_KEYS) - {"budget.rounds"}
        options = [f"--keep={','.join(sorted(kept))}"] if kept else []
        if self._dates is not None:
            options.append(f"--until={datetime.fromtimestamp(self._dates.until, UTC).isoformat(timespec='seconds')}")
        if has_attendance(self._folder):
            options.append(f"--attendance={self._folder}")
        return options

    async def act(self, request: Request | None, notes: Sequence[Note] = (), *, is_urgent: bool = False) -> None:
        """Act on one measurement of the run. ``request`` is None if nothing should change."""
        if self.is_active:
            for note in notes:
                self.tell_once(self._with_date(note))
            if request is not None and request.phase == self._newest().number and self._is_due(request, is_urgent):
                await self._change(request)
            else:
                self.forget_failures()
        self._tell_end_of_permission()

    def offer_helper_share(self, share: float | None) -> bool:
        """Let the server's helper offer this share of its rate, if that is left to it. Return whether it has changed.

        The rate is the server's own, so this needs no permission. It is lowered at most once in an interval.
        """
        limits = read_limits(self._folder)
        if share is None or limits.helper_share in (None, share):
            return False
        is_lower = share < (limits.helper_share or 0)
        if is_lower and self._clock() < self._share_changed_at + self._interval():
            return False
        self._share_changed_at = self._clock()
        write_limits(self._folder, msgspec.structs.replace(limits, helper_share=share))
        if is_lower:
            self._say(f"The nodes connect directly, so the server now averages at {share:.0%} of its bandwidth limit.")
        else:
            self._say(f"The nodes need more help, so the server now averages at {share:.0%} of its bandwidth limit.")
        return True

    def note_failure(self, why: str, kind: Failure = "measurement") -> None:
        """Count a look that has failed. If that lasts, the organiser is told of each kind once in a phase."""
        if not self.is_active:
            return
        self._failed_at.append(self._clock())
        lasted = self._failed_at[-1] - self._failed_at[0]
        if len(self._failed_at) >= FAILURES and lasted >= URGENT * self._interval():
            risk = "" if self._dates is None else ", which may miss its deadline"
            text = f"The server keeps failing to tune the run{risk}: {why}."
            self.tell_once(Note(f"failure {kind} {self._newest().id.hex()[:8]}", text))

    def forget_failures(self) -> None:
        """Count a look that has not failed."""
        self._failed_at.clear()

    def _interval(self) -> float:
        return INTERVAL if self._dates is None else self._dates.interval(self._clock())

    def _is_due(self, request: Request, is_urgent: bool) -> bool:
        """An urgent rise of the budget never waits, because nodes that have returned could use it up meanwhile."""
        if is_urgent and adds_rounds(request.values, self._newest().manifest):
            return True
        return not self._seconds_to_wait(is_urgent)

    def _seconds_to_wait(self, is_urgent: bool) -> float:
        """Return the seconds until the next change may be made."""
        phase = self._newest()
        changed_at = [one.transition.time for one in phase.line if one.is_tuned and one.transition]
        if not changed_at:
            return 0.0
        interval = self._interval()
        if is_urgent:
            interval *= URGENT
        if self._dates is not None and phase.is_tuned:
            # The changes that the permission still allows must last until the date, which depends most on the last.
            ends = min(self._dates.until, phase.manifest.tuning.expires)
            interval = max(interval, (ends - changed_at[-1]) / (phase.changes_left + 1))
        return max(changed_at[-1] + interval - self._clock(), 0.0)

    async def _change(self, request: Request) -> None:
        phase = self._newest()
        outcome = await self._apply(request)
        if outcome.status == "applied":
            self._last_failure = ""
            self.forget_failures()
            return
        if outcome.status == "refused" and request.values.keys() != {"budget.rounds"}:
            self._refused_in = phase.id
            self._refused_at = self._clock()
        why = printable(outcome.message, 500)
        if why != self._last_failure:
            self._last_failure = why
            self._say(f"The server could not tune the run, and will try again: {why}")
        self.note_failure(why, "change")

    def tell_changes(self) -> None:
        """Print the changes that have been made since the last call."""
        for phase in self._newest().line:
            if phase.is_tuned and phase.id not in self._told_phases:
                self._told_phases.add(phase.id)
                self._say(f"Change {phase.number}: {phase_row(phase).summary}")

    def _tell_end_of_permission(self) -> None:
        phase = self._newest()
        if not self._is_wanted or phase.manifest.tuning.server != self._server:
            return
        if refusal := phase.tuning_refusal(self._server, self._clock()):
            text = f"The run no longer tunes itself, because {refusal}. `atoll run auto-tune` renews the permission."
            self.tell_once(Note(f"permission {phase.owners.id.hex()[:8]}", text))

    def _with_date(self, note: Note) -> Note:
        if note.kind != DATED_NOTE or self._dates is None:
            return note
        return Note(f"{note.kind} {self._dates.until:.0f}", note.text)

    def tell_once(self, note: Note) -> None:
        if note.kind not in self._notes:
            self._notes[note.kind] = note.text
            write_notes(self._folder, self._notes)
            self._say(note.text)
