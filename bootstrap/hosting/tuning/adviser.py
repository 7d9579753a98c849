"""Looks now and then whether a hosted run is worth tuning, and tells its tuner, or the terminal and the page."""

import asyncio
import shlex
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import msgspec

from atoll.bootstrap.monitor.advice import Advice, write_advice
from atoll.protocol.base.child_process import ChildFailed
from atoll.protocol.base.errors import AtollError
from atoll.protocol.base.printable import printable
from atoll.protocol.base.retry import RetryDelay

from .tuner import Note, Request, Tuner

NOTABLE = 0.1
"""The least gain that the organiser is told about."""
LOOK_EVERY = 600.0
"""The seconds between two looks. A look starts a process, and asks three nodes for their recent commits."""
FIRST_LOOK = 120.0
"""The seconds before the first look. The pause doubles until it reaches :data:`LOOK_EVERY`."""
LASTS = 3 * LOOK_EVERY
"""The seconds for which the page shows advice that is not renewed."""
REPEAT_AFTER = 86400.0
"""The seconds after which the terminal repeats advice for the same phase."""
LESS_TRAFFIC = "`atoll run tune` with --volunteer-traffic or --server-traffic finds settings that send less."


class _Gain(msgspec.Struct):
    gain: float


class _Advised(_Gain):
    summary: str
    server: _Gain | None
    values: dict[str, int | float | str] = {}
    reason: str = ""
    is_urgent: bool = False
    notes: list[Note] = []
    failure: str = ""
    helper_share: float | None = None
    traffic_excess: str = ""


class _Measured(msgspec.Struct):
    phase: int


class _Report(msgspec.Struct):
    """The part of the output of ``atoll plan ADDRESS --json`` that matters here."""

    measured: _Measured | None
    advice: _Advised


def tune_command(address: str, key: Path | None, options: Sequence[str] = ()) -> str:
    """Return the command that the organiser is shown."""
    return shlex.join(["atoll", "run", "tune", address, "--key", str(key or "owner.key"), *options])


def advice_in(output: bytes, now: float) -> Advice | None:
    """Return the advice in a planner's JSON if it is notable. Raises ``msgspec.DecodeError`` for other bytes."""
    report = msgspec.json.decode(output, type=_Report)
    advised = report.advice
    server_gain = advised.server.gain if advised.server else 0.0
    gain = (1 + advised.gain) * (1 + server_gain) - 1  # The server's gain comes on top of that of the settings.
    if report.measured is None or gain < NOTABLE:
        return None
    return Advice(report.measured.phase, now + LASTS, gain, advised.summary)


async def _act_on(output: bytes, tuner: Tuner) -> None:
    """Hand a planner's JSON to the tuner. Raises ``msgspec.DecodeError`` for other bytes."""
    report = msgspec.json.decode(output, type=_Report)
    advised = report.advice
    if report.measured is not None:
        request = Request(report.measured.phase, advised.values, advised.reason) if advised.values else None
        has_new_share = tuner.offer_helper_share(advised.helper_share)
        if has_new_share and not advised.is_urgent:
            return  # The rest of the advice is for the earlier share.
        await tuner.act(request, advised.notes, is_urgent=advised.is_urgent)
        if advised.traffic_excess and not tuner.is_run_tuned:
            tuner.tell_once(Note("traffic", f"{advised.traffic_excess} {LESS_TRAFFIC}"))
    elif advised.failure:
        tuner.note_failure(printable(advised.failure, 500))
    else:
        tuner.forget_failures()
    tuner.tell_changes()


def _failure_text(error: Exception) -> str:
    """Return why a look has failed."""
    cause = printable(str(error), 500)
    if isinstance(error, ChildFailed):
        return f"the planner {cause}"
    if isinstance(error, AtollError):
        return f"the planner cannot measure the run: {cause}"
    return f"it cannot measure the run, because the planner's answer is unreadable: {cause}"


async def keep_advising(
    folder: Path,
    plan: Callable[[], Awaitable[bytes]],
    command: str,
    say: Callable[[str], None],
    tuner: Tuner | None = None,
) -> None:
    """Advise until cancelled.

    Args:
        folder: The server's state folder, from which the page reads the advice.
        plan: Returns the planner's JSON for the run, or raises :class:`AtollError` or :class:`ChildFailed`.
        command: The command that applies the advice.
        say: Prints a line.
        tuner: Applies the advice while the server may. The organiser is then not asked to.
    """
    delay = RetryDelay(FIRST_LOOK, LOOK_EVERY)
    told_at: dict[int, float] = {}  # When the terminal last showed advice, by phase.
    has_told_crash = False  # Since the last look that has worked.
    while True:
        pause = delay.next()
        await asyncio.sleep(pause if tuner is None else tuner.pause(pause))
        try:
            output = await plan()
            advice = advice_in(output, time.time())
        except (AtollError, ChildFailed, msgspec.DecodeError) as error:
            why = _failure_text(error)
            is_crash = not isinstance(error, AtollError)
            # An ordinary error, such as a peer that does not answer, matters only if it lasts.
            if is_crash and not has_told_crash:
                has_told_crash = True
                say(f"The server could not look at the run, and will try again: {why}")
            if tuner is not None:
                tuner.note_failure(why, "planner" if is_crash else "measurement")
            continue  # The last advice expires by itself.
        has_told_crash = False
        if tuner is not None:
            await _act_on(output, tuner)
            if tuner.is_run_tuned:
                advice = None
        write_advice(folder, advice)
        if advice is not None and time.time() - told_at.get(advice.phase, 0.0) > REPEAT_AFTER:
            told_at = {advice.phase: time.time()}
            say(f"{advice.summary} For the details:")
            say(f"    {command}")
