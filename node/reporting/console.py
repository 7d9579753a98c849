"""Prints a node's events, and keeps one live progress line on a terminal.

This module decides which events get a line, and :mod:`.wording` words them.
"""

import contextlib
import errno
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable
from enum import StrEnum
from typing import TYPE_CHECKING, Any

import msgspec

import atoll
from atoll.protocol.base.errors import Lack
from atoll.protocol.base.printable import harmless, printable

from .event_lines import (
    OFFLINE,
    WORKING,
    below_quorum,
    box_progress,
    describe,
    is_outdated,
)
from .transfers import DOWNLOADS, Downloads, LinkLines
from .waits import Waits
from .wording.lines import Wording

if TYPE_CHECKING:
    from rich.console import Console
    from rich.live import Live


PROGRESS_EVERY = 60.0
"""Seconds between progress lines when the output is not a terminal."""
PROGRESS_LASTS = 10.0
"""Seconds for which the last ``progress`` event of a box's node counts as current."""
IN_ROUNDS = ("training", "averaging", "waiting", "joining")
"""The states through which a node passes in the course of rounds. A change among them gets no line."""
ABORTS = 3
"""From this many aborted rounds in a row, their lines give that number."""
LOOK_EVERY = 1.0
"""Seconds between two looks at whether a wait needs a line."""
QUIET_STATES = ("paused", "standing by", "finished", "leaving", *Lack)
"""The states in which no progress lines are printed."""
WARNINGS = ("warning", "refused", "void", "ended", "unreachable", "link", "lie")
"""The events that are shown in yellow."""
FROM_ANY_NODE = ("warning", "void", "ended", "unreachable", "trainer", "diverged", "recovered", "lie")
"""The events of a box's further nodes that get a line. For the others, those of the first node stand for all."""
IF_DIFFERENT = {"no_lane": "reason", "reachable": "reachable"}
"""Further events of those nodes, which get a line if this field differs from that of the last such line."""


def _is_routine(event: dict[str, Any]) -> bool:
    """Return whether an event is a detail of the protocol, on which a user need not act. It stays in the log."""
    kind = event["event"]
    if kind == "refused":
        return event.get("fault") in ("slow", "gone")
    return kind == "seal" or (kind == "anchor" and event.get("held") is True)


class LogStyle(StrEnum):
    """The format of a process's console output. The event log is written in every case."""

    auto = "auto"
    """Use ``console`` on a terminal, and ``plain`` elsewhere."""
    console = "console"
    plain = "plain"
    json = "json"
    """Print each event to standard output as one line of JSON."""
    quiet = "quiet"


class ConsoleEcho:
    """Prints events. Pass it to an ``EventLog`` as ``echo``, and close it after use."""

    def __init__(
        self,
        style: LogStyle,
        *,
        console: Console | None = None,
        clock: Callable[[], float] = time.monotonic,
        unit: str = "tokens",
        is_verbose: bool = False,
        is_for_organiser: bool = False,
    ) -> None:
        self._is_for_organiser = is_for_organiser
        self._clock = clock
        self._wording = Wording(unit, is_verbose=is_verbose)
        self._is_verbose = is_verbose
        self._json = style is LogStyle.json
        self._quiet = style is LogStyle.quiet
        self._next_progress = 0.0
        self._next_catch_up = 0.0
        self._state_line = ""
        """The last line about the node's state, which is not repeated."""
        self._rest = ""
        """The state from the last ``rest`` event while the node rests, or else ""."""
        self._missing = ""
        """The reason from the last ``state`` event while the run is below its quorum, or else ""."""
        self._is_offline = False
        self._knows_of_nat = False
        """Whether the user has been told how to make the node reachable."""
        self._downloads = Downloads()
        self._link = LinkLines()
        self._lone = False
        """Whether the newest commit is a single-peer commit."""
        self._aborts = 0
        """The number of aborted rounds in a row."""
        self._box_size = 1
        self._nodes: dict[int, dict[str, Any]] = {}
        """The newest ``progress`` event of each further node of a box."""
        self._said: dict[str, object] = {}
        """For the events of :data:`IF_DIFFERENT`, the value in the last line."""
        self._waits = Waits(clock())
        self._lock = threading.RLock()
        self._closed = threading.Event()
        self._teller: threading.Thread | None = None
        self._live: Live | None = None
        self._console = console
        if not self._json and not self._quiet and console is None:
            from rich.console import Console as RichConsole

            self._console = RichConsole(stderr=False, highlight=False, emoji=False)
        if self._console is not None and style in (LogStyle.auto, LogStyle.console) and self._console.is_terminal:
            from rich.live import Live as RichLive

            self._live = RichLive("", console=self._console, auto_refresh=False, transient=True)
            self._live.start()

    def __call__(self, event: dict[str, Any]) -> None:
        with self._lock:
            if not self._quiet:
                self._write_safely(lambda: self._show(event))

    @property
    def is_for_people(self) -> bool:
        """Whether lines of text are printed, as opposed to JSON or nothing."""
        return not self._json and not self._quiet

    def finish_with(self, lines: Iterable[str]) -> None:
        """Close, and print the last lines. They get no time and are not wrapped, so that a command can be copied."""
        self.close()
        console = self._console
        if console is not None and self.is_for_people:
            text = "\n".join(["", *(harmless(line, keep="") for line in lines)])
            self._write_safely(lambda: console.print(text, markup=False, soft_wrap=True))

    def announce_waits(self, task: str = "") -> None:
        """Say what every long wait is for, until :meth:`close`. A thread does it, as the event loop may be held up too.

        Args:
            task: What the node does until its next event, as a key of :data:`.waits.TASKS`.
        """
        with self._lock:
            self._waits = Waits(self._clock(), task)
        if self._teller is None and self.is_for_people:
            teller = threading.Thread(target=self._keep_announcing, name="atoll-waits", daemon=True)
            with contextlib.suppress(RuntimeError):  # The node reports a shortage of threads where it matters.
                teller.start()
                self._teller = teller

    def _keep_announcing(self) -> None:
        while not self._closed.wait(LOOK_EVERY):
            self.announce_wait()

    def announce_wait(self) -> None:
        """Print the line about the present wait, if one is due. A caller without threads uses this while it blocks."""
        with self._lock:
            if self.is_for_people:
                self._write_safely(self._show_wait)

    def _show_wait(self) -> None:
        if line := self._waits.line(self._clock()):
            self._print(line)

    def _write_safely(self, write: Callable[[], None]) -> None:
        """Call ``write`` and ignore output errors.

        A closed pipe, a closed terminal or a full disk must not stop the node or change its exit code.
        """
        try:
            write()
        except (OSError, ValueError, SystemExit) as error:  # rich raises SystemExit on a broken pipe.
            if isinstance(error, UnicodeEncodeError) or getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
                return  # The next write may succeed.
            self._quiet = True
            self._discard_output()

    def _discard_output(self) -> None:
        """Redirect the output to the null device, so that flushing its buffers at exit cannot fail."""
        with contextlib.suppress(OSError, ValueError):
            nobody = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nobody, (sys.stdout if self._console is None else self._console.file).fileno())
            os.close(nobody)

    def _show(self, event: dict[str, Any]) -> None:
        if self._json:
            sys.stdout.write(msgspec.json.encode(event).decode() + "\n")
            sys.stdout.flush()
            return
        is_news = self._is_news(event)
        if node := event.get("node"):
            self._show_node(node, event, is_news)
            return
        self._wording.note(event)
        self._track(event)
        self._waits.note(event, self._clock())
        if event["event"] == "progress":
            self._show_progress(event)
        elif event["event"] == "exit" and event.get("code") not in (None, 0, 130):
            pass  # The command prints the error when it exits.
        elif (text := self._line(event, is_news)) is not None:
            self._print(text, self._style(event))

    def _track(self, event: dict[str, Any]) -> None:
        """Remember what later lines need to know of an event."""
        kind = event["event"]
        if kind == "box":
            self._box_size = len(event["nodes"])
        elif kind in ("start", "phase"):
            self._lone = False
            self._is_offline = False
        elif kind == "rest":
            self._rest = event["state"]
            self._missing = ""
            self._state_line = ""
        elif kind == "state":
            self._missing = str(event["reason"]) if below_quorum(event) else ""
        elif kind in ("commit", "resync"):
            self._lone = bool(event.get("lone"))
            self._aborts = 0
            self._link.is_at_head = kind == "commit" and bool(event.get("took_part", True))
        elif kind == "offline":
            self._is_offline = bool(event.get("reason"))

    def _show_progress(self, event: dict[str, Any]) -> None:
        """Show the progress of this node, or of its whole box, and whatever keeps it from a round with others."""
        if self._rest:
            event = event | {"state": self._rest}
        remarks = []
        if self._box_size > 1:
            current = [other for other in self._nodes.values() if event["t"] - other["t"] < PROGRESS_LASTS]
            nodes = [event, *current]
            working = sum(node["state"] in WORKING for node in nodes)
            remarks.append(f"{working} of {self._box_size} nodes at work")
            event = box_progress(nodes)
        if self._is_offline:
            remarks.append(OFFLINE)
        elif self._missing:
            remarks.append(self._missing)
        if self._lone:
            remarks.append("the last round was made by a single node")
        text = "; ".join([self._wording.progress_line(event), *remarks])
        self._progress(text, event.get("state"))

    def _is_news(self, event: dict[str, Any]) -> bool:
        """Note an event of any node of a box, and return whether it would get a line if a further node had sent it."""
        kind = event["event"]
        if kind == "lane":
            self._said.pop("no_lane", None)
        if kind not in IF_DIFFERENT:
            return kind in FROM_ANY_NODE
        before = self._said.get(kind)
        self._said[kind] = event.get(IF_DIFFERENT[kind])
        return before != self._said[kind]

    def _show_node(self, node: int, event: dict[str, Any], is_news: bool) -> None:
        if event["event"] == "progress":
            self._nodes[node] = event
        elif is_news and (text := self._wording.line(event)) is not None:
            self._print(f"node {node}: {text}", self._style(event))

    def _line(self, event: dict[str, Any], is_news: bool) -> str | None:
        if _is_routine(event) or self._is_one_of_many(event):
            return None
        if event["event"] == "warning" and self._is_for_organiser:
            return self._wording.line(event | {"for_organiser": False})
        if event["event"] == "void":
            self._aborts += 1
            if self._aborts >= ABORTS:
                return f"{self._wording.line(event)}. That is {self._aborts} in a row"
        if event["event"] == "link":
            return None if self._rest else self._link.note(event, self._clock())
        if event["event"] in DOWNLOADS:
            timed = self._downloads.note(event, self._clock())
            return None if timed is None else describe(timed)
        if self._rest and event["event"] == "state":
            return None  # It would read as if the node trained again, or left for good.
        if event["event"] == "state":
            return self._state_change(event)
        if event["event"] == "reachable" and not event.get("reachable"):
            if self._knows_of_nat:
                return "others cannot open connections to this node" if is_news else None
            self._knows_of_nat = True
        return self._wording.line(event)

    def _is_one_of_many(self, event: dict[str, Any]) -> bool:
        """Return whether an event needs no line because a node catches up, maybe with hundreds of commits."""
        if self._is_verbose or event["event"] != "commit" or event.get("took_part", True):
            return False
        if self._clock() < self._next_catch_up:
            return True
        self._next_catch_up = self._clock() + PROGRESS_EVERY
        return False

    def _state_change(self, event: dict[str, Any]) -> str | None:
        """Return the line for a ``state`` event, unless it is only the next stage of a round, or says nothing new."""
        state = event.get("state")
        before = self._state_line
        line = describe(event)
        if below_quorum(event):
            if self._is_offline:
                line = f"now {state}: {OFFLINE}"
            if before.partition(": ")[2] == str(line).partition(": ")[2]:
                return None  # Only its samples have run out, or it has got more.
        elif state == "joining" and before != "now training":
            line = "now catching up with the run"
        elif state in IN_ROUNDS and (before == "now training" or state != "waiting"):
            line = "now training"
        elif state == "finished":
            line = "the run is over"
        self._state_line = line or ""
        if state == "paused":  # The line of the `phase` event has said so.
            return None
        if state == "leaving":  # A node also leaves a phase for the next. The `phase` or `exit` event says which it is.
            return None
        return None if line == before else line

    def _progress(self, text: str, state: object) -> None:
        if self._live is not None:
            from rich.text import Text

            self._live.update(Text(printable(text)), refresh=True)
        elif state not in QUIET_STATES and self._clock() >= self._next_progress:
            self._next_progress = self._clock() + PROGRESS_EVERY
            self._print(text)

    def _print(self, text: str, style: str | None = None) -> None:
        if self._console is not None:
            from .terminal import wrap

            line = f"{time.strftime('%H:%M:%S')} {printable(text)}"
            if self._console.is_terminal:
                line = wrap(line, self._console.width, indent=9)
            self._console.print(line, style=style, markup=False, soft_wrap=True)

    @staticmethod
    def _style(event: dict[str, Any]) -> str | None:
        kind = event["event"]
        if kind == "diverged":
            return "red"
        if kind in ("phase", "announcement"):
            return "yellow" if is_outdated(atoll.__version__, event.get("min_version")) else "cyan"
        if kind in WARNINGS or event.get("lone") or event.get("held") is False:
            return "yellow"
        if kind == "reachable" and not event.get("reachable"):
            return "yellow"
        if kind == "state" and below_quorum(event):
            return "yellow"
        if kind == "offline" and event.get("reason"):
            return "red"
        if kind == "unreached" and event.get("reasons"):
            return "yellow"
        return "green" if kind == "commit" and event.get("took_part", True) else None

    def close(self) -> None:
        """Remove the live progress line. This may be called more than once."""
        self._closed.set()
        if self._teller is not None:
            self._teller.join(LOOK_EVERY)
        live, self._live = self._live, None
        if live is not None:
            self._write_safely(live.stop)
        try:
            (sys.stdout if self._console is None else self._console.file).flush()
        except OSError, ValueError:
            self._discard_output()
