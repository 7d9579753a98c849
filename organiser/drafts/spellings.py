"""Reads counts, percentages and choices the way people type them, in options, drafts and study files.

A function that does not recognise a value returns it unchanged, so the usual validation reports it. This module is
imported by the command line, so it imports nothing heavy at the top.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any, Literal, get_args, get_origin

from atoll.protocol.base.units import as_count

_PLAIN = re.compile(r"\s*[\d_]+(\.0*)?\s*")


def as_percent(value: Any) -> Any:
    """Return the number in a string such as ``1%`` or ``0.5 %``."""
    match = re.fullmatch(r"\s*(\d+\.?\d*|\.\d+)\s*%\s*", value) if isinstance(value, str) else None
    return float(match[1]) if match else value


def as_choice(value: Any, choices: Iterable[str]) -> Any:
    """Return the choice that a string spells in any letter case."""
    if not isinstance(value, str):
        return value
    return next((choice for choice in choices if choice.lower() == value.lower()), value)


def as_type(value: Any, annotation: Any) -> Any:
    """Apply :func:`as_count` or :func:`as_choice` if ``annotation`` is an integer or a literal, optional or not."""
    for kind in (annotation, *get_args(annotation)):
        if kind is int:
            return as_count(value)
        if get_origin(kind) is Literal:
            return as_choice(value, map(str, get_args(kind)))
    return value


def normalised(raw: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables of a draft with its counts and choices spelled as a signed manifest spells them."""
    from atoll.node.models.config import manifest_fields
    from atoll.node.models.presets import PRESETS

    types = {key: field.annotation for key, field in manifest_fields().items()}
    result = dict(raw)
    for name, given in raw.items():
        if not isinstance(given, Mapping):
            continue
        table = {key: as_type(value, types.get(f"{name}.{key}")) for key, value in given.items()}
        if name in ("model", "data", "inner"):
            # These tables accept a plain number in quotes and sign it as a string, so respelling changes the run id.
            table |= {key: text for key, text in given.items() if isinstance(text, str) and _PLAIN.fullmatch(text)}
        if name == "model" and "preset" in table:
            table["preset"] = as_choice(table["preset"], PRESETS)
        # With by = "time", "5m" would mean minutes to its author, so only tokens are read as a count.
        if name == "round" and table.get("by") == "tokens" and isinstance(table.get("every"), str):
            table["every"] = as_count(table["every"])
        result[name] = table
    return result
