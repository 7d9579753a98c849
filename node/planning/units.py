"""Reads and prints the quantities of a plan: rates, sizes and durations."""

from __future__ import annotations

import re
from collections.abc import Mapping

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.rates import parse_rate

SECONDS = {"ms": 1e-3, "s": 1.0, "min": 60.0, "h": 3600.0, "d": 86400.0, "y": 365 * 86400.0}
BYTES = {"MB": 1e6, "GB": 1e9, "TB": 1e12, "MiB": 2.0**20, "GiB": 2.0**30, "TiB": 2.0**40}
_ALIASES = {
    "sec": "s", "second": "s", "seconds": "s", "m": "min", "minute": "min", "minutes": "min", "hour": "h", "hours": "h",
    "day": "d", "days": "d", "year": "y", "years": "y", "g": "gb", "t": "tb",
}  # fmt: skip
_QUANTITY = re.compile(r"(\d{1,12}\.?\d{0,12}|\.\d{1,12}) *([a-z]{0,8})", re.ASCII)
RATES = (125.0, 1.25e12)
"""The lowest and highest link rates in bytes per second: 1 kbit/s and 10 Tbit/s."""


def read_rate(text: str, field: str) -> float:
    """Return the bytes per second of a link. Raises :class:`UsageError` with the name of the ``field``."""
    try:
        rate = parse_rate(text)
    except ValueError as error:
        raise UsageError(f"{field}: {error}") from None
    if not RATES[0] <= rate <= RATES[1]:
        raise UsageError(f"{field}: expected a rate from 1kbit to 10Tbit, found {text!r}")
    return rate


def read_seconds(text: str, field: str, *, may_be_zero: bool = False) -> float:
    """Return the seconds of a duration such as ``50ms`` or ``2 days``. Raises :class:`UsageError`."""
    return _read(text, field, SECONDS, "30s", may_be_zero)


def read_bytes(text: str, field: str) -> int:
    """Return the bytes of a size such as ``24GB``. Raises :class:`UsageError`."""
    return round(_read(text, field, BYTES, "24GB", False))


def _read(text: str, field: str, units: Mapping[str, float], example: str, may_be_zero: bool) -> float:
    found = _QUANTITY.fullmatch(text.strip().lower())
    if found is not None and may_be_zero and not float(found[1]):
        return 0.0
    factor = found and {unit.lower(): value for unit, value in units.items()}.get(_ALIASES.get(found[2], found[2]))
    if found is None or not factor or not float(found[1]):
        raise UsageError(
            f"{field}: expected a number above zero with a unit, such as {example}, but found {text[:40]!r}; the units "
            f"are {', '.join(units)}"
        )
    return float(found[1]) * factor


def duration(seconds: float) -> str:
    """Format a duration with a unit that suits it, such as ``4.2 s`` or ``3.5 days``."""
    for unit, length in (("years", SECONDS["y"]), ("days", SECONDS["d"]), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:,.1f} {unit}"
    return f"{seconds:.3g} s"


def count(value: float) -> str:
    """Format a count as it is typed, such as ``147M`` or ``3B``."""
    for unit, size in (("T", 1e12), ("B", 1e9), ("M", 1e6), ("k", 1e3)):
        if value >= 0.9995 * size:
            return f"{float(f'{value / size:.3g}'):g}{unit}"
    return f"{value:.0f}"
