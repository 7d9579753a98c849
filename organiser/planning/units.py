"""Reads the rates, sizes and durations of a plan, which must have a unit."""

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.units import parse_duration, parse_rate, parse_size

RATES = (125.0, 1.25e12)
"""The lowest and highest link rates in bytes per second: 1 kbit/s and 10 Tbit/s."""
BYTES_PER_SUBWORD = 4
"""The assumed bytes of text in a token of a subword vocabulary."""
LARGEST_BYTE_VOCABULARY = 512
"""A vocabulary of up to this size holds bytes and a few markers."""


def read_rate(text: str, field: str) -> float:
    """Return the bytes per second of a link. Raises :class:`UsageError` with the name of the ``field``."""
    rate = parse_rate(text, field)
    if not RATES[0] <= rate <= RATES[1]:
        raise UsageError(f"{field}: expected a rate from 1kbit to 10Tbit, found {text!r}")
    return rate


def read_seconds(text: str, field: str, *, may_be_zero: bool = False) -> float:
    """Return the seconds of a duration such as ``50ms`` or ``2 days``. Raises :class:`UsageError`."""
    return parse_duration(text, field, may_be_zero=may_be_zero)


def read_bytes(text: str, field: str) -> int:
    """Return the bytes of a size such as ``24GB``. Raises :class:`UsageError`."""
    return parse_size(text, field, may_be_zero=False)
