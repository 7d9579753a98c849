"""Recognises a run on Python's standard library, whose pin changes with each release of Python."""

from collections.abc import Mapping
from typing import Any

PINS = ("files", "python", "count")
"""The keys of ``[data]`` that say which Python's library it is."""


def is_library(data: Mapping[str, Any]) -> bool:
    """Return whether a ``[data]`` table pins the standard library of some Python."""
    return data.get("source", "stdlib") == "stdlib" and bool(data.get("files"))


def is_other_python(before: Mapping[str, Any], after: Mapping[str, Any]) -> bool:
    """Return whether two ``[data]`` tables pin the libraries of two Pythons, and differ in nothing else.

    Those are nearly the same text, so the run keeps its position, its epochs and its budget.
    """
    if not (is_library(before) and is_library(after)) or before["files"] == after["files"]:
        return False
    return all(before.get(key) == after.get(key) for key in {*before, *after}.difference(PINS))
