"""Sets up a server's automatic tuning: the permission in a new manifest, the run's date, and what is said of both."""

import contextlib
import shlex
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from atoll.organiser.drafts.data_checks import epoch_of
from atoll.organiser.planning.dates import Deadline, format_date, is_time_alone
from atoll.organiser.steering.permission import permission_for
from atoll.protocol.base.errors import AtollError, UsageError
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.tables.tuning_section import KEPT_KEYS
from atoll.protocol.status.attendance.record import RunDate

from ..folder import Settings
from ..options import DateOptions

NEARLY_ALL = 0.95
"""A budget with this share of the tokens that the data allows cannot grow to fill the time."""


def refusal(obstacle: str) -> UsageError:
    return UsageError(f"--auto-tune: a server cannot tune a run with {obstacle}; leave out one of them")


def with_permission(
    manifest: Manifest, server: str, until: float | None, given: Mapping[str, Any], *, has_budget: bool
) -> Manifest:
    """Return a new run's manifest with the permission for its server.

    Args:
        manifest: The complete manifest, whose data is pinned.
        server: The server's peer id.
        until: The run's date, if it has one.
        given: The settings that the organiser has given, by key. The server leaves them alone.
        has_budget: Whether the organiser has given the tokens or the epochs.
    """
    epoch = None
    with contextlib.suppress(AtollError):
        epoch = epoch_of(manifest)
    fields = permission_for(manifest, server, time.time(), until, epoch.tokens if epoch else None)
    fields |= {key.removeprefix("tuning."): value for key, value in given.items() if key.startswith("tuning.")}
    kept = {*given, *manifest.tuning.keep, *fields.get("keep", ()), *(["budget.rounds"] if has_budget else [])}
    return manifest.replace(tuning=fields | {"keep": [key for key in KEPT_KEYS if key in kept]})


def adopt_signed_date(settings: Settings, newest: Manifest) -> None:
    """Take over a date that the owner has signed since the last start."""
    settings.until = RunDate(settings.until, signed=settings.signed_until).in_force(newest.tuning.until)
    settings.signed_until = newest.tuning.until


def move_date(settings: Settings, given: DateOptions) -> bool:
    """Apply ``--days`` or ``--until`` to a run that exists, and return whether its date has moved.

    A command line that is merely repeated moves nothing, although ``--days`` counts from now.
    """
    first = None if settings.planned is None else settings.planned.date
    counts_from_now = given.days is not None or is_time_alone(given.until or "")
    is_repeated = given == (settings.moved_by or first) or (given == first and counts_from_now)
    if given.is_empty or is_repeated:
        return False
    deadline = Deadline.read(given.days, given.until)
    assert deadline is not None
    settings.until = deadline.at
    settings.moved_by = given
    return True


@dataclass(frozen=True)
class TuningStatus:
    """Whether a server that is starting will tune its run.

    Args:
        phase: The newest phase.
        server: The server's peer id.
        until: The run's date, if it has one.
        option: The value of ``--auto-tune``, if it was ever given.
    """

    phase: Phase
    server: str
    until: float | None
    option: bool | None

    @property
    def is_active(self) -> bool:
        return self.option is not False and not self.phase.tuning_refusal(self.server, time.time())

    @property
    def obstacle(self) -> str:
        return self.phase.manifest.tuning_obstacle

    def _aim(self, until: float) -> str:
        """Return what the server can promise of the date, as the rest of a sentence."""
        manifest = self.phase.manifest
        date = format_date(until)
        if until < time.time():
            return f". Its deadline, {date}, has passed"
        rounds_left = manifest.budget.rounds - self.phase.outer_step / manifest.round.fragments
        # The budget was rounded to whole rounds.
        tokens = manifest.start.tokens + (rounds_left + 1) * manifest.round_tokens
        if tokens >= NEARLY_ALL * manifest.tuning.max_tokens:
            return f". The data allows no larger budget, so the run ends when that is trained, even long before {date}"
        return f", and ends it at {date}, unless its data is used up sooner"

    def blocks(self, address: str, key: str, *, is_brief: bool = False) -> list[list[str]]:
        """Return paragraphs for the terminal, each a sentence that commands may follow. ``key`` is quoted."""
        permission = self.phase.manifest.tuning
        command = f"atoll run auto-tune {address} --key {key}"
        renewal = f"{command} --server {self.server}"
        if self.until is not None:
            renewal += f" --until {shlex.quote(format_date(self.until + 59))}"  # It is rounded down to minutes.
        if not self.is_active:
            is_wanted = self.option or (self.option is None and self.until is not None and self.until > time.time())
            if is_wanted and self.obstacle:
                return [[f"A server cannot tune a run with {self.obstacle}, so this one may miss its deadline."]]
            return [["This server may not tune the run. To let it, the organiser signs:", renewal]] if is_wanted else []

        has_date = self.until is not None and "budget.rounds" not in permission.keep
        aim = self._aim(self.until or 0) if has_date else ""
        kept = f" It keeps {', '.join(permission.keep)}." if permission.keep else ""
        blocks = [[f"The server tunes the run by itself{aim}.{kept} To withdraw that permission:", f"{command} --off"]]
        if is_brief:
            blocks = [[f"The server tunes the run by itself{aim}."]] if aim else []
        if self.until is not None and not has_date:
            others = ",".join(name for name in permission.keep if name != "budget.rounds")
            release = f"atoll run set {address} --key {key} tuning.keep={others}"
            blocks.append(
                ["You have set the budget, so the run does not follow its deadline. To change that:", release]
            )
        if self.until is not None and self.until > permission.expires:
            ends = f"The permission ends at {format_date(permission.expires)}, before the run's deadline."
            blocks.append([f"{ends} The run then goes on with its last settings, unless the organiser signs:", renewal])
        return blocks
