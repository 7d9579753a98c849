"""Withdraws a server's powers. The server may be stolen, so no state into which it has brought the run is a refusal."""

import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial

from atoll.protocol.base.errors import NetworkError, UsageError
from atoll.protocol.phases.unconfirmed import UNCONFIRMED, unconfirmed_pause
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.ticket import format_time
from atoll.protocol.wire.transition import Base

from .live_run import Steering
from .proposal import Withdrawal, starts_of
from .upgrade import check_upgraded


async def propose_withdrawal(steering: Steering) -> Withdrawal:
    """Propose to end the permission to tune, or else the delegation under which a server has paused the run."""
    phase = await steering.look()
    pause = None if phase.manifest.tuning.server else _repeatable_pause(steering, phase)
    server = phase.manifest.tuning.server if pause is None else pause.delegate
    if not server:
        raise UsageError("no server may tune this run or keeps it paused, so there is nothing to withdraw")
    withdrawal = await withdrawal_of(
        steering, {"tuning": {"server": ""}}, [server], partial(propose_withdrawal, steering)
    )
    if pause is not None:
        _end_pausing(withdrawal, server, steering.pausing_expires(pause))
    elif _repeatable_pause(steering, phase) is not None:
        withdrawal.notes.append("the server may still pause the run; to end that too, repeat this before you resume")
    if phase.manifest.audit.auditor:
        withdrawal.notes.append(
            "the run keeps its auditor; if that may be stolen too, first run `atoll run audit --off`"
        )
    withdrawal.transition(steering.client.wall())
    return withdrawal


async def withdrawal_of(
    steering: Steering,
    tables: Mapping[str, Mapping[str, object]],
    suspects: Collection[str],
    propose_again: Callable[[], Awaitable[Withdrawal]],
) -> Withdrawal:
    """Propose a change of settings that can be signed in any state of the run.

    Args:
        steering: The run, at which it has looked.
        tables: The new values.
        suspects: The peers whose word on the run's state counts only if nobody else knows it.
        propose_again: See :class:`Withdrawal`.
    """
    phase = steering.phase
    check_upgraded(phase)
    warnings: list[str] = []
    confirmed = await _confirmed_bases(steering, suspects, warnings)
    bases = confirmed or await _placeholders(steering, phase)
    settings = phase.manifest.replace(**tables)
    withdrawal = Withdrawal(
        phase,
        "set",
        phase.state,
        bases,
        bases[0].head.outer_step,
        settings,
        given=[f"{table}.{key}" for table, values in tables.items() for key in values],
        warnings=warnings,
        is_confirmed=bool(confirmed),
        propose_again=propose_again,
    )
    if phase.state == "running" and not confirmed:
        withdrawal.status = "paused"
    elif phase.state == "running" and withdrawal.has_finished:
        withdrawal.status = "stopped"
    if confirmed:
        warnings += steering.state_warnings()
        rates = withdrawal.learning_rate()
        if rates and rates["highest"] == 0 and not withdrawal.has_finished:
            warnings.append("the learning rate is zero, so the run learns nothing until `atoll run extend`")
    withdrawal.transition(steering.client.wall())
    return withdrawal


def _repeatable_pause(steering: Steering, phase: Phase) -> Phase | None:
    """Return a server's last pause, if the run is halted and that server could pause it again.

    The owner's changes, such as a first withdrawal, may have followed that pause.
    """
    pauses = [earlier for earlier in phase.line if earlier.delegate and earlier.state == "paused"]
    if phase.state == "running" or phase.transition is None or not pauses:
        return None
    return pauses[-1] if phase.transition.time <= steering.pausing_expires(pauses[-1]) else None


async def _confirmed_bases(steering: Steering, suspects: Collection[str], warnings: list[str]) -> list[Base]:
    """Return the newest states, if possible without the suspects' word, or none. Add the warnings about them."""
    steering.disbelieve(suspects)
    phase = await steering.look()
    with contextlib.suppress(NetworkError):
        bases, reached = await steering.bases(None)
        # Without its server, a run whose nodes are away looks like a new one.
        if reached or phase.state != "running":
            return bases
    steering.disbelieve([])
    await steering.look()
    if unconfirmed_pause(phase) is None:
        with contextlib.suppress(NetworkError):
            bases, _ = await steering.bases(None)
            warnings.append(
                "only the server vouches for this outer step. If it was stolen, first compare it with a node's log"
            )
            return bases
    warnings.append(
        f"{UNCONFIRMED}, so the run does not train after this change. `atoll run resume` looks for that state again; "
        "start a node that has it first"
    )
    return []


async def _placeholders(steering: Steering, phase: Phase) -> Sequence[Base]:
    """Return the bases for a halt at an unknown state. An archive may thin out its history above them."""
    if phase.state != "running":
        return phase.bases
    try:
        return await steering.offered()
    except NetworkError:
        return starts_of(phase)


def _end_pausing(withdrawal: Withdrawal, server: str, expires: int) -> None:
    """Date the change after a delegation. A pause must be dated within that, and not before the previous change."""
    withdrawal.not_before = expires + 1
    withdrawal.notes.append(f"the server {server} can no longer pause the run")
    withdrawal.warnings.append(
        f"this cannot be undone: changes are dated {format_time(withdrawal.not_before)} at the earliest, when the "
        "server's delegation ends, and no server can tune the run before then"
    )
