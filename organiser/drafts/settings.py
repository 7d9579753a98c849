"""Reads manifest settings as users type them, such as ``round.quorum=3``.

A *key* is the dotted name of a manifest field. Its type, limits and default come from the pydantic models, so a new
field can be set without a change here. Rules between fields are left to the manifest's validation.
"""

import contextlib
import tomllib
from collections.abc import Iterable, Mapping
from typing import Annotated, Any

from pydantic import TypeAdapter
from pydantic.fields import FieldInfo

from atoll.node.models.config import manifest_fields
from atoll.node.models.data_config import MAX_REHEARSAL
from atoll.node.models.presets import DEFAULT_PRESET, PRESETS
from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.toml_writer import toml_value
from atoll.protocol.base.units import as_count, parse_duration
from atoll.protocol.base.validation_errors import nearest
from atoll.protocol.rules.field_marks import NewRuns, marked
from atoll.protocol.rules.manifest import Manifest
from atoll.protocol.rules.manifest_file import AUTO
from atoll.protocol.rules.tables.values import SECONDS
from atoll.protocol.rules.versions import RETIRED

from . import admission
from .manifest_defaults import DERIVED, PINNED
from .model_pins import MODEL_PINS
from .spellings import as_choice
from .stage_drafts import STAGE_FIELDS

_FOLLOWING = {".".join(field) for field in (*DERIVED, *PINNED, *MODEL_PINS, *STAGE_FIELDS)}
_OVERRIDABLE = (
    "round.",
    "state.chunk",
    "data.revision",
    "data.epoch_units",
    "data.system_prompt",
    "model.cuts",
    "stages.in_flight",
)
_OF_OWN_MODULES = {"state.buffers", "state.exact"}
_OF_SIGNING = {"owner", "signature", "data.fill", *_OF_OWN_MODULES}
COMPUTED = {key for key in _FOLLOWING if not key.startswith(_OVERRIDABLE)} | _OF_SIGNING
"""The keys whose only right value is the one that signing computes."""
REMOVED = ("protocol", *RETIRED)
"""The keys with which earlier releases let an organiser choose among old and new rules."""
NEW_RUN = {key: new.value for key, new in marked(Manifest, NewRuns)}
"""The features that a new manifest turns on, although a file that omits them has them off."""
EVERY = "round.every"
"""The one key whose unit depends on another: ``round.by`` decides whether ``5m`` is tokens or minutes."""
REHEARSAL = "data.rehearsal"
"""The one key whose value 0 stands for leaving the field out, because a new run may have it by default."""
_BOOLEANS = {"true": True, "yes": True, "on": True, "1": True, "false": False, "no": False, "off": False, "0": False}
_LIMITS = {"minimum": "at least", "exclusiveMinimum": "above", "maximum": "at most", "exclusiveMaximum": "below"}
_KINDS = {"integer": "a whole number", "number": "a number", "boolean": "true or false", "array": "a list"}


def read_settings(words: Iterable[str], current: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the values of words such as ``inner.lr=1e-3``, by key.

    Args:
        words: The settings.
        current: Values that are already known, by key. They decide the unit of :data:`EVERY`.

    Raises:
        UsageError: A key is unknown, removed, computed or has two values, or a value does not suit its field.
    """
    pairs = []
    for key, equals, text in (word.partition("=") for word in words):
        if not equals:
            raise UsageError(f"{key[:80]!r} has no value; write table.key=value, such as round.quorum=3")
        pairs.append((_known_key(key), text))
    found: dict[str, Any] = {}
    for key, text in sorted(pairs, key=lambda pair: pair[0] == EVERY):
        value = read_value(key, text, {**(current or {}), **found})
        if found.setdefault(key, value) != value:
            raise UsageError(f"{key} is set twice, to {toml_value(found[key])} and {toml_value(value)}; keep one")
    return found


def read_value(key: str, text: str, current: Mapping[str, Any], name: str | None = None) -> Any:
    """Return the value that ``text`` spells for a field. Raises :class:`UsageError` with ``name`` or the key."""
    if key == REHEARSAL:
        return _read_share(text, name or key)
    field, schema = manifest_fields()[key], _schema(key)
    unit = SECONDS if SECONDS in field.metadata else None
    if key == EVERY:
        unit = {"tokens": "tokens", "time": SECONDS}.get(current.get("round.by", ""), "")
    with contextlib.suppress(ValueError, OverflowError, RecursionError):
        value = _adapter(field).validate_python(_parsed(text.strip(), schema, unit), strict=True)
        if value != AUTO and value in schema.get("enum", [value]):
            return list(value) if isinstance(value, tuple) else value
    default = default_of(key)
    hint = f"; the default is {default}" if default else ""
    if text == AUTO:
        hint = "; leave it out to get the default"
    elif near := nearest(text.lower(), choices_of(key)):
        hint += f"; did you mean {near}?"
    raise UsageError(f"{name or key}: expected {_expected(schema, unit)}, found {text[:80]!r}{hint}")


def _read_share(text: str, name: str) -> float:
    number = text.strip()
    with contextlib.suppress(ValueError):
        share = float(number[:-1]) / 100 if number.endswith("%") else float(number)
        if 0 <= share <= MAX_REHEARSAL:
            return share
    raise UsageError(
        f"{name}: expected a share from 0 to {MAX_REHEARSAL}, such as 0.25 or 25%, or 0 for none, found {text[:80]!r}"
    )


def choices_of(key: str) -> list[str]:
    """Return the choices of a field, or nothing if it is not a choice."""
    return _schema(key).get("enum", [])


def default_of(key: str) -> str:
    """Return the default of a field in a new manifest as text, which is empty if there is none."""
    table, _, name = key.rpartition(".")
    if key == admission.KEY:
        return admission.LINK
    if key in _FOLLOWING or (table == "model" and name in PRESETS[DEFAULT_PRESET]):
        return "derived from the other settings"
    value = NEW_RUN.get(key, Manifest.SUGGESTED.get(table, {}).get(name, manifest_fields()[key].default))
    return value if isinstance(value, str) else toml_value(value) if isinstance(value, int | float | list) else ""


def refuse_removed(keys: Iterable[str]) -> None:
    """Raise :class:`UsageError` if one of the keys is :data:`REMOVED`."""
    for key in keys:
        if key in REMOVED:
            raise UsageError(
                f"the setting {key} no longer exists, because every run has the newest rules; leave it out"
            )


def _known_key(typed: str) -> str:
    key = typed.strip().lower().replace("-", "_")
    refuse_removed([key])
    keys = [other for other in manifest_fields() if other not in REMOVED]
    if key in COMPUTED:
        raise UsageError(f"{key} is computed by `atoll manifest sign` and cannot be set; leave it out")
    if key in keys:
        return key
    if inside := [other for other in keys if other.startswith(f"{key}.") and other not in COMPUTED]:
        raise UsageError(f"{key} is a table; set one of its fields: {', '.join(inside)}")
    table, _, name = key.rpartition(".")
    near = [other for other in keys if other.rpartition(".")[2] == name]
    if not near:  # A key of the same table is the likeliest, and may be known by its name in a paper.
        own = nearest(name, (other.removeprefix(f"{table}.") for other in keys if other.startswith(f"{table}.")))
        near = list(filter(None, [f"{table}.{own}" if own else nearest(key, keys)]))
    hint = f"did you mean {' or '.join(near)}?" if near else "docs/reference/manifest.md lists them"
    raise UsageError(f"{typed[:80]!r} is not a field of the manifest; {hint}")


def _adapter(field: FieldInfo) -> TypeAdapter[Any]:
    kind: Any = Annotated[field.annotation, field]
    return TypeAdapter(kind, config={"allow_inf_nan": False})


def _schema(key: str) -> dict[str, Any]:
    """Return the JSON schema of the values of a field, without None."""
    schema = _adapter(manifest_fields()[key]).json_schema()
    schema = schema.get("anyOf", [schema])[0]
    choices = list(PRESETS) if key == "model.preset" else [schema["const"]] if "const" in schema else None
    return schema | {"enum": choices} if choices else schema


def _parsed(text: str, schema: Mapping[str, Any], unit: str | None = None) -> Any:
    """Convert text to the type of a JSON schema. Raises :class:`ValueError`. With ``unit=""``, no suffix is allowed."""
    match schema.get("type"):
        case "array":
            with contextlib.suppress(tomllib.TOMLDecodeError):
                if isinstance(items := tomllib.loads(f"value = {text}")["value"], list):
                    return tuple(items)
            # The shell has removed the quotes, or the items are only separated by commas.
            words = text.removeprefix("[").removesuffix("]").split(",")
            return tuple(_parsed(word.strip(), schema["items"]) for word in words if word.strip())
        case "boolean":
            return _BOOLEANS.get(text.lower(), text)
        case "integer":
            return int(as_count(text))
        case "number" if unit == SECONDS:
            return parse_duration(text, bare=1)
        case "number":
            return float(text if unit == "" else as_count(text))
    if len(text) > 1 and text[0] == text[-1] and text[0] in "\"'":
        text = text[1:-1]
    return as_choice(text, schema.get("enum", ()))


def _expected(schema: Mapping[str, Any], unit: str | None) -> str:
    if "enum" in schema:
        return "one of " + ", ".join(schema["enum"])
    kind = _KINDS.get(schema.get("type", ""), "text")
    if unit is not None:
        kind = f"a number of {unit}" if unit else "a number, with a unit only if rounds start by tokens or time"
    limits = [f"{words} {schema[key]:,}" for key, words in _LIMITS.items() if key in schema]
    limits += [f"at most {schema['maxLength']} characters long"] if "maxLength" in schema else []
    limits += [f"of the form {schema['pattern']}"] if "pattern" in schema else []
    return f"{kind} that is {' and '.join(limits)}" if limits else kind
