"""Keeps problems with standard output and standard error from changing the outcome of a command.

A stream may be closed, its terminal may disappear or be paused, and its encoding may lack some characters.
"""

import codecs
import contextlib
import errno
import io
import os
import select
import sys
import threading
from collections import deque
from typing import Any

ROOM = 1 << 20
"""The most bytes that are buffered for a slow reader. Further output is dropped."""
PATIENCE = 1.0
"""The seconds to wait at exit for buffered output to be written."""


def open_missing() -> None:
    """Open the null device on each standard descriptor that is closed (``>&-``).

    Otherwise the next file or socket would get that descriptor and receive everything that is printed.
    """
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # open() returns the lowest free descriptor.
    sys.stdout = sys.stdout or open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115 - stays open until exit
    sys.stderr = sys.stderr or open(os.devnull, "w", encoding="utf-8")  # noqa: SIM115


class _Terminal(io.FileIO):
    """A terminal that discards output once it has been closed."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            return memoryview(data).nbytes


class _Writer:
    """Writes queued output in order from a background thread."""

    def __init__(self) -> None:
        self._pieces: deque[tuple[int, bytes]] = deque()
        self._waiting = 0
        """The number of queued bytes, including those being written."""
        self._changed = threading.Condition()
        self._gone: set[int] = set()
        """The descriptors whose reader has exited."""
        self._given_up = False
        self._thread: threading.Thread | None = None

    def take(self, number: int, piece: bytes) -> None:
        """Queue ``piece`` for the descriptor ``number``. Drop it if the queue is full."""
        with self._changed:
            if self._waiting + len(piece) > ROOM or number in self._gone:
                return
            self._pieces.append((number, piece))
            self._waiting += len(piece)
            if self._thread is None:
                self._thread = threading.Thread(target=self._write, daemon=True, name="atoll output")
                self._thread.start()
            self._changed.notify_all()

    def settle(self) -> None:
        """Wait up to :data:`PATIENCE` seconds for the queue to drain. After one timeout, never wait again."""
        with self._changed:
            if not self._given_up:
                self._given_up = not self._changed.wait_for(lambda: not self._waiting, PATIENCE)

    def _write(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pieces)
                number, piece = self._pieces.popleft()
            rest = memoryview(piece)
            try:
                while rest and number not in self._gone:
                    try:
                        rest = rest[os.write(number, rest) :]
                    except BlockingIOError:  # Another user of the descriptor made it non-blocking.
                        select.select([], [number], [])
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT):  # A full disk may have room again later.
                    self._gone.add(number)
            with self._changed:
                self._waiting -= len(piece)
                self._changed.notify_all()


class _Unhurried(io.RawIOBase):
    """A stream whose writes never block, even on a terminal paused with Ctrl-S, a pager or an unread pipe."""

    def __init__(self, number: int, writer: _Writer) -> None:
        self._number = number
        self._writer = writer

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._number

    def isatty(self) -> bool:
        return os.isatty(self._number)

    def write(self, data: Any) -> int:
        piece = bytes(data)
        self._writer.take(self._number, piece)
        return len(piece)


_writers: dict[tuple[int, int], _Writer] = {}
"""One writer per file, so that output to one terminal stays in order and a blocked file delays no other."""


def _escape_or_replace(error: UnicodeError) -> tuple[bytes, int]:
    """Encode like ``surrogateescape``, which restores the bytes of file names, but write "?" where that would fail."""
    assert isinstance(error, UnicodeEncodeError)
    points = map(ord, error.object[error.start : error.end])
    return bytes(point - 0xDC00 if 0xDC80 <= point <= 0xDCFF else ord("?") for point in points), error.end


codecs.register_error("atoll.escape_or_replace", _escape_or_replace)
_LENIENT_ERRORS = {"strict": "replace", "surrogatepass": "replace", "surrogateescape": "atoll.escape_or_replace"}
"""A replacement for each encoding error handler that can raise. Python uses ``surrogateescape`` in the C locale."""


def be_lenient(*, unhurried: bool = False) -> None:
    """Make printing tolerate a closed terminal and characters that the stream cannot encode.

    Args:
        unhurried: Never block on output. Services need this because peers would consider a blocked node dead. Unread
            output is eventually dropped, but remains in the event log.
    """
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if not isinstance(stream, io.TextIOWrapper):
            continue
        errors = _LENIENT_ERRORS.get(stream.errors or "strict", stream.errors)
        if unhurried:
            stream.flush()
            file = os.fstat(stream.fileno())
            writer = _writers.setdefault((file.st_dev, file.st_ino), _Writer())
            raw = io.BufferedWriter(_Unhurried(stream.fileno(), writer))
            setattr(sys, name, io.TextIOWrapper(raw, stream.encoding, errors, line_buffering=True))
        elif stream.isatty():
            terminal = io.BufferedWriter(_Terminal(stream.fileno(), "w", closefd=False))
            setattr(sys, name, io.TextIOWrapper(terminal, stream.encoding, errors, line_buffering=True))
        else:
            stream.reconfigure(errors=errors)


def flush() -> None:
    """Flush pending output. Discard what cannot be written, so that Python does not fail on it again at exit."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError, ValueError:
            with contextlib.suppress(OSError, ValueError):
                os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
    for writer in _writers.values():
        writer.settle()
