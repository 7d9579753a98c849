"""Parses and prints network rates, such as ``20Mbit``, ``2.5 Gbit/s`` and ``3MB/s``."""

from __future__ import annotations

import math
import re
from dataclasses import dataclass

_PREFIXES = {"": 1, "k": 10**3, "m": 10**6, "g": 10**9, "t": 10**12, "ki": 2**10, "mi": 2**20, "gi": 2**30, "ti": 2**40}
_RATE = re.compile(
    r"(?P<number>[0-9]+\.?[0-9]*|\.[0-9]+)\s*(?P<prefix>[kmgt]i?|)(?P<unit>bits?|bytes?|b)(?P<per>\s*/\s*s(?:ec)?|ps|)",
    re.IGNORECASE | re.ASCII,
)
_LONGEST = 64
_UNITS = "the units are bit, kbit, Mbit, Gbit, B, kB, MB, GB, KiB, MiB and GiB, with or without /s"


@dataclass(frozen=True)
class Caps:
    """The most bytes per second that a peer may exchange with other peers. Infinity means no cap."""

    upload: float = math.inf
    download: float = math.inf


UNCAPPED = Caps()


def parse_rate(text: str) -> float:
    """Return the bytes per second of a rate such as ``20Mbit``, ``2.5 Gbit/s``, ``100Mbps`` or ``3MB/s``.

    Letter case does not matter: ``MB/s`` and ``mb/s`` are megabytes, and ``Mbps`` and ``MBPS`` are megabits. The
    exceptions are ``Mb/s`` and ``MBps``, where mixed case has its conventional meaning of bits and bytes.

    Raises:
        ValueError: The text is not a positive number with a unit. The message lists the valid units.
    """
    found = _RATE.fullmatch(" ".join(text.split())) if len(text) <= _LONGEST else None
    if found is None:
        raise ValueError(f"expected a rate such as 20Mbit or 2.5MB/s, but found {text[:_LONGEST]!r}; {_UNITS}")
    prefix, unit, per = found["prefix"], found["unit"], found["per"]
    if len(unit) > 1:
        is_bits = unit.lower().startswith("bit")
    elif per.lower() == "ps":
        is_bits = unit + per != "Bps"
    else:
        is_bits = unit == "b" and prefix[:1].isupper()
    rate = float(found["number"]) * _PREFIXES[prefix.lower()] / (8 if is_bits else 1)
    if not 0 < rate < math.inf:
        raise ValueError(f"expected a rate above zero, such as 20Mbit or 2.5MB/s, but found {text!r}; {_UNITS}")
    return rate


def format_rate(rate: float) -> str:
    """Return ``rate``, in bytes per second, as text such as ``20 Mbit/s``."""
    bits = float(f"{8 * rate:.3g}")
    prefix = next((prefix for prefix in "TGMk" if bits >= _PREFIXES[prefix.lower()]), "")
    return f"{bits / _PREFIXES[prefix.lower()]:g} {prefix}bit/s"
