"""The peer's end of the channel to a user's training loop (:mod:`atoll.node.islands.loop_channel`).

It runs in the process that ``atoll.join`` starts (:mod:`.loop_peer`), or in the node that has started the loop
(:mod:`.loop_node`). It never imports torch.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Any

from atoll.node.islands.loop_channel import (
    Attach,
    Draw,
    Event,
    Note,
    Open,
    Opened,
    ReadGlobal,
    Reply,
    Sync,
    ToLoop,
    ToPeer,
    Wanted,
    encode,
    to_peer,
)
from atoll.node.islands.shared_memory import SharedMemory
from atoll.node.islands.user_loop import Floats, LoopIsland, Superseded
from atoll.node.models.catalog import spec_of
from atoll.node.models.config import to_toml
from atoll.node.models.module import ModuleSpec
from atoll.protocol.base.errors import ConfigError, NetworkError
from atoll.protocol.diloco.global_state import GlobalState
from atoll.protocol.engine.peer import Peer
from atoll.protocol.rules.position import Position
from atoll.protocol.wire.messages import better

from .batch_check import BatchCheck
from .contributors import names_of
from .session import Session
from .session_phases import final_state

POLL = 0.2
"""Seconds between two looks at the other peers."""
BACKLOG = 1 << 16
"""The bytes of unread messages above which only commits, warnings and replies are still sent to a paused loop."""


def module_spec(session: Session) -> ModuleSpec:
    """Return the tensors of the run. Raises :class:`ConfigError` if a user's loop cannot train it."""
    manifest = session.manifest
    spec = spec_of(session.model)
    if not isinstance(spec, ModuleSpec):
        raise ConfigError(f"the run {manifest.name} was not made with atoll.create_run; join it with `atoll node`")
    if spec.parameters != manifest.state.parameters:
        raise ConfigError(f"the manifest of the run {manifest.name} does not match its list of tensors")
    return spec


class LoopConnection:
    """The socket of one call of ``atoll.join``."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._loop = asyncio.get_running_loop()
        self.requests: asyncio.Queue[ToPeer] = asyncio.Queue()
        self.on_request: Callable[[], None] = lambda: None
        self.on_note: Callable[[Note], None] = lambda note: None

    def send(self, message: ToLoop) -> None:
        if not self._writer.is_closing():
            self._writer.write(encode(message))

    def send_event(self, record: dict[str, Any]) -> None:
        """Pass on a record of the event log. Any thread may call this, because storage threads log warnings too."""
        if record["event"] in ("commit", "warning") or self._writer.transport.get_write_buffer_size() < BACKLOG:
            self._loop.call_soon_threadsafe(self.send, Event(record))

    async def listen(self) -> None:
        """Take the loop's messages until it closes the socket."""
        with contextlib.suppress(ConnectionError):
            while (line := await self._reader.readline()).endswith(b"\n"):
                message = to_peer.decode(line)
                if isinstance(message, Note):
                    self.on_note(message)
                else:
                    self.requests.put_nowait(message)
                    self.on_request()


class LoopServer:
    """Holds the island of a user's loop from phase to phase, and answers the loop's requests.

    Args:
        session: The session of the run.
        spec: The result of :func:`module_spec`.
        memory: The memory that is shared with the loop, with room for the run's averaged tensors.
    """

    def __init__(self, session: Session, spec: ModuleSpec, memory: SharedMemory) -> None:
        self._session = session
        self._spec = spec
        self.connection: LoopConnection | None = None
        self.island = LoopIsland(
            session.manifest,
            memory,
            self._ask_for_exchange,
            spec.places,
            lambda message: session.event("warning", message=message),
        )
        self.is_current = asyncio.Event()
        """Set when this peer has caught up with the run, as far as it can tell."""
        self._batches = BatchCheck(
            session.transport, lambda peer: session.manifest.admits(peer, session.transport.passes), self.island.warn
        )
        self._names: dict[str, str] = {}
        """The names of the other training peers."""
        self._rewind = session.phase.last_rewind

    def _ask_for_exchange(self) -> None:
        if self.connection is not None:
            self.connection.send(Wanted())

    # --- the loop's side

    def accept(self, connection: LoopConnection, request: Open) -> None:
        """Answer the first request of a loop whose tensors fit the run."""
        session = self._session
        frozen = self._spec.frozen_file()
        self.connection = connection
        connection.on_request = self.island.interrupt
        connection.on_note = self._take_note
        connection.send(
            Opened(
                number=request.number,
                inventory=self._spec.inventory,
                frozen_file=str(frozen) if frozen else None,
                manifest=to_toml(session.manifest),
                peer=session.signer.peer_id,
                run_id=session.run_id,
                state=str(session.folder.resolve()),
            )
        )

    async def answer_all(self, connection: LoopConnection) -> None:
        """Answer the further requests, until cancelled."""
        while True:
            request = await connection.requests.get()
            if not connection.requests.empty():
                continue  # The loop was interrupted, and has sent another request since.
            with contextlib.suppress(Superseded):
                reply = await self._answer(connection, request)
                reply.number = request.number
                connection.send(reply)

    async def _answer(self, connection: LoopConnection, request: ToPeer) -> Reply:
        island = self.island
        match request:
            case Attach():
                await self.is_current.wait()
                return await island.attach()
            case Sync():
                await island.absorb(request)
                if not connection.requests.empty():
                    raise Superseded
                return await island.proceed() if request.proceed else Reply()
            case Draw():
                return await island.draw(request.count, request.wait)
        assert isinstance(request, ReadGlobal)
        await island.read_global()
        return Reply()

    def _take_note(self, note: Note) -> None:
        if note.batch is not None:
            self._batches.hashes.add(note.batch)
        if note.metrics:
            self._session.event("metrics", outer_step=note.outer_step, values=note.metrics)
        if note.warning is not None:
            self._session.event("warning", message=note.warning, source="loop")

    # --- the run's side

    def on_event(self, record: dict[str, Any]) -> None:
        if record["event"] == "commit" and record["took_part"]:
            self.is_current.set()

    async def on_head(self, position: Position, params: Floats) -> None:
        await self.island.set_head(position.head.outer_step, params)

    async def enter_phase(self) -> None:
        """Prepare the island for the session's phase."""
        phase = self._session.phase
        if phase.number:
            await self.island.change(phase.manifest, phase.number, is_rewind=phase.last_rewind != self._rewind)
        self._rewind = phase.last_rewind

    async def end_at(self, outer_step: int, params: Floats) -> None:
        """End the loop at the result of a run that has no more rounds."""
        await self.island.set_head(outer_step, params)
        self.island.finish()
        self.is_current.set()

    async def end_stopped_run(self) -> GlobalState:
        """End the loop at the weights at which the organiser has stopped the run, and return them."""
        session = self._session
        state = await final_state(session)
        if state is None:
            raise NetworkError(
                f"the run {session.manifest.name} is over, because its organiser has stopped it, and nobody has sent "
                "its final weights; ask the organiser for an export"
            )
        await self.end_at(session.phase.outer_step, state.params)
        return state

    async def compare_batches(self) -> None:
        """Warn the loop if another peer trains on the same batches."""
        await self._batches.run(lambda: self._names)

    async def watch_run(self, peer: Peer, timeout: float) -> None:
        """Keep the list of peers up to date, and notice when this peer is current without having been in a round."""
        began = time.monotonic()
        while True:
            names = names_of(peer)
            others = [other for other in peer.directory.candidates() if not peer.messenger.failing(other)]
            self._names = {other: names.get(other, "") for other in others}
            self.island.set_peers(self._names)
            waited = time.monotonic() - began
            if waited > peer.manifest.round.silence and peer.state in ("training", "waiting", "finished"):
                heads = [known.record.head for known in peer.directory.known.values() if known.record is not None]
                # Anyone can claim a better head, so a claim delays the loop only until the timeout.
                if waited > timeout or not any(better(head, peer.head) for head in heads):
                    self.is_current.set()
            await asyncio.sleep(POLL)
