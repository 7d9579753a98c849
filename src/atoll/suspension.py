"""Makes Ctrl-Z suspend a command's children too. They have sessions of their own, so the terminal does not."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator

WAKE_ORPHANS = 'read -r _ || kill -CONT "$@"'
"""A shell script that continues some processes if its input closes without a line."""


def suspend_children_too() -> None:
    """Handle SIGTSTP, unless it is ignored. Call this in the main thread."""
    if signal.getsignal(signal.SIGTSTP) is signal.SIG_DFL:
        signal.signal(signal.SIGTSTP, _suspend)


def _suspend(number: int, frame: object) -> None:
    signal.signal(signal.SIGTSTP, signal.SIG_IGN)
    try:
        with _descendants_stopped():
            signal.signal(signal.SIGTSTP, signal.SIG_DFL)
            signal.raise_signal(signal.SIGTSTP)  # This returns after `fg` or `bg`.
    finally:
        signal.signal(signal.SIGTSTP, _suspend)


@contextlib.contextmanager
def _descendants_stopped() -> Iterator[None]:
    import psutil

    stopped = []
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            if process.status() != psutil.STATUS_STOPPED:
                process.suspend()
                stopped.append(process)
    # If this process is killed while it is suspended, its children must run to notice that and exit.
    waker = None
    with contextlib.suppress(OSError):
        waker = subprocess.Popen(
            ["/bin/sh", "-c", WAKE_ORPHANS, "sh", *(str(process.pid) for process in stopped)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    try:
        yield
    finally:
        for process in reversed(stopped):  # A parent then finds its children running.
            with contextlib.suppress(psutil.Error):
                process.resume()
        if waker is not None:
            waker.communicate(os.linesep.encode())
