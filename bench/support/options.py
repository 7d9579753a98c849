"""Argument types for the benchmarks, which reject invalid values before any measurement starts."""

import json
import os
import re
from argparse import ArgumentTypeError
from collections.abc import Callable
from pathlib import Path
from typing import Any


def at_least(least: float, kind: Callable[[str], float] = int) -> Callable[[str], float]:
    """A type of argparse's: a number that is not below ``least``."""

    def number(text: str) -> float:
        value = kind(text)
        if not least <= value < float("inf"):
            raise ArgumentTypeError(f"{text} where {least:g} is the least")
        return value

    return number


def above_zero(text: str) -> float:
    """Mbit/s, GiB, seconds: of nothing nothing comes."""
    value = float(text)
    if not 0 < value < float("inf"):
        raise ArgumentTypeError(f"{text} where more than 0 is needed")
    return value


def chunk(text: str) -> int:
    """Elements in a chunk, as a manifest allows them; 0: as a new run would have."""
    value = int(text)
    if value and (value & (value - 1) or not 64 <= value <= 2**22):
        raise ArgumentTypeError(f"{text} where a power of two from 64 to {2**22} is needed")
    return value


def output(text: str) -> Path:
    """A file to be written in the end: better to know before that it cannot be."""
    path = Path(text)
    if path.is_dir():
        raise ArgumentTypeError(f"{text} is a folder")
    if not path.parent.is_dir():
        raise ArgumentTypeError(f"there is no folder {path.parent}")
    if not os.access(path if path.exists() else path.parent, os.W_OK):
        raise ArgumentTypeError(f"{text} may not be written")
    return path


def pattern(text: str) -> re.Pattern[str]:
    """A regular expression, as ``--only`` takes it."""
    try:
        return re.compile(text)
    except re.error as error:
        raise ArgumentTypeError(f"{text!r} is no regular expression: {error}") from None


def rows_file(text: str) -> Path:
    """A file for rows; those that it holds are kept."""
    path = output(text)
    if path.exists():
        try:
            rows = json.loads(path.read_text())
        except (OSError, ValueError) as error:
            raise ArgumentTypeError(f"{text} holds no rows of a benchmark: {error}") from None
        if not isinstance(rows, list) or not all(isinstance(row, dict) for row in rows):
            raise ArgumentTypeError(f"{text} holds no rows of a benchmark")
    return path


def new_run(table: str) -> dict[str, Any]:
    """Return the fields of a manifest's table that ``atoll manifest new`` turns on."""
    from atoll.organiser.drafts.settings import NEW_RUN

    return {key.partition(".")[2]: value for key, value in NEW_RUN.items() if key.startswith(f"{table}.")}
