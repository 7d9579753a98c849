"""Starts a node for each of an owner's runs in turn, and waits at their page in between."""

import asyncio
import contextlib
import random
import time
from collections.abc import Callable, Iterator
from functools import partial

from atoll.node.lookup import resolver
from atoll.node.lookup.page import ShownRun
from atoll.node.reporting.console import ConsoleEcho, LogStyle
from atoll.protocol.base.errors import (
    AtollError,
    ConfigError,
    DataError,
    Lack,
    NetworkError,
    PageDown,
    ResourceError,
    UsageError,
    VersionError,
)
from atoll.protocol.base.event_log import EVENT_FILE, EventLog
from atoll.protocol.base.retry import RetryDelay
from atoll.protocol.base.shutdown import ending, run_in_thread
from atoll.protocol.base.state_folder import StateFolder
from atoll.protocol.wire.identity import load_identity

from ..obstacles import RECOVERED_AFTER
from ..session import IDENTITY_FILE
from .attempt import Attempt, Outcome
from .position import Position

FIRST_PAUSE, MAX_PAUSE = 2.0, 60.0
"""The seconds between two requests to the page grow by a quarter each time, from the first to the second."""
FIRST_RETRY, MAX_RETRY = 30.0, 3600.0
"""The seconds before a node tries again to join a run. They double each time, and an attempt looks at the GPU."""
PASSING_CODES = tuple(error.exit_code for error in (NetworkError, DataError, ResourceError, VersionError))
"""The exit codes whose cause can go away within a run."""
LASTING_CODES = (UsageError.exit_code, ConfigError.exit_code)
"""Those after which the node does not try that run again, such as its removal. Any other code ends the follower."""


class Follower:
    """Keeps a node in the newest run of its owner.

    Args:
        position: The node's run.
        attempt: Returns a start of the node in that run.
        log: The format of the output.
    """

    def __init__(self, position: Position, attempt: Callable[[], Attempt], log: LogStyle) -> None:
        self._position = position
        self._attempt = attempt
        self._style = log
        self._shown: ShownRun | None = None
        """The page's last answer about the node's own run."""
        self._next: ShownRun | None = None
        """The run to which the node is about to move."""
        self._said: set[object] = set()
        """The topics on which the volunteer has had a line in this run."""
        self._retry_delay = RetryDelay(FIRST_RETRY, MAX_RETRY)

    async def run(self) -> int:
        """Follow until a signal arrives. Raises :class:`AtollError` if the volunteer or a service manager must act."""
        await self._look()
        is_retry = False
        while True:
            if self._next is not None:
                self._move(self._next)
                is_retry = False
            offer = self._offer()
            began = time.monotonic()
            outcome = await self._take_part(is_silent=is_retry)
            if outcome is None:
                continue
            if outcome.is_run_over or time.monotonic() - began > RECOVERED_AFTER:
                self._forget_failures()
            if outcome.is_run_over:
                await self._wait_after_end(max(outcome.last_phase, offer[1]))
            elif outcome.code == 0:  # Another process has stopped the node.
                return 0
            else:
                self._raise_unless_retryable(outcome)
                await self._wait_after_failure(outcome, offer)
            is_retry = not outcome.is_run_over

    def _forget_failures(self) -> None:
        self._said.clear()
        self._retry_delay.reset()

    def _offer(self) -> tuple[str, int]:
        """Return what an organiser can change to let a waiting node in: the address and the number of the phase."""
        return self._position.address.with_secret(), 0 if self._shown is None else self._shown.phase

    async def _take_part(self, *, is_silent: bool) -> Outcome | None:
        """Run the node. Return None if it has left for the next run, since it may never hear of its own run's end."""
        attempt = self._attempt()
        attempt.is_silent = is_silent
        node = asyncio.create_task(attempt.run())
        looking = asyncio.create_task(self._look_until(lambda: False))
        try:
            await asyncio.wait([node, looking], return_when=asyncio.FIRST_COMPLETED)
        finally:
            looking.cancel()
            node.cancel()
            await _wait_despite_signals(node)
        self._position.learn_owner()
        self._position.remove_old_weights()
        if node.cancelled():
            looking.result()
            return None
        return node.result()

    def _raise_unless_retryable(self, outcome: Outcome) -> None:
        """Raise the node's error, unless waiting is of use."""
        lineage = self._position.lineage
        is_typo = outcome.code == UsageError.exit_code and not lineage.has_moved
        if outcome.code in PASSING_CODES + LASTING_CODES and lineage.owner and not is_typo:
            return
        error = AtollError(outcome.reason)
        error.exit_code = outcome.code if outcome.code > 0 else ResourceError.exit_code
        raise error

    async def _wait_after_end(self, last_phase: int) -> None:
        position = self._position
        reason = f"run {position.run[:12]} has ended, and its organiser's next run will appear at {position.page}"
        with self._resting("waiting", reason, topic="end") as log:
            await self._look_until(lambda: self._offer()[1] > last_phase, partial(log.write, "state", state="finished"))

    async def _wait_after_failure(self, outcome: Outcome, offer: tuple[str, int]) -> None:
        may_pass = outcome.code in PASSING_CODES
        retry_at = time.monotonic() + self._retry_delay.next()
        plan = f"It waits for the next run at {self._position.page}"
        if may_pass:
            plan += ", and tries this one again from time to time"

        def is_due() -> bool:
            return may_pass and (time.monotonic() >= retry_at or self._offer() != offer)

        reason = f"it cannot join run {self._position.run[:12]}: {outcome.reason}. {self._advice(outcome)}{plan}"
        with self._resting(Lack.OTHER, reason, topic=outcome.code) as log:
            await self._look_until(is_due, partial(log.write, "state", state="waiting"))

    def _advice(self, outcome: Outcome) -> str:
        """Return what the node's own error cannot know, as a sentence and a space."""
        position = self._position
        if outcome.code == DataError.exit_code and position.lineage.has_moved and "--data" in outcome.reason:
            return f"A new run never gets --data by itself; to allow it, delete {position.lineage_file} and restart. "
        has_tickets = self._shown is not None and self._shown.has_tickets
        if outcome.code == NetworkError.exit_code and has_tickets and position.address.invitation is None:
            return "If you get an invitation, keep --follow when you restart the node with it. "
        return ""

    @contextlib.contextmanager
    def _resting(self, state: str, reason: str, topic: object) -> Iterator[EventLog]:
        """Hold the folder in place of the node, so that ``atoll status`` and ``atoll pause`` find it waiting."""
        folder = self._position.folder
        with StateFolder(folder), contextlib.closing(EventLog(folder / EVENT_FILE, self._peer())) as log:
            fields = {"state": state, "reason": reason, "step": "left"}
            log.write("rest", **fields)
            self._say_once(topic, "rest", **fields)
            try:
                yield log
            except asyncio.CancelledError:
                log.write("exit", code=ending().code, reason=ending().reason)
                raise

    def _move(self, shown: ShownRun) -> None:
        position = self._position
        left = position.run
        position.move(shown.address)
        self._shown = shown
        self._next = None
        self._forget_failures()
        with contextlib.closing(EventLog(position.folder / EVENT_FILE, self._peer())) as log:
            log.write("next_run", run=position.run, left=left)
        self._say_once("move", "next_run", run=position.run, left=left)

    async def _look_until(self, is_due: Callable[[], bool], log_heartbeat: Callable[[], None] = lambda: None) -> None:
        """Keep asking the page, until it shows the next run or ``is_due`` holds."""
        pause = FIRST_PAUSE
        while self._next is None:
            log_heartbeat()
            await asyncio.sleep(pause * random.uniform(0.8, 1.2))
            pause = min(1.25 * pause, MAX_PAUSE)
            await self._look()
            if is_due():
                return

    async def _look(self) -> None:
        position = self._position
        position.remove_old_weights()
        try:
            shown = await run_in_thread(partial(resolver.ask_and_note, position.page, position.secret))
        except PageDown:  # That is usual between two runs.
            return
        except NetworkError as error:
            self._say_once("page", "warning", message=f"--follow finds no run to join: {error}")
            return
        if shown.address.run_id == position.address.run_id:
            position.refresh(shown)
            self._shown = shown
            return
        position.learn_owner()
        refusal = position.lineage.why_not_next(shown)
        if refusal:
            message = f"--follow does not join run {shown.address.run_id.hex()[:12]} at {position.page}, {refusal}"
            message += f". If you trust that run and want to join it, stop this node and then {position.how_to_switch}"
            self._say_once(refusal, "warning", message=message)
        else:
            self._next = shown

    def _say_once(self, topic: object, event: str, **fields: str) -> None:
        if topic in self._said:
            return
        self._said.add(topic)
        style = self._style if self._style in (LogStyle.json, LogStyle.quiet) else LogStyle.plain
        with contextlib.closing(ConsoleEcho(style)) as echo:
            EventLog(None, self._peer(), echo=echo).write(event, **fields)

    def _peer(self) -> str:
        with contextlib.suppress(AtollError):  # The node creates its identity, and reports a damaged one.
            return load_identity(self._position.folder / IDENTITY_FILE).peer_id
        return ""


async def _wait_despite_signals(task: asyncio.Task[Outcome]) -> None:
    """Wait for a node that is leaving. A signal meanwhile takes effect afterwards, so that the node is not killed."""
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise
