"""The types of a manifest's values, and the base class of its typed tables."""

import math
from collections.abc import Mapping
from typing import Annotated, Any, NoReturn

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, PlainValidator

from atoll.protocol.base.validation_errors import shown
from atoll.protocol.wire.identity import public_key_of

MAX_SAFE_INTEGER = 2**53
"""The largest allowed integer. The canonical form has float64 numbers, in which 2^53 + 1 would equal 2^53."""
MAX_KEYS = 64
MAX_TEXT = 4096
MAX_TEMPLATE = 32768
"""The most characters in a ``chat_template``, which takes the place of :data:`MAX_TEXT` for that key."""
Scalar = str | int | float | bool
SECONDS = "seconds"
"""Marks a field that is a duration, as in ``Annotated[float, SECONDS]``, so that users may type it with a unit."""


class Scalars(dict[str, Scalar]):
    """An immutable flat table of scalars. Floats with an integral value are stored as integers, so 1.0 equals 1."""

    def _refuse(self, *_: Any, **__: Any) -> NoReturn:
        raise TypeError("a manifest's table cannot be changed; make a new manifest with Manifest.replace")

    __setitem__ = __delitem__ = __ior__ = _refuse
    clear = pop = popitem = setdefault = update = _refuse

    def __reduce__(self) -> tuple[type[Scalars], tuple[dict[str, Scalar]]]:
        return Scalars, (dict(self),)


def _scalars(table: Any) -> Scalars:
    """Validate a table that only the node interprets. The :class:`ValueError` names every problem."""
    if not isinstance(table, Mapping):
        raise ValueError(f"expected a table, found {shown(table)}")
    problems = []
    if len(table) > MAX_KEYS:
        problems.append(f"expected at most {MAX_KEYS} keys, found {len(table)}")
    for key, value in table.items():
        problem = _key_problem(key) or _value_problem(key, value)
        if problem:
            problems.append(problem)
    if problems:
        raise ValueError("; ".join(problems))
    return Scalars({key: _normalised(value) for key, value in table.items()})


def _key_problem(key: object) -> str:
    """Return what is wrong with a key, or ``""``."""
    if not isinstance(key, str) or not 0 < len(key) <= 64 or not key.replace("_", "a").replace("-", "a").isalnum():
        return f"key {shown(key)}: expected 1 to 64 letters, digits, _ or -"
    if not key.isascii():
        return f"key {shown(key)}: expected ASCII characters"
    return ""


def _value_problem(key: str, value: object) -> str:
    """Return what is wrong with a value, or ``""``."""
    if isinstance(value, str):
        max_length = MAX_TEMPLATE if key == "chat_template" else MAX_TEXT
        if len(value) > max_length:
            return f"{key}: expected at most {max_length} characters, found {len(value)}"
        if any("\ud800" <= letter <= "\udfff" for letter in value):
            return f"{key}: expected Unicode text, found half a surrogate pair"
    elif isinstance(value, int | float):  # This includes booleans.
        if not math.isfinite(value):
            return f"{key}: expected a finite number, found {value}"
        if isinstance(value, int) and abs(value) > MAX_SAFE_INTEGER:
            return f"{key}: expected an integer within ±2^53, found {value}"
    else:
        return f"{key}: expected a string, a number or a boolean, found {shown(value)}"
    return ""


def _normalised(value: Scalar) -> Scalar:
    if isinstance(value, float) and value.is_integer() and abs(value) <= MAX_SAFE_INTEGER:
        return int(value)
    return value


def _tuples(value: Any) -> Any:
    """Convert nested lists to nested tuples."""
    return tuple(_tuples(item) for item in value) if isinstance(value, list) else value


def check_peer_id(text: str) -> str:
    """Return ``text`` if it is a peer id, and raise :class:`ValueError` otherwise."""
    try:
        public_key_of(text)
    except ValueError as error:
        raise ValueError(f"{shown(text)} is not a peer id: {error}") from None
    return text


Table = Annotated[Scalars, PlainValidator(_scalars)]
Count = Annotated[int, Field(ge=1, le=MAX_SAFE_INTEGER)]
Layers = Annotated[
    tuple[Annotated[tuple[Count, ...], Field(min_length=1)], ...], BeforeValidator(lambda value: _tuples(value))
]
Numbers = Annotated[
    tuple[Annotated[int, Field(ge=0, le=MAX_SAFE_INTEGER)], ...], BeforeValidator(lambda value: _tuples(value))
]
Bounds = Annotated[tuple[Numbers, ...], BeforeValidator(lambda value: _tuples(value))]
Columns = Annotated[tuple[Count, ...], BeforeValidator(lambda value: _tuples(value))]
Strings = Annotated[tuple[str, ...], BeforeValidator(lambda value: tuple(value) if isinstance(value, list) else value)]


class Section(BaseModel):
    """Base class of the typed tables. They are immutable and reject inexact types, unknown keys and NaN."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False)
