"""Parses and formats durations, sizes, rates and counts, such as ``5m``, ``8GiB``, ``20Mbit`` and ``1.5k``.

A parser's ``field`` is the option or key that its error message names.
"""

import math
import re
import string
from collections.abc import Callable
from decimal import Decimal
from typing import Any

from .errors import UsageError

SECONDS = {"ms": 1e-3, "s": 1.0, "min": 60.0, "h": 3600.0, "d": 86400.0, "w": 7 * 86400.0, "y": 365 * 86400.0}
TIME_WORDS = {"second": 1, "minute": 60, "hour": 3600, "day": 86400, "week": 7 * 86400, "year": 365 * 86400}
"""These may be abbreviated, and may be plural."""
LONGEST = 1e12
"""Seconds in the longest duration."""
BYTES = {"B": 1, "kB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "TiB": 2**40}
MULTIPLIERS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "g": 10**9, "t": 10**12}

_PREFIXES = {unit[:-1].lower(): size for unit, size in BYTES.items()}
_RATE_UNIT = re.compile(r"([kmgt]i?|)(bits?|bytes?|b)( ?/ ?s(?:ec)?|ps|)", re.IGNORECASE)
_RATE_UNITS = "bit, kbit, Mbit, Gbit, B, kB, MB, GB, KiB, MiB and GiB, with or without /s"
_COUNT = re.compile(
    r"([1-9]\d{0,2}(?:,\d{3}){1,5}|\d{1,18}(?:_\d{1,18}){0,5})((?:\.\d{1,18})?(?:e\+?\d{1,2})?) ?([kmbgt]?)"
)


class UnitError(UsageError, ValueError):
    """A quantity is malformed, negative, not finite or absurdly large."""


def parse_duration(text: str, field: str = "", *, bare: float | None = None, may_be_zero: bool = True) -> float:
    """Return the seconds of a duration such as ``50ms``, ``5m`` or ``2 days``. Raises :class:`UnitError`.

    ``bare`` is the seconds in one unit of a number that has none. Without it, only zero needs no unit.
    """

    def length(unit: str) -> float | None:
        unit = unit.lower()
        words = (seconds for word, seconds in TIME_WORDS.items() if word.startswith(unit.removesuffix("s")))
        return SECONDS.get(unit) or next(words, None) if unit else bare

    return _parse(text, field, length, LONGEST, may_be_zero, "duration", "90m, 12h or 30s", ", ".join(SECONDS))


def parse_size(text: str, field: str = "", *, bare: float | None = None, may_be_zero: bool = True) -> int:
    """Return the bytes of a size such as ``20GB``, ``500M`` or ``1.5 TiB``. Raises :class:`UnitError`.

    ``bare`` is the bytes in one unit of a number that has none. Without it, only zero needs no unit.
    """

    def size(unit: str) -> float | None:
        return _PREFIXES.get(unit.lower().removesuffix("b")) if unit else bare

    return round(_parse(text, field, size, 1e18, may_be_zero, "size", "20GB or 500MiB", ", ".join(BYTES)))


def parse_rate(text: str, field: str = "") -> float:
    """Return the bytes per second of a rate such as ``20Mbit``, ``100Mbps`` or ``3MB/s``. Raises :class:`UnitError`.

    Letter case does not matter: ``MB/s`` and ``mb/s`` are megabytes, and ``Mbps`` and ``MBPS`` are megabits. The
    exceptions are ``Mb/s`` and ``MBps``, where mixed case has its conventional meaning of bits and bytes.
    """
    return _parse(text, field, _rate_of, 1e18, False, "rate", "20Mbit or 2.5MB/s", _RATE_UNITS)


def _rate_of(text: str) -> float | None:
    if (found := _RATE_UNIT.fullmatch(text)) is None:
        return None
    prefix, unit, per = found.groups()
    if len(unit) > 1:
        is_bits = unit.lower().startswith("bit")
    elif per.lower() == "ps":
        is_bits = unit + per != "Bps"
    else:
        is_bits = unit == "b" and prefix[:1].isupper()
    return _PREFIXES[prefix.lower()] / (8 if is_bits else 1)


def _parse(
    text: str,
    field: str,
    factor_of: Callable[[str], float | None],
    most: float,
    may_be_zero: bool,
    kind: str,
    examples: str,
    units: str,
) -> float:
    spaced = " ".join(text.split())
    digits = spaced.rstrip(string.ascii_letters + " /")
    try:
        number = float(digits)
    except ValueError:
        number = math.nan
    value = number and number * (factor_of(spaced[len(digits) :].strip()) or math.nan)
    if 0 < value <= most or (value == 0 and may_be_zero):
        return abs(value)
    causes = {"is too large": value > most, "is negative": value < 0, "must be above zero": value == 0}
    cause = next((cause for cause, applies in causes.items() if applies), f"is not a {kind}")
    message = f"{text[:40]!r} {cause}; write a {kind} such as {examples} (the units are {units})"
    raise UnitError(f"{field}: {message}" if field else message)


def as_count(value: Any) -> Any:
    """Return the whole number that a string such as ``1.5k``, ``1e6`` or ``1,000,000`` spells, or a float equals.

    Any other value is returned unchanged, so that the caller's validation reports it.
    """
    if isinstance(value, float) and value.is_integer():
        return int(value)
    if not isinstance(value, str) or not (match := _COUNT.fullmatch(value.strip().lower())):
        return value
    number = Decimal(re.sub("[,_]", "", match[1]) + match[2]) * MULTIPLIERS[match[3]]
    return int(number) if number == number.to_integral_value() else value


def format_duration(seconds: float) -> str:
    """Format a duration with a unit that suits it, such as ``4.2 s`` or ``3.5 days``."""
    for unit, length in (("years", SECONDS["y"]), ("days", SECONDS["d"]), ("h", 3600), ("min", 60)):
        if seconds >= 2 * length:
            return f"{seconds / length:,.1f} {unit}"
    return f"{seconds:.3g} s"


def format_rate(rate: float) -> str:
    """Format bytes per second as text such as ``20 Mbit/s``."""
    bits = float(f"{8 * rate:.3g}")
    prefix = next((prefix for prefix in "TGMk" if bits >= _PREFIXES[prefix.lower()]), "")
    return f"{bits / _PREFIXES[prefix.lower()]:g} {prefix}bit/s"


def format_count(value: float) -> str:
    """Format a count as it is typed, such as ``147M`` or ``3B``."""
    for unit in "TBMk":
        if value >= 0.9995 * (size := MULTIPLIERS[unit.lower()]):
            return f"{float(f'{value / size:.3g}'):g}{unit}"
    return f"{value:.0f}"


def share_done(step: int, steps: int, changed_at: int = 0, done_then: float | None = None) -> float:
    """Return the share of a run that is done at one of its outer steps, from 0 to 1.

    A change can make the outer steps longer or shorter, so they count from the last one. ``changed_at`` is its outer
    step, and ``done_then`` the share at that point, if it is known.
    """
    if step >= steps:
        return 1.0
    if done_then is None:
        return step / steps
    if step < changed_at:
        return done_then * step / changed_at
    return done_then + (1 - done_then) * (step - changed_at) / (steps - changed_at)


def format_progress(
    done: float, tokens: float | None = None, seconds_left: float | None = None, unit: str = "tokens"
) -> str:
    """Word a run's progress, such as ``42.5 % done, 1.2B tokens, 3.5 days left``. What is unknown is left out."""
    permille = math.floor(round(1000 * done, 6))  # Only a finished run shows 100 %.
    parts = ["100 % done" if permille >= 1000 else f"{permille / 10:.1f} % done"]
    if tokens is not None:
        parts.append(f"{format_count(tokens)} {unit}")
    if seconds_left is not None and done < 1:
        parts.append(f"{format_duration(max(round(seconds_left), 1))} left")
    return ", ".join(parts)


def human_count(count: float) -> str:
    """Format a count for a table, with one decimal, such as ``532`` or ``1.0M``."""
    return "".join(_scaled(count))


def human_bytes(count: float) -> str:
    """Format a byte count with a decimal unit, such as ``532 B`` or ``1.2 MB``."""
    return " ".join(_scaled(count)) + "B"


def _scaled(count: float) -> tuple[str, str]:
    prefix = next((prefix for prefix in "TGMk" if count >= _PREFIXES[prefix.lower()]), "")
    return f"{count / _PREFIXES[prefix.lower()]:.{1 if prefix else 0}f}", prefix


def human_time(seconds: float) -> str:
    """Format a duration as a clock does, such as ``3:07`` or ``1:02:05``."""
    whole = max(0, int(seconds))
    hours, minutes, rest = whole // 3600, whole // 60 % 60, whole % 60
    return f"{hours}:{minutes:02d}:{rest:02d}" if hours else f"{minutes}:{rest:02d}"


def several(count: int, what: str) -> str:
    """Format a count with its noun, such as ``1 node`` or ``2 nodes``."""
    return f"{count} {what}" + ("" if count == 1 else "s")
