"""Canonical JSON (RFC 8785), which gives each value exactly one byte string in every programming language.

The output is UTF-8 with sorted keys and no whitespace. Numbers are written as in ECMAScript: 1.0 is ``1``, 0.00001 is
``0.00001`` and 1e-7 is ``1e-7``. Only what manifests contain is supported: ASCII keys, integers within ±2^53 and finite
floats.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any

MAX_INTEGER = 2**53


def canonical_json(value: Any) -> bytes:
    """Return the canonical encoding of ``value``.

    Raises:
        ValueError: The value contains NaN, a huge integer, a surrogate character or an unsupported type.
    """
    pieces: list[str] = []
    _write(value, pieces)
    return "".join(pieces).encode()


def _write(value: Any, pieces: list[str]) -> None:
    if value is True or value is False:
        pieces.append("true" if value else "false")
    elif isinstance(value, str):
        # json.dumps escapes the same characters as RFC 8785 (quote, backslash, controls), with the same short forms.
        pieces.append(json.dumps(value, ensure_ascii=False))
    elif isinstance(value, int | float):
        pieces.append(number(value))
    elif isinstance(value, Mapping):
        pieces.append("{")
        for index, key in enumerate(sorted(value)):
            if not isinstance(key, str) or not key.isascii():
                raise ValueError(f"no canonical form for the key {key!r}")
            pieces.append(("," if index else "") + json.dumps(key) + ":")
            _write(value[key], pieces)
        pieces.append("}")
    elif isinstance(value, list | tuple):
        pieces.append("[")
        for index, item in enumerate(value):
            if index:
                pieces.append(",")
            _write(item, pieces)
        pieces.append("]")
    else:
        raise ValueError(f"no canonical form for {type(value).__name__}")


def number(value: int | float) -> str:
    """Format a number like ECMAScript's ``String(value)``, with the fewest digits that parse to the same float64."""
    if isinstance(value, int):
        if abs(value) > MAX_INTEGER:
            raise ValueError(f"no canonical form for the integer {value}: beyond ±2^53")
        return str(value)
    if not math.isfinite(value):
        raise ValueError(f"no canonical form for {value}")
    if value == 0:
        return "0"
    if value < 0:
        return "-" + number(-value)
    mantissa, _, exponent = repr(value).partition("e")  # repr() finds the same digits but lays them out differently.
    whole, _, fraction = mantissa.partition(".")
    point = len(whole) + int(exponent or 0)
    digits = whole + fraction
    point -= len(digits) - len(digits.lstrip("0"))
    digits = digits.strip("0")
    if len(digits) <= point <= 21:
        return digits + "0" * (point - len(digits))
    if 0 < point <= 21:
        return digits[:point] + "." + digits[point:]
    if -6 < point <= 0:
        return "0." + "0" * -point + digits
    tail = "." + digits[1:] if len(digits) > 1 else ""
    return f"{digits[0]}{tail}e{point - 1:+d}"
