"""Classifies and converts characters as Unicode 14 does, so that every Python reads the same samples from a file.

Stored runs were read with it. ``\\d``, ``\\w``, ``str.lower``, ``str.isdigit`` and ``repr`` differ in later ones. White
space and line breaks do not, so ``\\s``, ``strip``, ``split`` and ``splitlines`` need no replacement.
"""

import re
from typing import Any

from atoll.protocol.base.printable import AFTER_UNICODE_14

DIGIT = rf"[^\D{AFTER_UNICODE_14}]"
"""Replaces ``\\d`` in a regular expression."""
WORD = rf"[^\W{AFTER_UNICODE_14}]"
"""Replaces ``\\w`` in a regular expression."""
_NEWER = re.compile(f"[{AFTER_UNICODE_14}]")
_OLDER = re.compile(f"[^{AFTER_UNICODE_14}]+")


def lower(text: str) -> str:
    """Return ``text`` in lower case."""
    return text.lower() if text.isascii() else _OLDER.sub(lambda found: found[0].lower(), text)


def is_digits(text: str) -> bool:
    """Return whether ``text`` is one or more digits."""
    return text.isdigit() and _NEWER.search(text) is None


class _Text(str):
    """A string whose ``repr`` has an escape for each newer character."""

    def __repr__(self) -> str:
        return _NEWER.sub(lambda found: ascii(found[0])[1:-1], super().__repr__())


def with_fixed_repr(value: Any) -> Any:
    """Return an equal copy of a JSON value, whose lists and dictionaries every Python turns into the same text."""
    if isinstance(value, str):
        return value if value.isascii() else _Text(value)
    if isinstance(value, list):
        return list(map(with_fixed_repr, value))
    if isinstance(value, dict):
        return dict(zip(map(with_fixed_repr, value), map(with_fixed_repr, value.values()), strict=True))
    return value
