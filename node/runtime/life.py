"""A node from its start to its exit: it finds its devices, joins the run, and stays in one loop until the run is over.

An observer and an export use the same loop (docs/dev/architecture.md, A node's life).
"""

import asyncio
import gc
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, AsyncExitStack, closing, nullcontext
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING

from atoll.node.islands.ranks.world import open_world
from atoll.node.reporting.console import ConsoleEcho, LogStyle
from atoll.protocol.base.errors import RunOver, TicketRefused
from atoll.protocol.base.shutdown import ending, on_signals
from atoll.protocol.chains.whole import StageState
from atoll.protocol.rules.phases import Phase
from atoll.protocol.wire.address import RunAddress

from .machine import Machine
from .node_session import ExitSummary, display_name, node_session
from .obstacles import Backoff, Obstacle
from .options import NodeOptions
from .participant import Participant, Situation
from .session import Session
from .session_phases import following_phases
from .worker_machine import run_worker_machine

if TYPE_CHECKING:
    from .stages.stage_box import StageBox


class _Outcome(Enum):
    """Why a node's session has ended."""

    FINISHED = auto()
    """The run is over, or this process was asked to end."""
    LAPSED = auto()
    """The node's admission has gone to a stranger who waited. The next session waits in line for another."""


async def run_node(options: NodeOptions) -> int:
    """Take part in a run until it ends or a signal arrives, and return the exit code. Raises AtollError."""
    task = asyncio.current_task()
    assert task is not None
    async with AsyncExitStack() as stack:
        echo = stack.enter_context(closing(_console_of(options)))
        summary = stack.enter_context(ExitSummary(options.address, echo))
        machine = None  # A volunteer's script chooses its own devices.
        if options.command is None:
            echo.announce_waits("devices")
            machine = await Machine.survey(options, on_warning=partial(_warn, echo))
            if options.world.is_member:
                echo.announce_waits()  # Machine 0 runs the peer, and a member words its own waits.
                return await run_worker_machine(options, machine.ranks, echo)
            if options.world.machines > 1:
                run = RunAddress.parse(options.address).run_id.hex()
                machine.world = await stack.enter_async_context(open_world(options.world, run, machine.ranks))
        else:
            echo.announce_waits()

        signals: AbstractContextManager[None] = nullcontext()
        while True:  # One session for each admission.
            with signals:
                outcome = await _run_session(options, machine, echo, summary)
            if outcome is _Outcome.FINISHED:
                return ending().code
            gc.collect()  # The line can take hours, and the last peer holds a copy of the model in reference cycles.
            signals = on_signals(task.cancel)  # type: ignore[arg-type]  # The first session has left signals ignored.


async def _run_session(
    options: NodeOptions, machine: Machine | None, echo: ConsoleEcho, summary: ExitSummary
) -> _Outcome:
    """Join the run, run the node's loop, and release everything."""
    try:
        async with node_session(options, echo) as session:
            summary.session = session
            node = _build_node(session, options, machine, echo)
            if isinstance(node, Participant):
                await run_node_loop(session, node)
            else:
                await node.run(run_node_loop)  # A box runs that loop for each of its devices.
    except RunOver:  # The session has logged the end.
        pass
    except TicketRefused as error:
        if error.reason != "lapsed" or ending().signal is not None or options.world.machines > 1:
            raise
        _warn(echo, f"{error}. Starting again")
        return _Outcome.LAPSED
    return _Outcome.FINISHED


async def run_node_loop(session: Session, participant: Participant) -> None:
    """Train, pause and retry until the run is over or a signal arrives.

    Each step returns the next situation. A step inside ``until_changed`` ends early when the organiser changes the run.

    Raises:
        TicketRefused: The admission has ended, and with it the session. If it has only lapsed,
            :func:`run_node` opens another session, which waits in line for admission.
        AtollError: Something has failed that waiting cannot fix.
    """
    situation: Situation | Obstacle = Situation.NEW_PHASE
    async with participant.lifespan(), following_phases(session) as phases:
        while situation is not Situation.FINISHED:
            match situation:
                case Situation.NEW_PHASE:
                    # The trainer and the data stay. The next attempt replaces whichever no longer suits the settings.
                    situation = await phases.enter_newest()
                    backoff = Backoff()  # The change may have fixed what was lacking.
                case Situation.OUTDATED:
                    # Nobody trains until the organiser upgrades the run. If it has finished, this returns FINISHED.
                    situation = await phases.until_changed(phases.await_upgrade(participant))
                case Situation.OTHER_PYTHON:
                    # The same wait, but others may still train, so the node's traffic cap has to hold.
                    situation = await phases.until_changed(phases.await_library(participant))
                case Situation.READY:
                    # This is where the node trains, in `training_node.py`. One attempt can last for the whole run.
                    situation = await phases.until_changed(participant.attempt())
                case Situation.RESTING:
                    # Rounds have averaged the last steps, so the owner gets the whole machine back.
                    # The wait also closes the data, which stops its downloads.
                    await participant.release_device()
                    situation = await phases.until_changed(participant.wait_while_resting())
                case Obstacle() as obstacle:
                    # Peers give nothing to one whose admission has ended, and that would look like any other lack.
                    session.transport.admission.check()
                    delay = backoff.next_delay()
                    message = f"this node cannot take part yet: {obstacle}. Trying again in {delay:.0f} s"
                    session.event("warning", message=message)
                    participant.report_obstacle(obstacle)
                    # The data stays open, so that a download keeps trying.
                    await participant.release_device()
                    situation = await phases.until_changed(participant.wait_before_retry(obstacle, delay))
                    backoff.note_retry()  # An attempt that lasts for an hour from now resets the delay.
                case Situation.IDLE:
                    # A pause lasts until the next phase. After a stop, this returns FINISHED.
                    situation = await phases.until_changed(phases.idle(participant))


async def follow_run(
    session: Session,
    run_phase: Callable[[], Awaitable[None]],
    on_idle: Callable[[Phase], Awaitable[None]],
    on_last_state: Callable[[Session, StageState], Awaitable[None]] | None = None,
) -> None:
    """Do :func:`run_node_loop` for a peer that never pauses or retries, such as an export or ``atoll.join``."""

    class Follower(Participant):
        async def attempt(self) -> Situation:
            await run_phase()
            return Situation.FINISHED

        async def on_idle(self, phase: Phase) -> None:
            await on_idle(phase)

        async def on_last_state(self, chain: Session, state: StageState) -> None:
            if on_last_state is not None:
                await on_last_state(chain, state)

    await run_node_loop(session, Follower())


def _build_node(
    session: Session, options: NodeOptions, machine: Machine | None, echo: ConsoleEcho
) -> Participant | StageBox:
    """Return the kind of node that suits the run and this machine's devices."""
    from .loop_node import LoopNode
    from .training_node import TrainingNode

    if machine is None:
        return LoopNode(session, options, display_name(options, session))
    devices = machine.choose_devices(session)
    options = replace(options, device=devices.names[0])
    name = display_name(options, session)
    if session.manifest.stage_manifests:
        from .stages.entry import build_stage_node

        return build_stage_node(session, options, name, devices, echo)
    return TrainingNode(session, options, name, devices.world, machine)


def _console_of(options: NodeOptions) -> ConsoleEcho:
    if options.command is None:
        return ConsoleEcho(options.log, is_verbose=options.is_verbose)
    # A status line that is redrawn would overwrite what the script prints.
    style = options.log if options.log in (LogStyle.json, LogStyle.quiet) else LogStyle.plain
    return ConsoleEcho(style, unit="samples", is_verbose=options.is_verbose)


def _warn(echo: ConsoleEcho, message: str) -> None:
    """Show a warning while there is no event log."""
    echo({"t": time.time(), "event": "warning", "message": message})
