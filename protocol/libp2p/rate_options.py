"""The command-line options for bandwidth, which nodes, observers and bootstrap peers share."""

from __future__ import annotations

import math
from typing import Annotated

import typer

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.rates import Caps, format_rate, parse_rate

LEAST_RATE = 16e3
"""The lowest cap in bytes per second. Round deadlines do not allow for a slower link."""
RELAY_RATE = "100Mbit"
"""The default of ``--relay-rate``."""


def _rate_option(name: str, text: str) -> typer.models.OptionInfo:
    envvar = "ATOLL_" + name.removeprefix("--").upper().replace("-", "_")
    option: typer.models.OptionInfo = typer.Option(name, envvar=envvar, metavar="RATE", help=text, show_default=False)
    return option


MaxUploadOption = Annotated[
    str | None,
    _rate_option("--max-upload", "The most to send to other peers, such as 20Mbit or 2.5MB/s. \\[default: no cap]"),
]
MaxDownloadOption = Annotated[
    str | None, _rate_option("--max-download", "The most to receive from other peers. \\[default: no cap]")
]
RelayOption = Annotated[
    bool,
    typer.Option("--relay", envvar="ATOLL_RELAY", help="Relay between members of the run that are both behind NAT."),
]
RelayRateOption = Annotated[
    str | None,
    _rate_option("--relay-rate", f"With --relay: the most to forward for all members. \\[default: {RELAY_RATE}]"),
]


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
    try:
        rate = parse_rate(text)
    except ValueError as error:
        raise UsageError(f"{option}: {error}") from None
    if rate < LEAST_RATE:
        raise UsageError(
            f"{option}: {format_rate(rate)} is too slow to take part in a run; allow at least {format_rate(LEAST_RATE)}"
        )
    return rate
