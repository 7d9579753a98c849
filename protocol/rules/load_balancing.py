"""Divides a round's fragment among the reducers according to the bandwidths that they state.

Every member sends its contribution to the reducers, and each reducer sends its averages to all members. With n members
and a fragment of S bytes, a member that reduces the share s transfers S (1 + (n - 2) s) bytes in each direction. Equal
shares are best for equal links. A slow link needs a less than proportional share, possibly none, to finish at the same
time as a fast one.

The coordinator chooses the partitions. Members accept any choice that covers the fragment and gives each member at most
one partition. :mod:`.cost` adds the relay and helpers.
"""

from __future__ import annotations

from collections.abc import Sequence

from atoll.protocol.wire.messages import Part

from .deadline import ASSUMED, SLOWEST

TOP = 2.0
"""Cap on a member's bandwidth, as a multiple of the median.

A member that overstates its bandwidth can slow a round by at most this factor (see :func:`shares`), provided that its
real bandwidth is not below the median.
"""


def shares(rates: Sequence[float], members: int) -> list[float]:
    """Return the shares of a fragment, summing to 1, that minimise the time of the slowest reducer.

    The all-reduce takes the maximum of (1 + (n - 2) sᵢ) / rᵢ. At the optimum, this is the same time t for all reducers
    that have a share, so sᵢ = (t rᵢ - 1) / (n - 2). Reducers that are too slow for t get no share. A member that states
    c times its true rate takes c × t, where t is at most the time with equal shares.

    Args:
        rates: Each reducer's bandwidth in its slower direction, in bytes per second. All must be positive.
        members: The roster size, at least ``len(rates)``. Members that reduce nothing transfer the fragment once in
            each direction, whatever the shares are.
    """
    if members <= 2:
        total = sum(rates)  # everything crosses the link once each way, whichever member reduces it
        return [rate / total for rate in rates]
    fastest = sorted(range(len(rates)), key=lambda index: -rates[index])
    time = 0.0
    run = 0.0
    for count, index in enumerate(fastest, start=1):
        if count > 1 and time * rates[index] <= 1:
            break
        run += rates[index]
        time = (members - 2 + count) / run
    raw = [max(time * rate - 1, 0.0) / (members - 2) for rate in rates]
    total = sum(raw)
    return [share / total for share in raw]


def believed(rates: Sequence[float]) -> list[float]:
    """Return what counts of the reducers' stated rates, which are not trusted and are 0 where they are unknown."""
    # Rates have the same lower bound as in the round deadline, so that a tiny stated rate can neither become the median
    # nor cause an overflow.
    rates = [max(min(rate, 1e15), SLOWEST) if rate > 0 else 0.0 for rate in rates]
    known = sorted(rate for rate in rates if rate > 0)
    median = known[len(known) // 2] if known else ASSUMED
    return [min(rate or median, median * TOP) for rate in rates]


def reducer_shares(rates: Sequence[float], members: int) -> list[float]:
    """Return :func:`shares` for the :func:`believed` rates."""
    return shares(believed(rates), members)


def split_parts(seal_members: Sequence[tuple[bool, float, float]], chunks: int) -> list[Part]:
    """Divide ``chunks`` chunks into partitions for the reachable members, according to their stated bandwidths.

    If no member is reachable, the first one reduces everything, and the others use the connections that it opens.

    Args:
        seal_members: (reachable, upload, download) for each member. Rates are in bytes per second, 0 if unknown.
        chunks: Number of chunks in the fragment.
    """
    able = [i for i, (reachable, _, _) in enumerate(seal_members) if reachable] or [0]
    # A reducer sends as much as it receives, so its slower direction counts.
    rates = [min(seal_members[i][1], seal_members[i][2]) for i in able]
    given, parts, run = 0, [], 0.0
    for index, share in zip(able, reducer_shares(rates, len(seal_members)), strict=True):
        run += share
        upto = chunks if index == able[-1] else min(round(chunks * run), chunks)
        if upto > given:
            parts.append(Part(index, given, upto - given))
            given = upto
    return parts
