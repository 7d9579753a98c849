"""Turns conditions into alerts that begin and end, at a rate that no flapping or lying can raise."""

import contextlib
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from atoll.protocol.base.disk import replace_file
from atoll.protocol.status.view.judgements import is_resting, state_of

from ..view import OpenAlert
from .conditions import CONDITIONS, DAY, MINUTE, UNKNOWN, Facts, Finding

FILE = "alerts.json"
MAX_BYTES = 1 << 20
QUIET = 5 * MINUTE
"""The seconds for which a condition must be gone before its alert ends, and the least between two of its messages."""
BACKOFF = 4
"""Each earlier alert of a kind in the last day multiplies :data:`QUIET` by this, so a day has at most five of them."""
SUMMARY_EVERY = DAY
MAX_SUBJECTS = 1000
MAX_NEWS = 5000
"""This is more than a run has phases."""


class Change(NamedTuple):
    """An alert has begun or has a new subject. Without a finding, it has ended."""

    kind: str
    finding: Finding | None


class _Alert(msgspec.Struct):
    """What the organiser has been told about one kind."""

    is_open: bool = False
    told_at: list[float] = []
    """The times of the last day's messages that said that it holds."""
    subjects: list[str] = []


class _Told(msgspec.Struct):
    alerts: dict[str, _Alert] = {}
    summary_at: float | None = None
    news: list[str] = []
    """The keys of the things that are told once."""


class Alerts:
    """The alerts of one monitor.

    Args:
        folder: Where to remember what the organiser has been told, so that a restart repeats nothing.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._path = None if folder is None else folder / FILE
        self._told = _read(self._path)
        self._findings: dict[str, Finding] = {}
        self._since: dict[str, tuple[bool, float]] = {}
        """For each kind that can be judged, whether its condition holds, and since when."""
        self._excused_at: float | None = None

    @property
    def rows(self) -> list[OpenAlert]:
        """The open alerts whose conditions still hold."""
        return [
            OpenAlert(kind, CONDITIONS[kind].title, finding.text, finding.command)
            for kind, finding in self._findings.items()
            if self._alert(kind).is_open
        ]

    def update(self, facts: Facts) -> list[Change]:
        """Judge all conditions, and return what the organiser should be told."""
        if self._excused_at is None:
            self._excused_at = facts.view.last_step_time or facts.now
        is_new_run = state_of(facts.view) == "waiting" and not facts.view.outer_step
        if is_new_run or is_resting(facts.view) or any(CONDITIONS[row.kind].stops_training for row in self.rows):
            self._excused_at = facts.now
        facts = replace(facts, excused_at=self._excused_at)

        changes = []
        self._findings = {}
        for kind, condition in CONDITIONS.items():
            judgement = condition.judge(facts)
            if judgement is UNKNOWN:
                self._since.pop(kind, None)
                continue
            if judgement is not None:
                self._findings[kind] = judgement
            if self._is_news(kind, judgement, facts.now):
                self._note(kind, judgement, facts.now)
                changes.append(Change(kind, judgement))
        if changes:
            self._save()
        return changes

    def _alert(self, kind: str) -> _Alert:
        return self._told.alerts.setdefault(kind, _Alert())

    def _is_news(self, kind: str, finding: Finding | None, now: float) -> bool:
        holds = finding is not None
        if kind not in self._since or self._since[kind][0] != holds:
            self._since[kind] = holds, now
        lasted = now - self._since[kind][1]
        alert = self._alert(kind)
        if not alert.is_open:
            return holds and lasted >= CONDITIONS[kind].patience
        # The times are those of the last message, or else the wait would shrink while a condition flaps.
        quiet: float = QUIET * BACKOFF ** max(len(alert.told_at) - 1, 0)
        if finding is None:
            return lasted >= quiet
        has_new_subject = not finding.subjects.issubset(alert.subjects)
        return has_new_subject and now - max(alert.told_at, default=0.0) >= quiet

    def _note(self, kind: str, finding: Finding | None, now: float) -> None:
        alert = self._alert(kind)
        alert.is_open = finding is not None
        if finding is None:
            alert.subjects = []
            return
        alert.told_at = [*(time for time in alert.told_at if time > now - DAY), now]
        earlier = [subject for subject in alert.subjects if subject not in finding.subjects]
        alert.subjects = [*earlier[-MAX_SUBJECTS:], *sorted(finding.subjects)]

    def take_summary(self, now: float) -> bool:
        """Return whether the daily summary is due, and if so count it as sent. None is due after the run's end."""
        last = self._told.summary_at
        if self._alert("finished").is_open or (last is not None and 0 <= now - last < SUMMARY_EVERY):
            return False
        self._told.summary_at = now
        self._save()
        return last is not None

    def take_news(self, keys: Iterable[str]) -> list[str]:
        """Return those of the keys that the organiser has not been told of, and count them as told."""
        news = [key for key in keys if key not in self._told.news]
        if news:
            self._told.news = [*self._told.news, *news][-MAX_NEWS:]
            self._save()
        return news

    def _save(self) -> None:
        if self._path is not None:
            with contextlib.suppress(OSError):  # A full disk is one of the things that the organiser must hear of.
                replace_file(self._path, msgspec.json.encode(self._told))


def _read(path: Path | None) -> _Told:
    if path is not None:
        with contextlib.suppress(OSError, ValueError, msgspec.DecodeError), path.open("rb") as file:
            return msgspec.json.decode(file.read(MAX_BYTES), type=_Told)
    return _Told()
