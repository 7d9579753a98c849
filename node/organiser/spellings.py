"""Reads counts, percentages and choices the way people type them, in options, drafts and study files.

A function that does not recognise a value returns it unchanged, so the usual validation reports it. This module is
imported by the command line, so it imports nothing heavy at the top.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Any, Literal, get_args, get_origin

MULTIPLIERS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9, "t": 10**12}
_NUMBER = re.compile(
    r"([1-9]\d{0,2}(?:,\d{3}){1,5}|\d{1,18}(?:_\d{1,18}){0,5})((?:\.\d{1,18})?(?:e\+?\d{1,2})?) ?([kmbgt]?)"
)
_PLAIN = re.compile(r"\s*[\d_]+(\.0*)?\s*")


def as_count(value: Any) -> Any:
    """Return the whole number that a string such as ``1.5k``, ``1e6`` or ``1,000,000`` spells, or a float equals."""
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if not isinstance(value, str) or not (match := _NUMBER.fullmatch(value.strip().lower())):
        return value
    number = Decimal(re.sub("[,_]", "", match[1]) + match[2]) * MULTIPLIERS[match[3]]
    return int(number) if number == number.to_integral_value() else value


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
    from atoll.node.models.config import DataConfig, HFModelConfig, InnerConfig, ModelConfig
    from atoll.node.models.presets import PRESETS
    from atoll.protocol.rules.manifest import Manifest

    fields = {name: getattr(field.annotation, "model_fields", {}) for name, field in Manifest.model_fields.items()}
    fields["model"] = ModelConfig.model_fields | HFModelConfig.model_fields
    fields |= {"data": DataConfig.model_fields, "inner": InnerConfig.model_fields}
    result = dict(raw)
    for name, known in fields.items():
        if not isinstance(given := raw.get(name), Mapping):
            continue
        table = {key: as_type(value, known[key].annotation) if key in known else value for key, value in given.items()}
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
