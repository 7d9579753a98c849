"""Parses the options that take a number of tokens."""

import typer

from atoll.protocol.base.units import as_count

LARGEST = 2**53
"""The largest integer that a manifest can hold."""


def parse_count(text: str | int) -> int:
    """Return the positive whole number that ``text`` spells, such as ``1500``, ``1.5k``, ``1e6`` or ``1,000,000``."""
    value = as_count(str(text))
    if not isinstance(value, int) or not 1 <= value <= LARGEST:
        raise typer.BadParameter(
            f"{str(text)[:40]!r} is not a count; write a whole number such as 500000, 500k or 2.5M"
        )
    return value
