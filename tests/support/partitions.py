"""The partitions of a roster without a relay or helpers, from its members' stated bandwidths."""

from collections.abc import Sequence

from atoll.protocol.rules.load_balancing import believed, shares
from atoll.protocol.wire.messages import Partition


def reducer_shares(rates: Sequence[float], members: int) -> list[float]:
    """Return :func:`shares` for the :func:`believed` rates."""
    return shares(believed(rates), members)


def split_parts(seal_members: Sequence[tuple[bool, float, float]], chunks: int) -> list[Partition]:
    """Divide ``chunks`` chunks into partitions for the reachable members, according to their stated bandwidths.

    If no member is reachable, the first one reduces everything, and the others use the connections that it opens.

    Args:
        seal_members: (reachable, upload, download) for each member. Rates are in bytes per second, 0 if unknown.
        chunks: Number of chunks in the fragment.
    """
    reducers = [index for index, (reachable, _, _) in enumerate(seal_members) if reachable] or [0]
    # A reducer sends as much as it receives, so its slower direction counts.
    rates = [min(seal_members[index][1:]) for index in reducers]
    parts = []
    first = 0
    total_share = 0.0
    for reducer, share in zip(reducers, reducer_shares(rates, len(seal_members)), strict=True):
        total_share += share
        end = chunks if reducer == reducers[-1] else min(round(chunks * total_share), chunks)
        if end > first:
            parts.append(Partition(reducer, first, end - first))
            first = end
    return parts
