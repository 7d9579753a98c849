"""The protocol version that this package speaks. :mod:`.history` has what stored runs of earlier ones need."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

PROTOCOL = 13
"""The version of every new run, and the only one in which a node trains."""
RETIRED = (
    "round.check",
    "round.strict",
    "access.steerable",
    "data.examples",
    "data.reader",
    "data.sampling",
    "data.converters",
)
"""The fields that only manifests of earlier versions have. They selected among rules of which one is left."""

# TEMPORARY
NEWEST_PROTOCOL = COUNTING_PROTOCOL = FILES_PROTOCOL = TUNING_PROTOCOL = PADDING_PROTOCOL = PROTOCOL


def lowest_version(tables: Mapping[str, Any]) -> int:
    return PROTOCOL


def version_of(key: str, value: object = True) -> int:
    return PROTOCOL
