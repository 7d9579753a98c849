"""Proposes ``atoll run extend --days``: the rounds that this time usually brings, and a later date.

The date and the pace are unsigned answers, so what the owner has signed before bounds them.
"""

import asyncio
import math
from dataclasses import replace

from atoll.node.models.data_config import DataConfig
from atoll.organiser.expiry import MAX_PREDICTED, measure_pace
from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.base.units import format_duration, several
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import Phase
from atoll.protocol.watch.outlook import Outlook
from atoll.protocol.wire.ticket import format_time

from .changes import Change, revise
from .extension import predict_end, step_seconds, with_end
from .live_run import Steering
from .permission import POLL_EVERY, describe_permission, permission_for
from .proposal import Proposal

MAX_GROWTH = 16
"""The factor by which a stated pace may multiply the owner's last budget, unless ``tuning.max_tokens`` allows more."""


async def propose_more_time(steering: Steering, change: Change, seconds: float) -> Proposal:
    """Propose to train for so many seconds longer. It raises like :meth:`.Steering.extend`."""
    phase = await steering.look()
    current = await steering.proposer.current(change)
    outlook = await _outlook_of(steering, phase)
    values = change.values(current)
    settings = revise(current, {key: value for key, value in values.items() if not key.startswith("data.")})

    now = steering.client.wall()
    until = None
    date_notes = []
    # A budget that the owner has fixed replaces the date.
    may_have_date = "budget.rounds" not in current.tuning.keep
    if outlook is not None and outlook.until is not None and may_have_date:
        _check_date(outlook.until, current, now)
        is_over = phase.state == "stopped" or (outlook.end or math.inf) <= outlook.time
        until = round((now if is_over else max(outlook.until, now)) + seconds)
        change = _with_date(change, current, now, until, seconds)
        date_notes.append(
            f"the run's deadline moves to {format_time(until)}; "
            f"its server states that it was {format_time(outlook.until)}"
        )
    warnings = []
    is_tuned = until is not None and outlook is not None and outlook.is_tuned
    if is_tuned and outlook is not None and not outlook.mean_speed:
        rounds = 0
        note = "the server fits the budget to the deadline once it has measured the run"
    else:
        round_seconds, basis = await _round_seconds(steering, phase, settings, outlook)
        most = _most_rounds(phase, settings)
        if seconds > most * round_seconds:
            rounds = most
            note = f"{format_duration(seconds)} brings more than {several(most, 'round')} {basis}"
            warnings.append(
                f"the pace is unsigned, and may not raise the budget that you last signed more than {MAX_GROWTH}-fold, "
                f"so only {most:,} rounds are added. If the pace is right, add more with --rounds or --tokens"
            )
        else:
            rounds = math.ceil(seconds / round_seconds)
            note = f"{format_duration(seconds)} brings {several(rounds, 'round')} {basis}"

    proposal = await steering.extend(change, rounds=rounds)
    assert proposal.settings is not None
    proposal.notes += [note, *date_notes]
    proposal.warnings += [*warnings, *_warnings(proposal)]
    proposal.fields["until"] = until
    if proposal.settings.tuning.expires > current.tuning.expires:
        proposal.notes.append(f"the server {describe_permission(proposal.settings)}")
    return await with_end(steering, proposal, until if is_tuned else await predict_end(steering, proposal))


async def _outlook_of(steering: Steering, phase: Phase) -> Outlook | None:
    """Return the server's outlook for this phase. Just after a change it still has the old date, so wait for it."""
    transport = steering.client.transport
    deadline = transport.now() + steering.timeout
    while (outlook := await steering.client.outlook()) is not None and outlook.phase != phase.number:
        if transport.now() >= deadline:
            raise NetworkError(
                f"the server states its deadline and pace for change {outlook.phase} of the run, and the newest is "
                f"change {phase.number}; try again in a minute, or give --tokens or --rounds"
            )
        await asyncio.sleep(POLL_EVERY)
    return outlook


def _has_permission(manifest: Manifest, now: float) -> bool:
    return bool(manifest.tuning.server) and manifest.tuning.expires > now


def _check_date(stated: float, current: Manifest, now: float) -> None:
    """Raise :class:`UsageError` if the date that a server states is later than the owner's signature allows.

    A restart of the server can move the date without a signature, so it need not be the signed one.
    """
    if _has_permission(current, now):
        latest = max(current.tuning.until, current.tuning.expires)
        remedy = "first renew the permission with `atoll run auto-tune ADDRESS --key owner.key --until DATE`"
    else:  # The date then gives the server no power.
        latest = max(current.tuning.until, round(now + MAX_PREDICTED))
        remedy = "first sign it with `atoll run set ADDRESS --key owner.key tuning.until=UNIX_TIME`"
    if stated > latest:
        raise UsageError(
            f"the server states that the run's deadline is {format_time(stated)}, but what you have signed supports "
            f"none after {format_time(latest)}. If you have moved the deadline, {remedy}. Otherwise the server may be "
            "stolen; --tokens and --rounds do not depend on it"
        )


def _most_rounds(phase: Phase, settings: Manifest) -> int:
    """Return the most rounds of the new settings that an unsigned pace may add."""
    signed = phase.owners.manifest
    if not (signed.round_tokens and settings.round_tokens):
        return (MAX_GROWTH - 1) * signed.budget.rounds
    tokens = signed.budget.rounds * signed.round_tokens
    most_tokens = max(MAX_GROWTH * tokens, signed.tuning.max_tokens)
    return math.ceil((most_tokens - tokens) / settings.round_tokens)


async def _round_seconds(
    steering: Steering, phase: Phase, settings: Manifest, outlook: Outlook | None
) -> tuple[float, str]:
    """Return the mean time for a round with the new settings, and what that rests on."""
    if outlook is not None and outlook.mean_speed and settings.round_tokens:
        return settings.round_tokens / outlook.mean_speed, "with the usual attendance that the server states"
    pace = await measure_pace(steering.client, phase)
    if pace is None:
        raise UsageError(
            "--days needs the run's pace, which neither its server nor a node knows now; try again while the run "
            "trains, give --tokens or --rounds, or move only the deadline by restarting your `atoll host` command "
            "with --until"
        )
    seconds = step_seconds(pace, phase.manifest, settings) * settings.round.fragments
    return seconds, "at the present pace, if the nodes never stop"


def _with_date(change: Change, current: Manifest, now: float, until: int, seconds: float) -> Change:
    """Add the date to a change. A server that tunes the run keeps the budget, and its permission grows with it."""
    permission = current.tuning
    given = change.values(current)
    words = [f"tuning.until={until}"]
    if _has_permission(current, now):
        needed = permission_for(current, permission.server, now, until, None)
        # Otherwise a server that always states the latest date would gain half of its time with each extension.
        earned = permission_for(current, permission.server, now, now + seconds, None)["expires"] - int(now)
        needed["expires"] = min(needed["expires"], max(permission.until, permission.expires) + earned)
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
            "no deadline is moved, because no server specifies one. The budget is then fixed; to keep following a "
            "deadline, restart your `atoll host` command with --until instead"
        )
    signed_date = proposal.phase.manifest.tuning.until
    if settings.tuning.until < signed_date:
        warnings.append(
            f"the new deadline is earlier than the one that you signed, {format_time(signed_date)}. That is right only "
            "if you have stopped the run or moved its deadline since, or if it has ended early"
        )
    rounds_left = settings.budget.rounds - proposal.outer_step / settings.round.fragments
    tokens = proposal.bases[0].tokens + rounds_left * settings.round_tokens
    has_warned = any("memorises" in warning for warning in proposal.warnings)
    is_private = DataConfig.from_table(settings.data).source == "private"
    if 0 < settings.tuning.max_tokens < tokens and not (has_warned or is_private):
        total = tokens * proposal.fill
        suited = settings.tuning.max_tokens * proposal.fill
        warnings.append(f"the run then has {total:,.0f} tokens, and its data suits {suited:,.0f}; add --data")
    return warnings
