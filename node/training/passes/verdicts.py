"""Remembers whether compiling has paid for a model on a kind of card. This module does not import torch."""

import contextlib
import hashlib
import time
from pathlib import Path

import msgspec

from atoll.protocol.base.errors import StateError
from atoll.protocol.base.state_folder import state_home

KEPT_FOR = 7 * 86400.0
"""Seconds for which a verdict holds. A game may have spoilt the timing, and a new driver may mend wrong results."""
MAX_BYTES = 4096


class Verdict(msgspec.Struct, frozen=True):
    """The result of a trial."""

    objection: str
    """Why the model should not be compiled, or an empty string if it should."""
    speedup: float | None = None
    """The speed of a compiled pass relative to an eager one, if they were timed."""


def folder() -> Path:
    """Return the folder of the verdicts and the compiled code. Raises :class:`StateError` if there is no home."""
    return state_home() / "compiled"


def key_of(*circumstances: object) -> str:
    """Return the name of a verdict, from everything that it depends on."""
    return hashlib.sha256(repr(circumstances).encode()).hexdigest()[:16]


def recall(key: str) -> Verdict | None:
    """Return a verdict, unless it is missing, damaged or too old."""
    with contextlib.suppress(OSError, StateError, ValueError, RecursionError, msgspec.DecodeError):
        path = folder() / key
        if path.is_file() and abs(time.time() - path.stat().st_mtime) < KEPT_FOR:
            with path.open("rb") as file:
                return msgspec.json.decode(file.read(MAX_BYTES), type=Verdict)
    return None


def remember(key: str, verdict: Verdict) -> None:
    """Store a verdict. If that fails, the next start repeats the trial."""
    with contextlib.suppress(OSError, StateError):
        folder().mkdir(parents=True, exist_ok=True)
        (folder() / key).write_bytes(msgspec.json.encode(verdict))
