"""Prints a command's warnings, and remembers them, so that its JSON has the same ones as its text."""

import contextlib
import json
import os
import sys
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from atoll.protocol.base.printable import printable

HANDED_OVER = "_ATOLL_WARNINGS"
"""The variable in which a command passes its warnings to the process that replaces it."""

_untold: deque[str] = deque(maxlen=100)
"""The warnings that no JSON object has had yet. A server that runs for weeks keeps only the newest."""
_printed_before: set[str] = set()
"""The warnings of the process that this one has replaced, whose checks it repeats once."""
_rewordings: list[Callable[[str], str]] = []


def begin_command() -> None:
    """Start with no warnings but those of :func:`hand_over`."""
    _untold.clear()
    _untold.extend(json.loads(os.environ.pop(HANDED_OVER, "[]")))
    _printed_before.clear()
    _printed_before.update(_untold)


@contextlib.contextmanager
def reworded_by(reword: Callable[[str], str]) -> Iterator[None]:
    """Pass the warnings of a command through ``reword``, which must leave its own results unchanged."""
    _rewordings.append(reword)
    try:
        yield
    finally:
        _rewordings.remove(reword)


def _reworded(message: str) -> str:
    return _rewordings[-1](message) if _rewordings else message


def hand_over() -> None:
    """Keep the warnings across an ``exec``."""
    os.environ[HANDED_OVER] = json.dumps(list(_untold))


def erase_progress() -> None:
    """Erase a terminal's line that has ended with a carriage return, so that a shorter one can replace it."""
    if sys.stderr.isatty():
        print("\x1b[K", end="", file=sys.stderr, flush=True)


def print_warning(message: str) -> None:
    """Print a warning on standard error, and remember it."""
    message = _reworded(message)
    remember_warning(message)
    if printable(message) in _printed_before:
        _printed_before.remove(printable(message))
        return
    erase_progress()
    print(f"atoll: warning: {printable(message)}", file=sys.stderr, flush=True)


def remember_warning(message: str) -> None:
    """Remember a warning that the caller shows in its own way."""
    _untold.append(printable(message))


def with_warnings(fields: dict[str, Any]) -> dict[str, Any]:
    """Return a command's JSON object, with any warnings since the previous one added to its field ``warnings``."""
    own = [_reworded(warning) for warning in fields.get("warnings", [])]
    known = set(map(printable, own))
    added = [warning for warning in dict.fromkeys(_untold) if warning not in known]
    _untold.clear()
    return fields | {"warnings": [*own, *added]} if own or added else fields
