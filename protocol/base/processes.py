"""Starts and ends child processes: atoll's own modules and commands, and the programs that a user names.

A :class:`Program` starts in a session of its own, so Ctrl-C reaches only its parent. :func:`stop` asks it to end, and
:class:`ProcessTree` ends it with everything that it has started.
"""

import asyncio
import contextlib
import fcntl
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import IO, TYPE_CHECKING, Any

from .process_limits import PR_SET_PDEATHSIG, lower_priority, prctl
from .shutdown import INTERRUPTED

if TYPE_CHECKING:
    import psutil

LAST_LINES_WITHIN = 1.0
"""Seconds for the rest of a child's output after its end. A process that has outlived it may keep the pipe open."""
POLL = 0.1
"""Seconds between two looks at processes whose end cannot be awaited."""
DEBUG_OUTPUT = "ATOLL_DEBUG_OUTPUT"
"""The variable that tells a child which descriptor takes its debug log. Its standard error is seldom the user's."""

type Process = asyncio.subprocess.Process | subprocess.Popen[bytes]
type Stream = int | IO[Any] | None


@dataclass(frozen=True)
class Program:
    """What to start as a child. The streams, ``env`` and ``pass_fds`` are those of :class:`subprocess.Popen`."""

    words: Sequence[str]
    _: KW_ONLY
    stdin: Stream = subprocess.DEVNULL
    stdout: Stream = None
    stderr: Stream = None
    env: Mapping[str, str] | None = None
    pass_fds: Sequence[int] = ()
    niceness: int = 0
    """How far its CPU priority is below that of its parent."""
    parent_death_signal: int | None = signal.SIGKILL
    """What Linux sends it when the thread that has started it ends, as when the parent is killed."""

    async def start(self) -> asyncio.subprocess.Process:
        """Start it under the running event loop. Raises :class:`OSError`."""
        return await asyncio.create_subprocess_exec(*self.words, **self._options())

    def start_blocking(self) -> subprocess.Popen[bytes]:
        """Start it without an event loop. Raises :class:`OSError`."""
        return subprocess.Popen(self.words, **self._options())

    def _options(self) -> dict[str, Any]:
        parent = os.getpid()

        def prepare() -> None:
            # This runs between fork and exec, so it may not take locks.
            if self.parent_death_signal is not None:
                prctl(PR_SET_PDEATHSIG, self.parent_death_signal)
                if os.getppid() != parent:
                    os._exit(INTERRUPTED)
            if self.niceness:
                lower_priority(self.niceness)

        needs_preparing = self.parent_death_signal is not None or self.niceness != 0
        return {
            "stdin": self.stdin,
            "stdout": self.stdout,
            "stderr": self.stderr,
            "env": self.env,
            "pass_fds": inherited_descriptors(self.pass_fds),
            "start_new_session": True,
            "preexec_fn": prepare if needs_preparing else None,  # Without one, Python need not copy this process.
        }


class ProcessTree:
    """A child, its process group and its descendants, some of which have sessions of their own, as under torchrun.

    Descendants can be found only while the child runs, so create the tree before asking the child to end.
    """

    def __init__(self, process: Process) -> None:
        self._process = process
        self._descendants: set[psutil.Process] = set()
        self._find_descendants()

    def _find_descendants(self) -> None:
        if _is_running(self._process):
            self._descendants |= descendants(self._process.pid)

    def send_signal(self, number: int) -> None:
        """Send a signal to all of them."""
        self._find_descendants()
        # The group also holds the workers of a child that has died. After the group's end, an unrelated process may
        # have its id.
        if _is_running(self._process) or not _is_taken(self._process.pid):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._process.pid, number)
        for descendant in self._descendants:
            _signal_descendant(descendant, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    async def wait(self, seconds: float) -> None:
        """Wait at most ``seconds`` for the end of the child and its descendants."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while _is_running(self._process) or any(map(_is_alive, self._descendants)):  # noqa: ASYNC110
                    await asyncio.sleep(POLL)


async def stop(process: asyncio.subprocess.Process, patience: float, number: int = signal.SIGTERM) -> None:
    """Send a child the signal ``number``, and kill what is left of its tree after its end or ``patience`` seconds."""
    try:
        send_signal(process, number)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(process.wait(), patience)
    finally:
        ProcessTree(process).kill()
    await process.wait()


def send_signal(process: asyncio.subprocess.Process, number: int) -> None:
    """Send a signal to a child unless it has exited."""
    if process.returncode is None:
        # Process.send_signal() polls first, which would take the exit code away from asyncio's watcher.
        with contextlib.suppress(ProcessLookupError):
            os.kill(process.pid, number)


def descendants(pid: int) -> set[psutil.Process]:
    """Return all descendants of a process, including zombies. Without a free descriptor, none are found."""
    with contextlib.suppress(OSError, ImportError):
        import psutil

        with contextlib.suppress(psutil.Error):
            return set(psutil.Process(pid).children(recursive=True))
    return set()


def _signal_descendant(descendant: psutil.Process, number: int) -> None:
    import psutil

    with contextlib.suppress(psutil.Error, OSError):
        descendant.send_signal(number)


def _is_taken(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        return not isinstance(error, ProcessLookupError)
    return True


def _is_running(process: Process) -> bool:
    code = process.poll() if isinstance(process, subprocess.Popen) else process.returncode
    return code is None


def _is_alive(descendant: psutil.Process) -> bool:
    import psutil

    with contextlib.suppress(psutil.Error):
        return bool(descendant.is_running() and descendant.status() != psutil.STATUS_ZOMBIE)
    return False


def share_debug_output() -> None:
    """Make the standard error of this process the place for the debug log of its descendants."""
    with contextlib.suppress(OSError):
        os.environ[DEBUG_OUTPUT] = _identify(fcntl.fcntl(2, fcntl.F_DUPFD_CLOEXEC, 3))


def debug_output() -> int | None:
    """Return the descriptor of :func:`share_debug_output`, if this process holds it."""
    stated = os.environ.get(DEBUG_OUTPUT, "")
    with contextlib.suppress(OSError, ValueError, OverflowError):
        descriptor = int(stated.partition(":")[0])
        # A program in between may have passed on only the variable, and the number may now be another file's.
        if _identify(descriptor) == stated:
            return descriptor
    return None


def _identify(descriptor: int) -> str:
    status = os.fstat(descriptor)
    return f"{descriptor}:{status.st_dev}:{status.st_ino}"


def inherited_descriptors(own: Sequence[int] = ()) -> list[int]:
    """Return the ``pass_fds`` of a child: its ``own``, and that of the debug log."""
    debug = debug_output()
    return list(own) if debug is None else [*own, debug]
