"""The advice and notes that ``atoll host`` leaves for the monitor, whose process cannot use the planner."""

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import msgspec

from atoll.protocol.base.disk import replace_file

FILE = "advice.json"
NOTES_FILE = "notes.json"
MAX_BYTES = 1 << 16


class Advice(msgspec.Struct, frozen=True):
    """A change that is worth the organiser's attention."""

    phase: int
    """The number of the phase that was measured. The advice is void in any other."""
    expires: float
    """The Unix time after which it is void, because the server no longer renews it."""
    gain: Annotated[float, msgspec.Meta(gt=0, le=1e9)]
    """The share by which the run would learn faster."""
    summary: str


def write_advice(folder: Path, advice: Advice | None) -> None:
    """Store or withdraw the advice. A disk that fails only leaves the page without it."""
    with contextlib.suppress(OSError):
        if advice is None:
            (folder / FILE).unlink(missing_ok=True)
        else:
            replace_file(folder / FILE, msgspec.json.encode(advice))


def read_advice(folder: Path) -> Advice | None:
    """Return the stored advice, or None if there is none or the file is damaged."""
    with contextlib.suppress(OSError, ValueError, msgspec.DecodeError), (folder / FILE).open("rb") as file:
        return msgspec.json.decode(file.read(MAX_BYTES), type=Advice)
    return None


def write_notes(folder: Path, notes: Mapping[str, str]) -> None:
    """Store by kind all that the organiser is told only once. If the disk fails, a restart tells it again."""
    with contextlib.suppress(OSError):
        replace_file(folder / NOTES_FILE, msgspec.json.encode(notes))


def read_notes(folder: Path) -> dict[str, str]:
    """Return the stored notes, or none if the file is missing or damaged."""
    with contextlib.suppress(OSError, ValueError, msgspec.DecodeError), (folder / NOTES_FILE).open("rb") as file:
        return msgspec.json.decode(file.read(MAX_BYTES), type=dict[str, str])
    return {}
