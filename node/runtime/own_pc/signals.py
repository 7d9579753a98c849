"""A signal of the owner's use of the machine, and the probe that reads one without ever blocking the node."""

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from atoll.protocol.base.printable import printable

READ_EVERY = 2.0
ANSWER_WITHIN = 20.0
"""Seconds after which a reading counts as hung, and the one before it as outdated."""
MAX_ERROR = 200


class SignalUnavailable(Exception):
    """A signal cannot be read here. The message has the form "cause; fix", or only the cause."""


@dataclass(frozen=True)
class Signal:
    """One way to notice something about the machine, usually that its owner needs it."""

    subject: str
    """What the signal shows, such as "other programs' load on the GPU"."""
    read: Callable[[], str]
    """Returns what it notices now as a reason, or an empty string. It may block, and raise anything."""
    readings: int = 1
    """How many readings in a row must give a reason. Three pass over a burst of load, as when a window opens."""


class Probe:
    """Reads a signal in a thread, one reading at a time. A signal that fails or hangs gives no reason."""

    def __init__(self, signal: Signal) -> None:
        self.signal = signal
        self._thread: threading.Thread | None = None
        self._started_at = -math.inf
        self._outcome = "", ""
        """The reason and the error of the thread's reading."""
        self._streak = 0
        self.latest = ""
        """The reason in the latest reading."""
        self.problem = ""
        """Why the latest reading has failed, in the form of :class:`SignalUnavailable`'s message."""

    @property
    def reason(self) -> str:
        """The latest reason, if it has lasted long enough."""
        return self.latest if self._streak >= self.signal.readings else ""

    def poll(self, now: float) -> None:
        """Take the result of a finished reading, and start the next one if it is due."""
        self._collect(now)
        if self._thread is None and now - self._started_at >= READ_EVERY:
            self._start(now)

    def read_now(self) -> None:
        """Block until one more reading has ended or counts as hung."""
        if self._thread is None:
            self._start(time.monotonic())
        if self._thread is not None:
            self._thread.join(ANSWER_WITHIN)
        self._collect(time.monotonic())

    def _start(self, now: float) -> None:
        self._started_at = now
        thread = threading.Thread(target=self._read, daemon=True, name="atoll probe")
        try:
            thread.start()
            self._thread = thread
        except RuntimeError as error:  # The machine has no thread to spare.
            self._take("", str(error))

    def _collect(self, now: float) -> None:
        if self._thread is None:
            return
        if not self._thread.is_alive():
            self._thread = None
            self._take(*self._outcome)
        elif now - self._started_at >= ANSWER_WITHIN:
            self._take("", f"the system has not answered within {ANSWER_WITHIN:.0f} s")

    def _take(self, reason: str, problem: str) -> None:
        self.latest = reason
        self.problem = problem
        self._streak = self._streak + 1 if reason else 0

    def _read(self) -> None:
        try:
            self._outcome = self.signal.read(), ""
        except SignalUnavailable as error:
            self._outcome = "", str(error)
        except Exception as error:
            self._outcome = "", printable(f"{type(error).__name__}: {error}", MAX_ERROR)
