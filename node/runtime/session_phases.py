"""Switches a session to the next phase when the organiser changes, pauses or stops the run."""

import asyncio
import contextlib
import gc
import math
from collections.abc import AsyncIterator, Awaitable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from atoll.node.data import text
from atoll.node.data.corpus import library_advice
from atoll.node.models.config import InnerConfig, read_model_table
from atoll.protocol.base.errors import DataError, Lack
from atoll.protocol.base.host_limits import available_memory
from atoll.protocol.base.shutdown import on_signals, run_in_thread
from atoll.protocol.base.vectors import ROLES, Vectors
from atoll.protocol.chains.whole import StageState
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.engine.peer import LINGER
from atoll.protocol.phases.follower import WaitOptions
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.phases import UPGRADE_ADVICE, check_not_banned
from atoll.protocol.rules.position import Position
from atoll.protocol.storage.store import Store
from atoll.protocol.wire.messages import Head

from .exporter import Exporter
from .fetching.data_feed import DataFeed, open_feed
from .obstacles import Backoff, Obstacle, retry_as_obstacle
from .participant import Participant, Situation
from .session import Session, check_admitted, fetch_model_files, open_store

if TYPE_CHECKING:
    from atoll.protocol.libp2p.transport import HivemindTransport

HEARTBEAT_EVERY = 5.0
"""Seconds between two ``progress`` events while the run is paused."""
FINAL_TIMEOUTS = 6
"""The failure timeouts for which a peer waits for the last state of a stopped run."""


class SessionPhases:
    """The steps of :func:`.life.run_node_loop` that concern phases.

    Args:
        session: The session of the whole run. Its manifest, data and store are those of the phase that is running.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        self._opened = contextlib.AsyncExitStack()
        """The transport and the store of the phase that is running."""

    async def enter_newest(self) -> Situation:
        """Leave the session's phase, and give it the manifest, data, transport and store of the newest one.

        Raises:
            AtollError: This version or this peer cannot take part in the newest phase.
        """
        session, phase_context = self._session, self._session.phase_context
        await self.leave()
        phase = await phase_context.follower.enter_newest()
        if phase is None:
            return Situation.FINISHED
        gc.collect()  # The previous phase's peer holds a copy of the model in reference cycles.
        if phase.state != "running":
            return Situation.IDLE
        manifest = session.manifest = phase.manifest
        check_admitted(manifest, session.signer.peer_id, session.folder, session.transport.passes)
        if phase_context.follower.awaits_upgrade and session.role != "guest":  # A guest only reads the weights.
            return Situation.OUTDATED
        if phase_context.data_of is not None:
            session.data = phase_context.data_of(manifest)
        session.inner = InnerConfig.from_table(manifest.inner)
        transport = await self._opened.enter_async_context(phase_context.follower.phase_transport())
        phase_context.transport = cast("HivemindTransport", transport)
        session.store = self._opened.enter_context(open_store(session.folder, manifest.chains[0], session.log))
        return Situation.READY

    async def leave(self) -> None:
        """Close what :meth:`enter_newest` has opened."""
        await self._opened.aclose()

    async def until_changed(self, step: Awaitable[Situation | Obstacle]) -> Situation | Obstacle:
        """Return the result of ``step``, or ``NEW_PHASE`` if the organiser changes the run meanwhile."""
        follower = self._session.phase_context.follower
        situation = await follower.until_superseded(step)
        if follower.is_stopping:
            return Situation.FINISHED
        if situation is None or situation is Situation.FINISHED:  # The organiser can extend a run that has finished.
            return Situation.NEW_PHASE if follower.is_superseded else Situation.FINISHED
        return situation

    async def idle(self, participant: Participant) -> Situation:
        """Keep announcing this peer, and serve the weights during a pause or for a short time after a stop."""
        session, phase = self._session, self._session.phase
        if phase.state == "paused":
            check_not_banned(phase.manifest, session.signer.peer_id, session.transport.passes)
        session.event("state", state="paused" if phase.state == "paused" else "finished", phase=phase.number)
        await session.phase_context.follower.idle(participant.on_idle)
        return Situation.FINISHED

    async def await_library(self, participant: Participant) -> Situation:
        """Do :meth:`await_upgrade` until the organiser moves the run to this Python's library, or the node rests."""
        await self.leave()  # The follower opens the store itself.
        return await participant.unless_resting(self.await_upgrade(participant, library_advice(self._session.data)))

    async def await_upgrade(self, participant: Participant, reason: str = UPGRADE_ADVICE) -> Situation:
        """Wait as in a pause, and serve the folder's store, until the run is upgraded or turns out to have finished."""
        session = self._session

        def session_of(chain: Manifest) -> Session:
            model = read_model_table(chain.model)
            return replace(session, run_id=chain.run_id, manifest=chain, model=model, stage=chain.index)

        async def on_open(chain: Manifest, store: Store) -> None:
            # The weights and their momentum take 8 bytes for each parameter, and may use half of the free RAM.
            if store.vectors.folder is not None and 16 * chain.state.parameters > available_memory():
                store.vectors = Vectors(store.vectors.folder, ROLES)
            await _wait_for_model(session_of(chain))

        async def on_finished(chain: Manifest, state: StageState) -> None:
            await participant.on_last_state(session_of(chain), state)

        await participant.on_idle(session.phase)
        linger = math.inf if participant.stays_after_end else LINGER
        options = WaitOptions(on_open=on_open, on_finished=on_finished, linger=linger, reason=reason)
        await session.phase_context.follower.await_upgrade(options)
        return Situation.FINISHED


async def _wait_for_model(chain: Session) -> None:
    """Fetch the files from which the initial weights of a chain are built, however long nobody serves them."""
    backoff = Backoff()
    while True:
        try:
            with retry_as_obstacle(chain, Lack.MODEL, has_worked=False):
                await fetch_model_files(chain, chain.bootstrap(), chain.phase_context.timeout)
        except Obstacle as obstacle:
            delay = backoff.next_delay()
            chain.event("warning", message=f"this node lacks the model: {obstacle}. Trying again in {delay:.0f} s")
            await asyncio.sleep(delay)
        else:
            return


@contextlib.asynccontextmanager
async def following_phases(session: Session) -> AsyncIterator[SessionPhases]:
    """Yield the steps that take a session from phase to phase. A signal cancels the block."""
    phases = SessionPhases(session)
    task = asyncio.current_task()
    assert task is not None
    async with contextlib.AsyncExitStack() as stack:
        session.store.close()  # The follower opens the stores of earlier phases itself.
        stack.callback(asyncio.create_task(_log_heartbeats_in_pauses(session)).cancel)
        stack.enter_context(on_signals(task.cancel))  # type: ignore[arg-type]
        await stack.enter_async_context(session.phase_context.follower.following())
        stack.push_async_callback(phases.leave)
        yield phases


async def _log_heartbeats_in_pauses(session: Session) -> None:
    """Log that a peer is alive while the run is paused or waits for its upgrade, for its health check."""
    follower = session.phase_context.follower
    while True:
        await asyncio.sleep(HEARTBEAT_EVERY)
        if (phase := session.phase).state == "paused":
            base = phase.bases[0]
            log_heartbeat(
                session, "paused", base.head, phase=phase.number, outer_step=phase.outer_step, run_tokens=base.tokens
            )
        elif follower.awaits_upgrade and session.role != "guest":
            position = follower.position
            state = "finished" if position.head.outer_step >= phase.manifest.outer_steps else "paused"
            log_heartbeat(session, state, position.head, phase=phase.number, run_tokens=position.tokens)


def log_heartbeat(session: Session, state: str, head: Head, **fields: int) -> None:
    """Log the ``progress`` event of a process in which no peer runs."""
    transport = session.transport
    outer_step = fields.pop("outer_step", head.outer_step)
    session.event(
        "progress",
        state=state,
        round=head.round,
        outer_step=outer_step,
        **fields,
        steps=0,
        tokens=0,
        contributed=0,
        loss=None,
        tokens_per_s=0.0,
        step_time=0.0,
        skipped=0,
        leased=0,
        bytes_sent=transport.bytes_sent,
        bytes_received=transport.bytes_received,
        peers=len(transport.contacts()),
    )


async def final_state(session: Session, index: int = 0) -> GlobalState | None:
    """Return the state at which a chain of a stopped run has ended, or None if no peer sends it in time."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(FINAL_TIMEOUTS * session.manifest.round.silence):
            return await session.phase_context.follower.base(index)
    return None


async def export_base(chain: Session, folder: Path, state: GlobalState) -> None:
    """Export the result of :func:`final_state`, as a node does with the last commit of a run that has finished."""
    base = chain.phase.bases[chain.stage]
    if base.head.outer_step:
        position = Position(base.head, base.cursor, base.tokens)
        await Exporter(chain, folder).write(position, state.params, base.digest.hex())


@contextlib.asynccontextmanager
async def open_data(session: Session, limit: int | None, *, is_quiet: bool = False) -> AsyncIterator[DataFeed | None]:
    """Like :func:`open_feed`, but download data that the organiser has changed since the user named a copy.

    ``session.data`` then no longer has that copy's paths. ``is_quiet`` is for a peer that does not wait for the data.
    """
    if not is_quiet:
        session.event("preparing", task="data")
    data, first = session.data, session.manifest.first.data
    is_changed = data.path is not None and data.source != "private" and data.files != first.get("files")
    async with contextlib.AsyncExitStack() as stack:
        try:
            # The trainer verifies a text source, which would be too late.
            matching = partial(text.matching_list, data.path, data.files)
            if is_changed and not data.is_sharded and await run_in_thread(matching) is None:
                raise DataError("the copy has other files")
            feed = await stack.enter_async_context(open_feed(session, limit))
        except DataError:
            if not is_changed:
                raise
            message = "the organiser has changed the data, so it is downloaded instead of read from --data"
            session.event("warning", message=message)
            session.data = data.model_copy(update={"path": None, "val_path": None})
            feed = await stack.enter_async_context(open_feed(session, limit))
        yield feed
