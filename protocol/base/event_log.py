"""The event log: a file of JSON lines in which a node or bootstrap peer records what it does.

Every line has the fields ``t`` (Unix time), ``event`` and ``peer``. :mod:`atoll.node.reporting.events` lists the events
and their other fields. :func:`missing` and :func:`is_missing` write and recognise the ``reason`` field of a peer that
is waiting for a quorum.
"""

import contextlib
import errno
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec

from .printable import printable, repair_text
from .private_files import PRIVATE_FILE
from .state_folder import folder_error

EVENT_FILE = "events.jsonl"
TEXTS = "reason", "message"
"""The free-text fields. They may quote other peers, so they are sanitised."""
ROTATE_AT = 64 * 1024 * 1024
"""At this size in bytes the log is renamed to ``events.jsonl.1`` and restarted, so that it cannot fill the disk."""
_BELOW_QUORUM = "peers that a round needs are here"


class EventLog:
    """Appends events to a file. The methods are thread-safe.

    A full disk does not stop the process: events that cannot be written are counted in ``dropped``.

    Args:
        path: The log file, or None to write no file.
        peer: The id of the peer that owns the log.
        echo: Called with every event, for example to show it on a console.
        clock: Returns the Unix time.
        rotate_at: The size in bytes at which the file is rotated.
    """

    def __init__(
        self,
        path: Path | None,
        peer: str = "",
        *,
        echo: Callable[[dict[str, Any]], None] | None = None,
        clock: Callable[[], float] = time.time,
        rotate_at: int = ROTATE_AT,
    ) -> None:
        self.path = path
        self.peer = peer
        self.dropped = 0
        self._echo = echo
        self.listeners: list[Callable[[dict[str, Any]], None]] = []
        """They are called like ``echo``, and may come and go."""
        self._clock = clock
        self._rotate_at = rotate_at
        self._lock = threading.Lock()
        self._file = -1
        self._closed = path is None
        if path is not None:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                self._open(path)
            except OSError as error:
                raise folder_error(path, error) from error

    def _open(self, path: Path) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, PRIVATE_FILE)
        size = os.fstat(self._file).st_size
        # A crash may have left a partial line, which must not swallow the next event.
        if size and os.pread(self._file, 1, size - 1) != b"\n":
            os.write(self._file, b"\n")

    def write(self, event: str, /, **fields: Any) -> None:
        """Append one event. Bytes are written as hex, and NaN and infinity as null.

        A field named ``peer`` is stored as ``from``, because ``peer`` always names the owner of the log.
        """
        record: dict[str, Any] = {"t": round(self._clock(), 3), "event": event, "peer": self.peer}
        for key, value in fields.items():
            plain = value.hex() if isinstance(value, bytes | bytearray | memoryview) else value
            if key in TEXTS and isinstance(plain, str):
                plain = printable(plain)
            record["from" if key == "peer" else key] = plain
        try:
            line = msgspec.json.encode(record) + b"\n"
        except UnicodeEncodeError:  # A path or an argument contains bytes that the locale could not decode.
            record = _repaired(record)
            line = msgspec.json.encode(record) + b"\n"
        with self._lock:
            if not self._closed and self.path is not None:
                try:
                    found = os.fstat(self._file)
                    size = found.st_size + len(line)
                    if size > self._rotate_at or not (found.st_nlink or self.path.exists()):
                        try:
                            self._rotate(self.path)
                        except OSError:
                            # The next event retries the rotation. Until then the file may grow to twice its limit.
                            if size > 2 * self._rotate_at:
                                raise
                    try:
                        self._append(line)
                    except OSError as error:
                        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                            raise
                        # Health checks read the newest events, so delete the rotated log to make room.
                        self.path.with_name(self.path.name + ".1").unlink()
                        self._append(line)
                except OSError:
                    self.dropped += 1
        if self._echo is not None:
            self._echo(record)
        for listener in tuple(self.listeners):
            listener(record)

    def _append(self, line: bytes) -> None:
        """Append a whole line, or raise OSError and append nothing. A partial line would corrupt the next event."""
        size = os.fstat(self._file).st_size
        if os.write(self._file, line) < len(line):
            os.ftruncate(self._file, size)
            raise OSError(errno.ENOSPC, "only part of the line could be written")

    def _rotate(self, path: Path) -> None:
        """Start a new log file. If this raises OSError, the old file stays in use."""
        new = path.with_name(path.name + ".new")
        opened = os.open(new, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, PRIVATE_FILE)
        kept = path.with_name(path.name + ".1")
        try:
            with contextlib.suppress(FileNotFoundError):  # The log may have been deleted.
                os.replace(path, kept)
            try:
                os.replace(new, path)
            except OSError:
                os.replace(kept, path)
                raise
        except OSError:
            os.close(opened)
            raise
        # Swap before closing: the system reuses a closed descriptor's number for the next file it opens.
        old, self._file = self._file, opened
        os.close(old)

    def close(self) -> None:
        """Close the file if it is open. Later events go only to ``echo``."""
        with self._lock:
            if not self._closed:
                self._closed = True
                os.close(self._file)


def _repaired(value: Any) -> Any:
    """Apply :func:`repair_text` to every string in a JSON value."""
    if isinstance(value, dict):
        return {_repaired(key): _repaired(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_repaired(item) for item in value]
    return repair_text(value) if isinstance(value, str) else value


def missing(here: int, quorum: int) -> str:
    """Return the ``reason`` text of a peer that sees only ``here`` of the ``quorum`` peers that a round needs."""
    return f"{here} of {quorum} {_BELOW_QUORUM}"


def quorum_for(here: int) -> int:
    """Return a quorum for so many peers: most of them, so that one may leave, but 3 if possible, to outvote a liar."""
    return max(here // 2 + 1, min(here, 3), 2)


def quorum_remedy(here: int) -> str:
    """Return how the organiser of a run lowers its quorum for the ``here`` peers that are present."""
    return f"the organiser can lower the quorum with `atoll run set ADDRESS round.quorum={quorum_for(here)}`"


def is_missing(reason: str) -> bool:
    """Return whether ``reason`` was produced by :func:`missing`."""
    return reason.endswith(_BELOW_QUORUM)
