"""Reads counts the way people type them."""

from __future__ import annotations

import re
from decimal import Decimal

import typer

MULTIPLIERS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9, "t": 10**12}
LARGEST = 2**53
_NUMBER = re.compile(
    r"(\d{1,3}(?:,\d{3}){1,5}|\d{1,18}(?:_\d{1,18}){0,5})((?:\.\d{1,18})?(?:e\+?\d{1,2})?) ?([kmbgt]?)"
)


def parse_count(text: str | int) -> int:
    """Return the positive whole number that ``text`` spells, such as ``1500``, ``1.5k``, ``1e6`` or ``1,000,000``."""
    match = _NUMBER.fullmatch(str(text).strip().lower())
    value = Decimal(re.sub("[,_]", "", match[1]) + match[2]) * MULTIPLIERS[match[3]] if match else Decimal(0)
    if not 1 <= value <= LARGEST or value % 1:
        raise typer.BadParameter(
            f"{str(text)[:40]!r} is not a count; write a whole number such as 500000, 500k or 2.5M"
        )
    return int(value)
