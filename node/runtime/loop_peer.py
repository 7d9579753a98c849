"""The peer process of a user's training loop: ``python -m atoll.node.runtime.loop_peer SOCKET MEMORY PARENT``.

``atoll.join`` starts it with two inherited descriptors and its own process id. It is a node like any other, except that
its island is a :class:`~atoll.node.islands.user_loop.LoopIsland`. A separate process keeps answering the other peers
while the loop holds the interpreter lock or is stopped in a debugger. It never imports torch.
"""

import asyncio
import contextlib
import math
import os
import signal
import socket
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from atoll.node.islands.loop_channel import (
    MAX_LINE,
    Failed,
    Open,
)
from atoll.node.islands.shared_memory import PAGE, SharedMemory, available
from atoll.node.reporting.watch import NodeWatch
from atoll.node.sizing.writes import saving_every
from atoll.protocol.base.errors import AtollError, ResourceError
from atoll.protocol.base.shutdown import run_in_thread, run_to_end
from atoll.protocol.chains.whole import StageState
from atoll.protocol.engine.peer import Peer
from atoll.protocol.rules.phases import Phase
from atoll.protocol.status.options import WatchOptions

from .checks.preflight import has_to_compile, prepare_kernels
from .duties.stay_awake import stay_awake_while
from .exporter import Exporter
from .life import follow_run
from .loop_server import LoopConnection, LoopServer, module_spec
from .names import public_name
from .own_pc.sleep_lock import SleepLock
from .peer_runner import PeerOptions, open_peer
from .session import Session, log_exit, log_start, logging_failure, open_chains
from .session_phases import export_base
from .session_start import SessionOptions, start_session

POLL = 0.2
"""Seconds between two checks of the parent process."""
LAST_NOTES = 30.0
"""Seconds after the end of the run in which the loop can still log metrics, such as those of a final evaluation."""


def _name_of(request: Open, session: Session) -> str:
    return request.name if request.name is not None else public_name(session.signer.peer_id)


class LoopPeer:
    """Runs the peer and answers the loop's requests.

    Args:
        reader: The loop's requests.
        writer: The messages to the loop.
        memory: The descriptor of the shared memory, which is enlarged if the run's averaged tensors need that.
    """

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, memory: int) -> None:
        self._connection = LoopConnection(reader, writer)
        self._memory = memory
        self._server: LoopServer | None = None
        self._peer: Peer | None = None
        self._has_left = asyncio.Event()
        self._session: Session | None = None
        self._is_stopped = False

    @property
    def _is_over(self) -> bool:
        return self._is_stopped or (self._peer is not None and self._peer.finished)

    async def run(self, parent: int) -> int:
        """Serve the loop until it leaves, the process ``parent`` ends or the peer fails. Return the exit code."""
        tasks = [self._spawn(self._listen), self._spawn(lambda: self._watch_parent(parent))]
        try:
            request = await self._connection.requests.get()
            assert isinstance(request, Open)
            watch = NodeWatch(WatchOptions(), self._on_event, is_data_shared=True)
            options = SessionOptions(
                address=request.address,
                state=Path(request.state),
                listen=request.listen,
                announce=request.announce,
                client_mode=request.client,
                seed=request.seed,
                timeout=request.timeout,
                echo=watch.on_event,
                needs_data=False,
                name=request.name,
                upnp=request.upnp,
            )
            async with watch, start_session(options) as session:
                with logging_failure(session.log):
                    is_reachable = not request.client
                    name = _name_of(request, session)
                    async with watch.serving(
                        session, request.address, name=name, reachable=is_reachable, phases=session.phases
                    ):
                        await self._run_session(session, request, tasks)
                self._session = None
                self._connection.on_note = lambda note: None
                log_exit(session)
            if self._is_over:
                await self._has_left.wait()  # A paused loop still has to load the final weights.
            elif not self._has_left.is_set():
                raise ResourceError("the peer process was asked to end by a signal; join the run again")
        except AtollError as error:
            self._connection.send(Failed(type(error).__name__, str(error)))
            return error.exit_code
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return 0

    async def _run_session(self, session: Session, request: Open, tasks: list[asyncio.Task[None]]) -> None:
        manifest = session.manifest
        spec = module_spec(session)
        spec.inventory.check(request.inventory)
        is_first = await run_in_thread(partial(has_to_compile, session.folder, manifest=manifest))
        reason = {"reason": "it is compiling its kernels, once on this machine"} if is_first else {}
        session.event("state", state="starting", **reason)
        await run_in_thread(partial(prepare_kernels, session.folder, manifest=manifest))
        memory = _enlarged(self._memory, sum(map(math.prod, spec.inventory.averaged.values())))
        server = self._server = LoopServer(session, spec, memory)
        server.accept(self._connection, request)
        tasks.append(self._spawn(lambda: server.answer_all(self._connection)))
        name = _name_of(request, session)
        log_start(session, name, request.device)

        async def leave_phase() -> None:
            self._peer, self._is_stopped = None, False
            await server.enter_phase()

        sleep_lock = SleepLock(lambda message: session.event("warning", message=message))

        def is_training() -> bool:
            return self._peer is None or not self._peer.finished

        peer_options = PeerOptions(
            name=name,
            export=session.folder / "checkpoints",
            is_reachable=not request.client,
            asks_reachability=not request.client and not request.announce,
            on_head=server.on_head,
            keep_every=saving_every(spec.parameters) if request.keep_every is None else request.keep_every,
        )

        async def run_phase() -> None:
            await leave_phase()
            async with (
                open_chains(session, (), request.timeout) as (chain,),
                open_peer(chain, server.island, peer_options) as runner,
            ):
                self._peer = runner.peer
                runner.depend_on(server.watch_run(runner.peer, request.timeout))
                runner.depend_on(stay_awake_while(is_training, sleep_lock))
                await runner.run()

        async def on_idle(phase: Phase) -> None:
            await leave_phase()
            if phase.state == "stopped":
                state = await server.end_stopped_run()
                self._is_stopped = True
                await export_base(session, session.folder / "checkpoints", state)

        self._session = session
        comparing = self._spawn(server.compare_batches)
        try:
            await follow_run(session, run_phase, on_idle, partial(self._on_last_state, server))
        finally:
            comparing.cancel()
        if self._is_over:
            server.is_current.set()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._has_left.wait(), LAST_NOTES)

    async def _on_last_state(self, server: LoopServer, chain: Session, state: StageState) -> None:
        """End the loop at the result of a run that has finished under an earlier protocol."""
        await Exporter(chain, chain.folder / "checkpoints").write(state.position, state.params, state.digest.hex())
        await server.end_at(state.position.head.outer_step, state.params)
        self._is_stopped = True

    def _spawn(self, work: Callable[[], Any]) -> asyncio.Task[None]:
        """Start a task without which the loop would wait forever, so that its failure ends the process."""

        async def guarded() -> None:
            try:
                await work()
            except Exception as error:
                self._connection.send(Failed(type(error).__name__, str(error)))
                await self._leave()

        return asyncio.create_task(guarded())

    def _on_event(self, record: dict[str, Any]) -> None:
        if self._server is not None:
            self._server.on_event(record)
        self._connection.send_event(record)

    async def _listen(self) -> None:
        await self._connection.listen()
        await self._leave()

    async def _watch_parent(self, parent: int) -> None:
        """Leave when the loop's process dies, even if its forked DataLoader workers keep the socket open."""
        while os.getppid() == parent:  # noqa: ASYNC110
            await asyncio.sleep(POLL)
        await self._leave()

    async def _leave(self) -> None:
        self._has_left.set()
        if self._server is not None:
            await self._server.island.close()
        # At the end of the run the peer stays until the others have the last commit, and then stops by itself.
        if not self._is_over:
            signal.raise_signal(signal.SIGTERM)
        elif self._session is not None and self._session.phase.state != "stopped":
            self._session.phase_context.follower.stop()  # An extension needs a loop.


def _enlarged(descriptor: int, elements: int) -> SharedMemory:
    """Map the shared memory. The loop has made it without knowing which frozen tensors the run averages."""
    size = PAGE + 4 * elements
    if (more := size - os.fstat(descriptor).st_size) > 0:
        if more > available():
            raise ResourceError(f"no memory for the run's {elements:,} averaged values; free {more / 2**20:.0f} MiB")
        os.ftruncate(descriptor, size)
    return SharedMemory(descriptor, elements)


async def _serve(channel: int, memory: int, parent: int) -> int:
    reader, writer = await asyncio.open_unix_connection(sock=socket.socket(fileno=channel), limit=MAX_LINE)
    try:
        return await LoopPeer(reader, writer, memory).run(parent)
    finally:
        writer.close()
        with contextlib.suppress(OSError):  # This includes the timeout.
            await asyncio.wait_for(writer.wait_closed(), 1.0)


if __name__ == "__main__":
    code = run_to_end(_serve(*map(int, sys.argv[1:])), service=True)
    sys.stderr.flush()
    os._exit(code)  # A thread may still be compiling kernels that nobody needs any more.
