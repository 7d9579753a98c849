"""Signal handling while a command is starting up.

Importing a command takes a second, or several on a busy machine. A signal during that time ends the process at once,
without a traceback, and with the same exit code that it would give later.
"""

import os
import signal
import threading
from collections.abc import Sequence
from types import FrameType
from typing import Any

SERVICES = "node", "observe", "bootstrap", "host"
"""The commands that run until they are stopped. SIGTERM is a normal exit for them."""
INTERRUPTED = 130

_before: dict[int, Any] = {}
_heard = False


def command(arguments: Sequence[str]) -> str:
    """Return the name of the command in a command line without the program name, or an empty string."""
    return next((argument for argument in arguments if not argument.startswith("-")), "")


def service(arguments: Sequence[str]) -> bool:
    """Return whether the command line (without the program name) starts one of the :data:`SERVICES`."""
    return command(arguments) in SERVICES


def begin(arguments: Sequence[str]) -> None:
    """Install handlers that exit immediately. ``arguments`` is the command line without the program name.

    Only services get a SIGTERM handler. Any other command that is terminated has not finished its job, and must not
    exit with code 0.
    """
    if threading.current_thread() is not threading.main_thread():
        return
    for number in (signal.SIGINT, signal.SIGHUP, *([signal.SIGTERM] if service(arguments) else [])):
        if signal.getsignal(number) in (signal.SIG_DFL, signal.default_int_handler):
            _before[number] = signal.signal(number, _end)


def remember() -> None:
    """Make Ctrl-C raise KeyboardInterrupt as usual, and record it for :func:`interrupted`."""
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, _interrupt)


def interrupted() -> bool:
    """Return whether Ctrl-C was pressed, even if a library turned the KeyboardInterrupt into another error."""
    return _heard


def _interrupt(number: int, frame: FrameType | None) -> None:
    global _heard
    _heard = True
    raise KeyboardInterrupt


def over() -> None:
    """Restore the handlers that :func:`begin` replaced, unless other code has replaced them since."""
    for number, handler in _before.items():
        if signal.getsignal(number) is _end:
            signal.signal(number, handler)
    _before.clear()


def _end(number: int, frame: object) -> None:
    os._exit(0 if number == signal.SIGTERM else INTERRUPTED)
