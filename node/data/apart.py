"""What a run writes lies apart from its text: there it would change the text, so that nobody's is the pinned one, and a
key would be handed to all who get a copy."""

from __future__ import annotations

import os
import shlex
from pathlib import Path

from atoll.protocol.base.errors import UsageError

from . import text


def check_apart(data: str | Path | None, place: Path, option: str = "", *, folder: bool = False) -> None:
    """Raise :class:`UsageError` if a file, or what is written to a folder, would be read as training text.

    data: folder or file of the text; None: there is none. option: what names the place; empty: it stands alone on the
    command line."""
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
    """``place``, or if it is among the files of the text, one that is not, and that can be written to."""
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
