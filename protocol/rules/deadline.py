"""Computes the round deadline from the bandwidths that a roster's members state.

This is consensus, because a roster must state that deadline. Only :func:`chunk_seconds` serves local waits instead.
"""

from collections.abc import Collection, Sequence

from atoll.protocol.codecs import averages_codec
from atoll.protocol.diloco.layout import ChunkLayout
from atoll.protocol.wire.messages import Member

ASSUMED = 1e6
"""Bandwidth in bytes per second that is assumed for a link that has not been measured yet."""
SLOWEST = 16e3
"""Lower bound on a stated bandwidth in bytes per second, so that one member cannot stretch a round without limit."""


def slowest_link(members: Sequence[Member], slow: Collection[int] = ()) -> float:
    """Return the lowest upload or download rate that a roster states, apart from its ``slow`` members, in bytes/s."""
    awaited = (member for number, member in enumerate(members) if number not in slow)
    rates = [rate for member in awaited for rate in (member.upload, member.download) if rate > 0]
    return max(min(rates, default=ASSUMED), SLOWEST)


def encoded_size(layout: ChunkLayout, codec: str, members: Sequence[Member]) -> int:
    """Return the maximum encoded size in bytes of an averaged fragment. ``layout`` is the fragment's wire layout."""
    average_codec = averages_codec(codec)  # an average is never smaller than a contribution
    contributions = sum(member.weight > 0 for member in members)
    return sum(own.average_size(size, contributions) for own, size in layout.coded(average_codec))


def transfer_seconds(size: int, members: int, rate: float) -> float:
    """Return the ideal seconds for a butterfly all-reduce, in which each of n members moves 2(n−1)/n of ``size``."""
    # A member sends (n−1)/n as a contributor, and as much again as a reducer. Four members each send 1.5 times `size`.
    fragments_sent = 2 * (members - 1) / max(members, 1)
    return fragments_sent * size / rate


def chunk_seconds(size: int, members: int, rate: float) -> float:
    """Return the ideal seconds for a chunk of ``size`` bytes to reach its reducer and for the average to return.

    Each of the n members sends and receives one chunk per partition at the same time, so n−1 streams share a link.
    """
    return 2 * (members - 1) * size / rate


def deadline_seconds(
    members: Sequence[Member],
    layout: ChunkLayout,
    codec: str,
    silence: float,
    in_flight: int = 1,
    slow: Collection[int] = (),
) -> float:
    """Return the round deadline in seconds.

    The deadline allows one failure timeout for a reducer that never answers, one for its replacement and two for
    voting. It adds twice the ideal transfer time for each of the two attempts at the all-reduce, unless no member
    contributes.

    Args:
        members: The roster.
        layout: The fragment's wire layout.
        codec: The codec's name.
        silence: The failure timeout in seconds.
        in_flight: Number of rounds that may share the links.
        slow: The indices of the slow members, whose links do not count. The roster's spare time must be added.
    """
    has_contributions = any(member.weight for member in members)
    size = encoded_size(layout, codec, members) if has_contributions else 0
    transfer = transfer_seconds(size, len(members), slowest_link(members, slow))
    # It is generous, because a long deadline only delays a round that has already failed, and a short one aborts good
    # rounds. A failure timeout of 5 s and a transfer of 10 s give 60 s, with one round in flight.
    for_failures_and_votes = 4 * silence
    for_transfers = 4 * in_flight * transfer
    return for_failures_and_votes + for_transfers
