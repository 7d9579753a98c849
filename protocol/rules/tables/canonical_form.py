"""Which fields a manifest writes, and so which its run id and its signature cover.

A newer field is left out at its neutral value. A stored manifest that does not use it therefore keeps its run id.
"""

from collections.abc import Mapping
from typing import Any

from pydantic.fields import FieldInfo

from atoll.protocol.rules.field_marks import Written

from .settings import TYPED_TABLES, Settings


def _is_optional(field: FieldInfo) -> bool:
    is_always_written = any(isinstance(mark, Written) for mark in field.metadata)
    return not field.is_required() and not is_always_written


LATER = (("round", "fragments"), ("round", "packing"), ("state", "layers"))
"""Fields that are omitted from the file and the canonical form if the model is a single fragment.

``state.layers`` is kept if radial merging or the low-rank codec needs it.
"""
OPTIONAL: Mapping[tuple[str, str], Any] = frozendict(
    {
        (section, key): field.default
        for section, table in TYPED_TABLES.items()
        for key, field in table.model_fields.items()
        if _is_optional(field)
    }
)
"""Fields that are omitted from the file and the canonical form if they have these default values."""


def written_fields(settings: Settings) -> dict[str, Any]:
    """Return a manifest's fields without the unused ones of :data:`LATER` and :data:`OPTIONAL`."""
    values = settings.model_dump()
    if settings.round.fragments == 1:
        for section, key in LATER:
            is_needed = key == "layers" and values[section][key]
            if not is_needed:
                del values[section][key]
    for (section, key), default in OPTIONAL.items():
        if key in values.get(section, ()) and values[section][key] == default:
            del values[section][key]
    return values


def manifest_bytes(run_id: bytes) -> bytes:
    """Return the bytes that the owner signs for a manifest."""
    return b"atoll manifest 1\0" + run_id
