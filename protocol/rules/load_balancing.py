"""Divides a round's fragment among the reducers according to the bandwidths that they state.

This is local policy, not consensus: the coordinator chooses the partitions, and members accept any choice that covers
the fragment. :mod:`.cost` adds the relay and helpers.

Every member sends its contribution to the reducers, and each reducer sends its averages to all members. With n members
and a fragment of S bytes, a member that reduces the share s transfers S (1 + (n - 2) s) bytes in each direction. Equal
shares are best for equal links. A slow link needs a less than proportional share, possibly none, to finish at the same
time as a fast one.
"""

from collections.abc import Sequence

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

    # Add reducers, the fastest first, until the next would need the whole time just for its own contribution.
    time = 0.0
    total_rate = 0.0
    for count, rate in enumerate(sorted(rates, reverse=True), start=1):
        if count > 1 and time * rate <= 1:
            break
        total_rate += rate
        time = (members - 2 + count) / total_rate  # With this time, the shares of these reducers sum to 1.
    unscaled = [max(time * rate - 1, 0.0) / (members - 2) for rate in rates]
    total = sum(unscaled)
    return [share / total for share in unscaled]


def believed(rates: Sequence[float]) -> list[float]:
    """Return what counts of the reducers' stated rates, which are not trusted and are 0 where they are unknown."""
    # Rates have the same lower bound as in the round deadline, so that a tiny stated rate can neither become the median
    # nor cause an overflow.
    rates = [max(min(rate, 1e15), SLOWEST) if rate > 0 else 0.0 for rate in rates]
    known = sorted(rate for rate in rates if rate > 0)
    median = known[len(known) // 2] if known else ASSUMED
    return [min(rate or median, median * TOP) for rate in rates]
