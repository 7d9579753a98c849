"""Estimates a simulated run's wall time on a link with a given bandwidth and latency."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from atoll.protocol.base.errors import UsageError
from atoll.protocol.base.units import UnitError, parse_duration, parse_rate

ROUND_TRIPS = 5
"""The network round trips in one round, which add to its transfer time: the invitation, the final roster, the stream
handshake, the first contribution and its average, and the proposal and its votes."""
STEP_TRIPS = 1
"""The round trips in one data-parallel all-reduce: half of one to scatter and half to gather."""


@dataclass(frozen=True)
class Link:
    """Each peer's network link. The full bandwidth is available in both directions at once."""

    bytes_per_second: float
    latency: float
    """The one-way latency in seconds."""

    @classmethod
    def parse(cls, text: str) -> Link:
        """Parse a bandwidth and a one-way latency, such as ``20mbit,50ms``.

        Raises:
            UsageError: The text has another form, or the bandwidth is zero.
        """
        rate, _, latency = text.partition(",")
        try:
            return cls(parse_rate(rate), parse_duration(latency))
        except UnitError as error:
            raise UsageError(f"--link: expected a rate and a latency, as in 20mbit,50ms, but {error}") from None

    def __str__(self) -> str:
        return f"{self.bytes_per_second * 8e-6:g} Mbit/s, {self.latency * 1e3:g} ms"


class Transfer(NamedTuple):
    """The all-reduce of one round."""

    begin: int
    """The tick at which the transfer starts."""
    meanwhile: int
    """How many ticks training may continue before it must wait for the transfer."""
    size: int
    """The bytes that one peer sends."""


def pack_transfers(transfers: Sequence[Transfer]) -> list[list[int]]:
    """Compress evenly spaced, equal transfers into entries ``[begin, meanwhile, size, count, spacing]``."""
    packed: list[list[int]] = []
    for begin, meanwhile, size in transfers:
        if packed and packed[-1][1:3] == [meanwhile, size]:
            first, _, _, count, spacing = packed[-1]
            if count == 1 or begin == first + count * spacing:
                packed[-1][3:] = [count + 1, begin - first if count == 1 else spacing]
                continue
        packed.append([begin, meanwhile, size, 1, 0])
    return packed


def unpack_transfers(packed: Sequence[Sequence[int]]) -> list[Transfer]:
    """Invert :func:`pack_transfers`."""
    return [
        Transfer(begin + k * spacing, meanwhile, size)
        for begin, meanwhile, size, count, spacing in packed
        for k in range(count)
    ]


def wall_times(
    ticks: Sequence[int], transfers: Sequence[Transfer], step_seconds: float, link: Link, trips: float
) -> list[float]:
    """Return the seconds from the start of a run to each of the given ticks.

    Transfers use the link one after another. Training stalls when a transfer outlasts its overlap, and the run ends
    when its last transfer does. A transfer of zero bytes, which stored single-peer results may contain, takes no time.

    Args:
        ticks: The ticks, in ascending order. The last one is the end of the run.
        transfers: The transfers, ordered by their first tick.
        step_seconds: The duration of one tick.
        link: Each peer's link.
        trips: The round trips that each transfer needs.
    """
    stalls: list[tuple[int, float]] = []
    stalled = free = 0.0
    pending: list[tuple[int, float]] = []

    def settle(until: float) -> None:
        """Record the stalls caused by transfers that must finish by tick ``until``."""
        nonlocal stalled
        while pending and pending[0][0] <= until:
            tick, done = pending.pop(0)
            late = done - (tick * step_seconds + stalled)
            if late > 0:
                stalled += late
                stalls.append((tick, late))

    for begin, meanwhile, size in transfers:
        if not size:
            continue
        settle(begin)
        start = max(begin * step_seconds + stalled, free)
        free = start + size / link.bytes_per_second + trips * 2 * link.latency
        pending.append((min(begin + meanwhile, ticks[-1]), free))
        if not meanwhile:
            settle(begin)
    settle(float("inf"))
    times = []
    index, late = 0, 0.0
    for tick in ticks:
        while index < len(stalls) and stalls[index][0] <= tick:
            late += stalls[index][1]
            index += 1
        times.append(tick * step_seconds + late)
    return times
