"""Reads the values of the bandwidth options, which nodes, observers and bootstrap peers share."""

import math

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.rates import Caps
from atoll.protocol.base.units import format_rate, parse_rate

LEAST_RATE = 16e3
"""The lowest cap in bytes per second. Round deadlines do not allow for a slower link."""
RELAY_RATE = "100Mbit"
"""The default of ``--relay-rate``."""


def read_caps(upload: str | None, download: str | None) -> Caps:
    """Return the caps of ``--max-upload`` and ``--max-download``. Raises :class:`UsageError` for an invalid rate."""
    return Caps(_read("--max-upload", upload), _read("--max-download", download))


def read_relay_rate(is_relay: bool, rate: str | None) -> float | None:
    """Return the relay's cap in bytes per second, or None without ``--relay``. Raises :class:`UsageError`."""
    if rate and not is_relay:
        raise UsageError("--relay-rate limits the relay, which is off; add --relay")
    return _read("--relay-rate", rate or RELAY_RATE) if is_relay else None


def _read(option: str, text: str | None) -> float:
    if not text:
        return math.inf
    rate = parse_rate(text, option)
    if rate < LEAST_RATE:
        raise UsageError(
            f"{option}: {format_rate(rate)} is too slow to take part in a run; allow at least {format_rate(LEAST_RATE)}"
        )
    return rate
