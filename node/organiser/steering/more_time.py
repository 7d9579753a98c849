"""Proposes ``atoll run extend --days``: the rounds that this time usually brings, and a later date."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING

from atoll.node.monitor.console import several
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.units import format_duration
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.rules.tables.tuning_section import DATE_PROTOCOL
from atoll.protocol.watch.attendance.outlook import Outlook
from atoll.protocol.watch.attendance.serving import DECAY_FROM, ask_outlook
from atoll.protocol.wire.ticket import format_time

from ..expiry import measure_pace
from .changes import Change, revise
from .extension import predict_end, step_seconds, with_end
from .permission import permission_for
from .proposal import RESTART, Proposal

if TYPE_CHECKING:
    from . import Steering


async def propose_more_time(steering: Steering, change: Change, seconds: float) -> Proposal:
    """Propose to train for so many seconds longer. It raises like :meth:`.Steering.extend`."""
    phase = await steering.look()
    current = phase.manifest
    outlook = await ask_outlook(steering.client.transport, steering.bootstrap())
    values = change.values(current)
    settings = revise(current, {key: value for key, value in values.items() if not key.startswith("data.")})

    until = None
    if outlook is not None and outlook.until is not None and settings.protocol >= DATE_PROTOCOL:
        now = steering.client.wall()
        is_over = phase.state == "stopped" or (outlook.end or math.inf) <= outlook.time
        until = round((now if is_over else max(outlook.until, now)) + seconds)
        change = _with_date(change, current, now, until)
    is_tuned = until is not None and outlook is not None and outlook.is_tuned
    if is_tuned and outlook is not None and not outlook.mean_speed:
        rounds = 0
        note = "the server fits the budget to the date once it has measured the run"
    else:
        round_seconds, basis = await _round_seconds(steering, phase, settings, outlook)
        rounds = math.ceil(seconds / round_seconds)
        note = f"{format_duration(seconds)} brings {several(rounds, 'round')} {basis}"

    proposal = await steering.extend(change, rounds=rounds)
    proposal.notes.append(note)
    proposal.warnings += _warnings(proposal)
    proposal.fields["until"] = until
    if until is not None:
        proposal.notes.append(f"the run's date moves to {format_time(until)}")
    return await with_end(steering, proposal, until if is_tuned else await predict_end(steering, proposal))


async def _round_seconds(
    steering: Steering, phase: Phase, settings: Manifest, outlook: Outlook | None
) -> tuple[float, str]:
    """Return the mean time for a round with the new settings, and what that rests on."""
    if outlook is not None and outlook.mean_speed and settings.round_tokens:
        return settings.round_tokens / outlook.mean_speed, "with the run's usual attendance"
    pace = await measure_pace(steering.client, phase)
    if pace is None:
        raise UsageError(
            "--days needs the run's pace, which neither its server nor a node knows now; try again while the run "
            "trains, give --tokens or --rounds, or move only the date by restarting your `atoll host` command "
            "with --until"
        )
    seconds = step_seconds(pace, phase.manifest, settings) * settings.round.fragments
    return seconds, "at the present pace, if the nodes never stop"


def _with_date(change: Change, current: Manifest, now: float, until: int) -> Change:
    """Add the date to a change. A server that tunes the run keeps the budget, and its permission grows with it."""
    permission = current.tuning
    given = change.values(current)
    words = [f"tuning.until={until}"]
    if permission.server and permission.expires > now:
        needed = permission_for(current, permission.server, now, until, None)
        lasting = [key for key in ("expires", "changes") if f"tuning.{key}" not in given]
        words += [f"tuning.{key}={max(needed[key], getattr(permission, key))}" for key in lasting]
    if "tuning.keep" in given:
        words.append(f"tuning.keep={','.join(given['tuning.keep'])}")
    return replace(change.with_words(*words), is_typed=False)


def _warnings(proposal: Proposal) -> list[str]:
    settings = proposal.scheduled()
    assert settings is not None
    warnings = []
    if "budget.rounds" in set(settings.tuning.keep) - set(proposal.phase.manifest.tuning.keep):
        warnings.append(
            f"no date is moved, because that needs protocol {DATE_PROTOCOL} and a server that names one. The budget is "
            "then fixed; to keep following a date, restart your `atoll host` command with --until instead"
        )
    if DECAY_FROM < float(settings.inner.get("schedule_done", 0)) < 1:
        warnings.append(f"the learning rate is decaying, and stays low for all that time; {RESTART}")
    rounds_left = settings.budget.rounds - proposal.outer_step / settings.round.fragments
    tokens = proposal.bases[0].tokens + rounds_left * settings.round_tokens
    if 0 < settings.tuning.max_tokens < tokens and settings.data.get("source") != "private":
        warnings.append(
            f"the run then has {tokens:,.0f} tokens, and its data suits {settings.tuning.max_tokens:,}; add --data"
        )
    return warnings
