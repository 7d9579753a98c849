"""The paths and Hub names that a user gives for data."""

import os
from collections.abc import Sequence
from pathlib import Path

from atoll.protocol.base.errors import UsageError
from atoll.protocol.sync.locations import SCHEME, SEPARATOR, is_alias

Paths = str | Path | Sequence[str | Path]


def as_list(paths: Paths | None) -> list[str]:
    """Return one path, several, or None as a list of strings."""
    if isinstance(paths, str | Path):
        return [str(paths)]
    return [str(path) for path in paths or ()]


def absolute(paths: Paths | None) -> list[str]:
    """Return local paths as absolute paths, and Hub names and aliases as they are."""
    return [
        path if path.startswith(SCHEME) or is_alias(path) else os.path.abspath(os.path.expanduser(path))
        for path in as_list(paths)
    ]


def join_paths(paths: Paths | None) -> str | None:
    """Return paths in the form of a field of the ``[data]`` table, or None if there are none."""
    for path in as_list(paths):
        if SEPARATOR in path or path != path.strip() or any("\ud800" <= letter <= "\udfff" for letter in path):
            raise UsageError(
                f"the path {path!r} contains {SEPARATOR}, ends in a space or is not UTF-8; rename it, or give a link"
            )
    return SEPARATOR.join(as_list(paths)) or None
