"""Connects the user's process to its peer: a process of its own, or the ``atoll node`` that has started the script.

Everything here blocks, and uses no thread, event loop or signal handler, so it works wherever the user's code runs.
"""

import contextlib
import os
import re
import select
import signal
import socket
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

import atoll
from atoll.node.islands.loop_channel import (
    Dismissed,
    Event,
    Failed,
    Note,
    Proceed,
    Reply,
    Request,
    Wanted,
    encode,
    to_loop,
)
from atoll.node.islands.shared_memory import SharedMemory
from atoll.protocol.base.child_process import BlockingChild
from atoll.protocol.base.errors import AtollError, ResourceError, UsageError, error_named

LEAVE_TIMEOUT = 10.0
"""Seconds in which the peer process saves its state and ends after SIGTERM."""
FINISH_TIMEOUT = 120.0
"""Seconds for which it may stay at the end of the run to pass on the last commit and write its checkpoint."""
SILENCE = 0.5
"""Seconds without a message after which a blocked caller gets a turn."""
_FLAG = re.compile(r"(?<![\w-])--(state|listen|announce|timeout|name|client|upnp)\b")


def in_keywords(message: str) -> str:
    """Return an error message with the command-line options in it spelled as keyword arguments."""
    return _FLAG.sub(r"\1=", message)


class Link(ABC):
    """The connection to the process that runs the loop's peer.

    Args:
        channel: The connected socket.
        memory: The memory that is shared with that process.
        on_event: Receives the records of the peer's event log.
        on_silence: Called regularly while a reply is awaited.
    """

    def __init__(
        self,
        channel: socket.socket,
        memory: SharedMemory,
        on_event: Callable[[dict[str, Any]], None],
        on_silence: Callable[[], None],
    ) -> None:
        self.is_wanted = False
        """Whether the peer has asked for an exchange, or has failed."""
        self.memory = memory
        self.on_dismissed: Callable[[], None] = lambda: None
        """Called when a node tells the script to exit."""
        self._on_event = on_event
        self._on_silence = on_silence
        self._number = 0
        self._received = bytearray()
        self._failure: AtollError | SystemExit | None = None
        self._close_memory = weakref.finalize(self, memory.close)
        self._socket = channel
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)

    @property
    def has_failed(self) -> bool:
        return self._failure is not None

    def map(self, elements: int) -> None:
        """Map the shared memory anew, once the peer process has given it room for the run's ``elements``."""
        self.memory = SharedMemory(self.memory.fd, elements)
        self._close_memory()

    def send(self, message: Request | Note) -> None:
        """Send a message without waiting for a reply."""
        with contextlib.suppress(ConnectionError):  # The reason is among the messages that are still unread.
            self._socket.sendall(encode(message), getattr(socket, "MSG_NOSIGNAL", 0))

    def poll(self) -> None:
        """Handle the messages that have arrived, without waiting."""
        while self._failure is None and (b"\n" in self._received or self._poll.poll(0)):
            self._receive()

    def ask[R: Reply](self, request: Request, kind: type[R]) -> R:
        """Send a request and wait for its reply.

        Raises:
            AtollError: The peer has failed.
            SystemExit: The node has dismissed the script.
        """
        self._number = request.number = self._number + 1
        self.send(request)
        while self._failure is None:
            reply = self._receive()
            if isinstance(reply, kind) and reply.number == request.number:
                return reply
        raise self._failure

    @abstractmethod
    def close(self, *, is_finished: bool = False) -> None:
        """Leave the run."""

    @abstractmethod
    def _cause_of_death(self) -> ResourceError:
        """Return the error for a connection that the other side has closed."""

    def _receive(self) -> Reply | None:
        """Wait for one message and handle it. Return it if it is a reply."""
        while (end := self._received.find(b"\n")) < 0:
            while not self._poll.poll(1000 * SILENCE):
                self._on_silence()
            try:
                data = self._socket.recv(1 << 16)
            except ConnectionError:
                data = b""
            if not data:
                self._failure, self.is_wanted = self._cause_of_death(), True
                return None
            self._received += data
        line = self._received[:end]
        del self._received[: end + 1]
        match message := to_loop.decode(line):
            case Event():
                self._on_event(message.record)
            case Wanted():
                self.is_wanted = True
            case Dismissed():
                # If ``run.finished`` ended the loop instead, a script would save its local weights as the result.
                self._failure, self.is_wanted = SystemExit(0), True
                self.on_dismissed()
            case Failed():
                self._failure, self.is_wanted = error_named(message.kind, in_keywords(message.message)), True
            case _:
                self.is_wanted &= not isinstance(message, Proceed)
                return message
        return None


class PeerLink(Link):
    """Starts a peer process with shared memory for ``elements`` values. It ends when this object goes away."""

    def __init__(
        self, elements: int, on_event: Callable[[dict[str, Any]], None], on_silence: Callable[[], None] = lambda: None
    ) -> None:
        memory = SharedMemory.create(elements)
        self._child = BlockingChild("atoll.node.runtime.loop_peer", 0, memory.fd, os.getpid(), pass_fds=[memory.fd])
        self._stop = weakref.finalize(self, self._child.close, LEAVE_TIMEOUT)
        super().__init__(self._child.channel, memory, on_event, on_silence)

    def close(self, *, is_finished: bool = False) -> None:
        """Stop the peer process. At the end of the run, first give it time to pass on the last commit."""
        try:
            if is_finished and self._stop.alive:
                with contextlib.suppress(OSError):
                    self._socket.shutdown(socket.SHUT_WR)
                    self._child.wait(FINISH_TIMEOUT)
        finally:
            self._stop()
            self._close_memory()

    def _cause_of_death(self) -> ResourceError:
        code, output = self._child.wait(LEAVE_TIMEOUT)
        how = "was killed" if code == -signal.SIGKILL else "ended unexpectedly"
        return ResourceError(
            f"atoll's peer process {how}; join again with the same state folder to continue"
            + (f". Its last output was:\n{output}" if output else "")
        )


class NodeLink(Link):
    """Connects to the node whose socket is at ``path`` (:mod:`atoll.node.runtime.loop_keeper`)."""

    def __init__(self, path: str, on_event: Callable[[dict[str, Any]], None]) -> None:
        channel = socket.socket(socket.AF_UNIX)
        self._hang_up = weakref.finalize(self, _hang_up, channel, os.getpid())
        channel.settimeout(None)  # The user's code may have set a default timeout.
        try:
            channel.connect(path)
            line, descriptors, _, _ = socket.recv_fds(channel, 256, 1)
        except OSError:
            descriptors = []
        if not descriptors:
            raise self._cause_of_death()
        os.set_inheritable(descriptors[0], False)
        super().__init__(channel, SharedMemory(descriptors[0], 0), on_event, lambda: None)
        version = line.decode().strip()
        if version != atoll.__version__:
            raise UsageError(
                f"this script has imported atoll {atoll.__version__}, but its node is atoll {version}; start the node "
                "from the script's environment, with `python -m atoll node`"
            )

    def close(self, *, is_finished: bool = False) -> None:
        self._hang_up()
        self._close_memory()

    def _cause_of_death(self) -> ResourceError:
        return ResourceError("the `atoll node` that has started this script does not answer; start the node again")


def _hang_up(channel: socket.socket, owner: int) -> None:
    """End a connection, although forks such as DataLoader workers hold it too. In a fork, close only its copy."""
    if os.getpid() == owner:
        with contextlib.suppress(OSError):
            channel.shutdown(socket.SHUT_RDWR)
    channel.close()
