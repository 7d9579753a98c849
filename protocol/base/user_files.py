"""Keeps a user's files that are in the way, because atoll deletes or replaces only what it wrote."""

from __future__ import annotations

import itertools
import os
from pathlib import Path


def unused_path(path: Path) -> Path:
    """Return the first of ``path-1``, ``path-2`` and so on that does not exist."""
    candidates = (path.with_name(f"{path.name}-{number}") for number in itertools.count(1))
    return next(candidate for candidate in candidates if not os.path.lexists(candidate))


def set_aside(path: Path) -> str:
    """Rename a file or folder to ``NAME.kept-N``, and return a warning that says so. Raises :class:`OSError`."""
    kept = path.rename(unused_path(path.with_name(f"{path.name}.kept")))
    return f"atoll needs the name {path}, and has renamed what was there to {kept.name}"
