"""Starts, talks to and stops the peer process (:mod:`atoll.node.runtime.loop_peer`) from the user's process.

Everything here blocks, and uses no thread, event loop or signal handler, so it works wherever the user's code runs.
"""

from __future__ import annotations

import contextlib
import os
import re
import select
import signal
import socket
import weakref
from collections.abc import Callable
from typing import Any, TypeVar

from atoll.node.islands.loop_channel import Event, Failed, Note, Proceed, Reply, Request, Wanted, encode, to_loop
from atoll.node.islands.shared_memory import SharedMemory
from atoll.protocol.base.child_process import BlockingChild
from atoll.protocol.base.errors import AtollError, ResourceError, error_named

R = TypeVar("R", bound=Reply)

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


class PeerLink:
    """The peer process and the connection to it. The process also ends when this object or its process goes away.

    Args:
        elements: The number of float32 values in the shared memory.
        on_event: Receives the records of the peer's event log.
        on_silence: Called regularly while a reply is awaited.
    """

    def __init__(
        self, elements: int, on_event: Callable[[dict[str, Any]], None], on_silence: Callable[[], None] = lambda: None
    ) -> None:
        self.is_wanted = False
        """Whether the peer has asked for an exchange, or has failed."""
        self._on_event = on_event
        self._on_silence = on_silence
        self._number = 0
        self._received = bytearray()
        self._failure: AtollError | None = None
        self.memory = SharedMemory.create(elements)
        self._close_memory = weakref.finalize(self, self.memory.close)
        fd = self.memory.fd
        self._child = BlockingChild("atoll.node.runtime.loop_peer", 0, fd, os.getpid(), pass_fds=[fd])
        self._socket = self._child.channel
        self._stop = weakref.finalize(self, self._child.close, LEAVE_TIMEOUT)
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

    def ask(self, request: Request, kind: type[R]) -> R:
        """Send a request and wait for its reply. Raises :class:`AtollError` if the peer has failed."""
        self._number = request.number = self._number + 1
        self.send(request)
        while self._failure is None:
            reply = self._receive()
            if isinstance(reply, kind) and reply.number == request.number:
                return reply
        raise self._failure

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
            case Failed():
                self._failure, self.is_wanted = error_named(message.kind, in_keywords(message.message)), True
            case _:
                self.is_wanted &= not isinstance(message, Proceed)
                return message
        return None

    def _cause_of_death(self) -> ResourceError:
        code, output = self._child.wait(LEAVE_TIMEOUT)
        how = "was killed" if code == -signal.SIGKILL else "ended unexpectedly"
        return ResourceError(
            f"atoll's peer process {how}; join again with the same state folder to continue"
            + (f". Its last output was:\n{output}" if output else "")
        )
