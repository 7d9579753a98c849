"""Keeps the files that a run writes out of its training data.

A file written there would change the pinned data, and a key would reach everyone who is sent a copy of the folder.
"""

import os
import shlex
from pathlib import Path

from atoll.protocol.base.errors import UsageError

from . import text


def check_apart(data: str | Path | None, place: Path, option: str = "", *, folder: bool = False) -> None:
    """Raise :class:`UsageError` if a file written to ``place`` would be read as training data.

    Args:
        data: The folder or file of the data, or None if there is none.
        place: The file or folder that will be written.
        option: The option that names ``place``, for the message. It is empty for a positional argument.
        folder: Whether ``place`` is a folder.
    """
    other = outside(data, place, folder=folder)
    if data is None or other == place:
        return
    better = shlex.quote(str(other))
    if not os.path.lexists(place):
        remedy = f"choose a place outside of it, for example {option} {better}"
    else:
        remedy = f"move it, for example to {better}" + (f", and give {option} {better}" if option else "")
    root = Path(os.path.expanduser(data)).absolute()
    raise UsageError(
        f"{place} lies in the training text {root}, which may not change and which all nodes need a copy of; {remedy}"
    )


def outside(data: str | Path | None, place: Path, *, folder: bool = False) -> Path:
    """Return ``place`` if it is outside the data, or else a similar path that is outside and writable."""
    if data is None or not text.holds(Path(data), place / "any" if folder else place):
        return place
    root = Path(os.path.realpath(os.path.expanduser(data)))
    name = Path(os.path.realpath(place)).name
    if not root.is_dir():
        return place.with_name(f"new-{name}")
    above = root.parent
    others = [above / name, above / f"{root.name}-{name}"] if above != root and os.access(above, os.W_OK) else []
    other = next((path for path in others if not os.path.lexists(path)), root / f".{name.lstrip('.')}")
    return other if place.is_absolute() else Path(os.path.relpath(other))
