"""Starts and ends the training script of ``atoll node ADDRESS -- COMMAND``, and serves its ``atoll.join``."""

import asyncio
import contextlib
import math
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Coroutine
from typing import Any

import atoll
from atoll.node.islands.loop_channel import MAX_LINE, NODE_SOCKET, Dismissed, Failed, Open
from atoll.node.islands.shared_memory import SharedMemory
from atoll.protocol.base.errors import AtollError, ResourceError, UsageError
from atoll.protocol.base.processes import ProcessTree, Program
from atoll.protocol.base.shutdown import run_in_thread
from atoll.protocol.libp2p.daemon.p2pd import PrivateFolder

from .loop_server import LoopConnection, LoopServer, module_spec
from .options import LoopCommand
from .session import Session

EXIT_WITHIN = 10.0
"""Seconds in which a script ends after it has been dismissed. It may save its optimizer's state meanwhile."""
KILL_AFTER = 4.0
"""Seconds between SIGTERM and SIGKILL."""
REJOIN_WITHIN = 2.0
"""Seconds for which a call of ``atoll.join`` waits for the end of the previous one."""
POLL = 0.1


class LoopKeeper:
    """Owns the script's process, and the island in which its work waits for a round while the script is gone.

    Args:
        session: The session of the run, whose model files are present.
        command: What the volunteer has told the node to run.
        on_joined: Receives the name of the script's device, each time that it joins.
    """

    def __init__(self, session: Session, command: LoopCommand, on_joined: Callable[[str], None]) -> None:
        self._session = session
        self._command = command
        self._on_joined = on_joined
        self._spec = module_spec(session)
        self._memory = SharedMemory.create(sum(map(math.prod, self._spec.inventory.averaged.values())))
        self.server = LoopServer(session, self._spec, self._memory)
        self.trainer = self.server.island
        self._process: subprocess.Popen[bytes] | None = None
        self._ending: asyncio.Task[None] | None = None
        self._opened = contextlib.ExitStack()
        """The socket of the script that is running."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._joined = asyncio.Lock()
        """Held for the one call of ``atoll.join`` that is being served."""
        self._failure: BaseException | None = None
        self._has_stepped = False
        self._has_seen_end = False
        """Whether the run has finished while this script was running, so that its exit is no failure."""
        session.log.listeners.append(self._on_event)

    @property
    def has_stepped(self) -> bool:
        """Whether the script has shown that it works on this machine."""
        return self._has_stepped or self._memory.read().steps > 0

    async def wait_until_joined(self) -> None:
        """Start the script unless it runs, and wait for its ``atoll.join``. Raises :class:`AtollError` if it ends."""
        if self._process is not None and self._process.poll() is not None:
            await self._stop()
        while self.server.connection is None:
            await self._keep_started()
            await asyncio.sleep(POLL)

    async def watch(self) -> None:
        """Start the script again whenever the island is unparked, and raise :class:`AtollError` if it ends early."""
        while True:
            if not self.trainer.is_parked:
                await self._keep_started()
            await asyncio.sleep(POLL)

    async def wait_for_exit(self) -> str:
        """Let the script do what follows its loop. Return how it has ended if it has failed, or else ""."""
        while self._process is not None and self._process.poll() is None:  # noqa: ASYNC110
            await asyncio.sleep(POLL)
        code = None if self._process is None else self._process.returncode
        return _describe_exit(code) if code else ""

    async def park(self) -> None:
        """Take the script's last steps and end it, which frees its device. Rounds can still average those steps."""
        self.trainer.is_parked = True
        await self._stop()

    async def close(self) -> None:
        """End the script, and free the shared memory."""
        try:
            await self._stop()
        finally:
            if self._ending is not None:
                self._ending.cancel()
            self._session.log.listeners.remove(self._on_event)
            self._memory.close()

    # --- the process

    async def _keep_started(self) -> None:
        if self._failure is not None:
            raise self._failure
        if self._process is None:
            self._start()
            return
        self._has_seen_end |= self.trainer.is_finished
        code = self._process.poll()
        if code is None or self.trainer.is_finished:
            return
        if self._has_seen_end:  # The run has been extended since, so the next call starts the script again.
            await self._stop()
        elif code:  # The run's page shows these texts, so they do not quote the command.
            raise ResourceError(f"the training script {_describe_exit(code)}")
        else:
            raise ResourceError(
                "the training script has ended before the run; it has to call atoll.join and loop until run.finished"
            )

    def _start(self) -> None:
        command = self._command
        self._has_seen_end = False
        folder = PrivateFolder()
        self._opened.callback(folder.remove)
        path = folder.socket("node")  # A path also reaches the ranks of torchrun, unlike a descriptor.
        script = Program(
            command.words,
            stdout=sys.__stderr__ if command.keeps_off_stdout else None,
            # A service's log would otherwise get the script's lines late, and not at all if it is killed.
            env={"PYTHONUNBUFFERED": "1", **command.environment, NODE_SOCKET: path},
            parent_death_signal=None,  # The closed socket raises an error in the script, which may then save.
        )
        try:
            listener = self._opened.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(path)
            listener.listen()
            listener.setblocking(False)
            self._process = script.start_blocking()
        except OSError as error:
            self._opened.close()
            raise ResourceError(f"the training script cannot be started: {error.strerror or error}") from None
        self._session.event("preparing", task="script")
        self._spawn(self._accept_all(listener))

    async def _stop(self) -> None:
        """End the script. It keeps its time to save if the caller is cancelled, as by the run's end or Ctrl-C."""
        if self._process is None:
            return
        if self._ending is None or self._ending.done():
            self._ending = asyncio.create_task(self._end(self._process))
        await asyncio.shield(self._ending)

    async def _end(self, process: subprocess.Popen[bytes]) -> None:
        """Ask the script to exit, then terminate it, and then kill it. Nothing that it has started is left."""
        tree = ProcessTree(process)
        try:
            connection = self.server.connection
            is_running = process.poll() is None
            if is_running and connection is not None:
                async with self.trainer.holding():
                    connection.send(Dismissed())
            # After the run's end, the script has left atoll.join, and may be saving the model.
            if is_running and (connection is not None or self.trainer.is_finished):
                await tree.wait(EXIT_WITHIN)
            tree.send_signal(signal.SIGTERM)
            await tree.wait(KILL_AFTER)
        finally:
            tree.kill()
            for task in self._tasks:
                task.cancel()
        await run_in_thread(process.wait)
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._opened.close()
        self._process = None

    # --- its calls of atoll.join

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            self._failure = self._failure or task.exception()

    def _on_event(self, record: dict[str, Any]) -> None:
        self.server.on_event(record)
        connection = self.server.connection
        if connection is not None and record["event"] == "commit":  # The node prints the events itself.
            connection.send_event(record)

    async def _accept_all(self, listener: socket.socket) -> None:
        while True:
            channel, _ = await asyncio.get_running_loop().sock_accept(listener)
            self._spawn(self._serve(channel))

    async def _serve(self, channel: socket.socket) -> None:
        with contextlib.suppress(ConnectionError):
            socket.send_fds(channel, [f"{atoll.__version__}\n".encode()], [self._memory.fd])
        reader, writer = await asyncio.open_unix_connection(sock=channel, limit=MAX_LINE)
        with contextlib.closing(writer):
            connection = LoopConnection(reader, writer)
            answering = asyncio.create_task(self._answer(connection))
            try:
                await connection.listen()
            finally:
                async with self.trainer.between_copies():
                    answering.cancel()
                await asyncio.wait([answering])
            if not answering.cancelled():
                answering.result()

    async def _answer(self, connection: LoopConnection) -> None:
        """Serve one call of ``atoll.join``. Any error is raised in the script, which would otherwise wait forever."""
        try:
            request = await connection.requests.get()
            assert isinstance(request, Open)
            self._spec.inventory.check(request.inventory)
            await self._take_turn()
            try:
                self.server.accept(connection, request)
                self._on_joined(request.device)
                await self.server.answer_all(connection)
            finally:
                self._has_stepped = self.has_stepped
                self.server.connection = None
                self.trainer.detach()
                self._joined.release()
        except Exception as error:
            connection.send(Failed(type(error).__name__, str(error)))
            if not isinstance(error, AtollError):
                raise

    async def _take_turn(self) -> None:
        try:
            async with asyncio.timeout(REJOIN_WITHIN):
                await self._joined.acquire()
        except TimeoutError:
            raise UsageError(
                "`atoll node` serves one training loop, and another call of atoll.join is using it; close that run "
                "first, let the processes join together after torch.distributed.init_process_group, or start a node "
                "for each"
            ) from None


def _describe_exit(code: int) -> str:
    if code > 0:
        return f"has ended with code {code}; its output tells why"
    return f"was ended by signal {-code} ({signal.strsignal(-code)})"
