"""Decides how much of a helper's stated rate a coordinator believes (docs/spec/protocol.md, Helpers)."""

import math
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from atoll.protocol.base import waits
from atoll.protocol.rules.cost import Load, links_of
from atoll.protocol.rules.load_balancing import TOP
from atoll.protocol.wire.messages import MAX_HELPERS, Helper, Member, Partition
from atoll.protocol.wire.transport import PeerId

from .round import Round

GROWTH = 1.5
"""A helper that was on time is believed to have this multiple of the rate that it has shown."""
LATE_FACTOR = 1.25
"""A helper is late if it takes this multiple of the ideal time, longer than the members would need without it, and
longer than the round may wait for slow members."""
CAREFUL_ROUNDS = 8
"""After a late partition, a helper is believed only the rate that it has reached, for this many rounds."""
MIN_SHARE_OF_MEDIAN = 0.25
"""The lowest rate as a share of the median member's, so that a helper keeps a chance to show more."""
_MAX_RATE = 1e15
"""The highest rate that a roster can state."""


class _Rating(NamedTuple):
    rate: float
    """The bytes per second that the helper is believed to carry."""
    careful_rounds: int = 0
    """How many of the :data:`CAREFUL_ROUNDS` are left."""


class HelperRatings:
    """What the rounds of one member have shown of the helpers.

    Args:
        is_vouched: Returns whether a peer is one of the organiser's servers, whose word counts until it is late.
    """

    def __init__(self, is_vouched: Callable[[PeerId], bool]) -> None:
        self._is_vouched = is_vouched
        self._ratings: dict[PeerId, _Rating] = {}

    def choose(self, peers: Iterable[PeerId]) -> list[PeerId]:
        """Return the helpers to invite. Identities are free, so only the first of the untried strangers is one."""
        known: list[PeerId] = []
        untried: list[PeerId] = []
        for peer in peers:
            if peer in self._ratings or self._is_vouched(peer):
                known.append(peer)
            else:
                untried.append(peer)
        # The organiser's servers come first, and then the fastest.
        known.sort(key=lambda peer: (not self._is_vouched(peer), -self._ratings.get(peer, _Rating(0.0)).rate))
        on_trial = untried[:1]
        return [*known[: MAX_HELPERS - len(on_trial)], *on_trial]

    def trusted_rates(self, offers: Mapping[PeerId, float | None], members: Sequence[Member]) -> list[Helper]:
        """Return the helpers that have made an offer, each with the rate that sizes its partition.

        An offer is in bytes per second. It is 0 if the helper states no limit, and None if it has not answered.
        """
        median = _median_rate(members)
        helpers: list[Helper] = []
        for peer, offer in offers.items():
            if offer is None:
                continue
            is_vouched = self._is_vouched(peer)
            # Only a bootstrap peer's offer is believed at once. A stranger starts at the cap on a member's rate.
            first_rate = offer if is_vouched and offer else TOP * median
            rating = self._ratings.get(peer, _Rating(first_rate))
            rate = max(rating.rate, MIN_SHARE_OF_MEDIAN * median)
            rate = min(offer or math.inf, rate, _MAX_RATE)
            if rating.careful_rounds == CAREFUL_ROUNDS:
                # It was late in its last round. The members have measured its pace, and need a round at their own.
                rate = min(rate, median)
            helpers.append(Helper(peer, max(rate, 1.0), is_vouched))
        return helpers

    def note(self, current: Round) -> None:
        """Learn from a round in which this member was not slow."""
        for partition in current.roster.parts:
            if partition.reducer < len(current.roster.members):
                continue
            peer = current.peers[partition.reducer]
            seconds = current.work.finished_after(partition)
            if seconds is not None and peer not in current.state.faults.spoilers:
                self._ratings[peer] = self._rate_partition(current, partition, seconds)
            elif peer in current.state.faults.observed or peer in current.state.faults.spoilers:
                self._ratings[peer] = _Rating(0.0)  # After a failure, it starts again at the lowest rate.

    def _rate_partition(self, current: Round, partition: Partition, seconds: float) -> _Rating:
        """Return the new rating of a helper that has delivered its partition within ``seconds`` of the roster."""
        roster = current.roster
        manifest = current.services.manifest
        peer = current.peers[partition.reducer]
        load = Load.of(manifest.layout.wire(roster.fragment, roster.rank), manifest.codec.format, roster.members)
        receivers = len(roster.members) - len(roster.slow)
        bytes_sent = receivers * load.average * partition.count / load.chunks
        sharing = current.account().load  # It exceeds 1 if other rounds in flight have shared the links.
        reached = bytes_sent * sharing / max(seconds, 1e-3)

        times = current.state.times
        # It has to wait for the portions of slow members, like any reducer.
        expected_seconds = max(LATE_FACTOR * times.ideal, times.unhelped, times.ideal + times.spare)
        is_vouched = self._is_vouched(peer)
        if is_vouched and current.lacks_member(partition):
            expected_seconds += current.state.silence  # A stranger could leave a member out just to have this excuse.
        late_after = sharing * expected_seconds + waits.LATENCY(current.state.silence)
        if seconds > late_after:
            return _Rating(reached, CAREFUL_ROUNDS)

        # The others may have set its pace, so a partition that was on time is only a lower bound on its rate.
        before = self._ratings.get(peer)
        if before is not None and before.careful_rounds:
            return _Rating(max(before.rate, reached), before.careful_rounds - 1)
        roster_rate = roster.helpers[partition.reducer - len(roster.members)].rate
        if is_vouched:
            return _Rating(min(GROWTH * max(roster_rate, reached), _MAX_RATE))
        # The coordinator's rate in the roster is no evidence for a stranger.
        kept = before.rate if before is not None else min(roster_rate, TOP * _median_rate(roster.members))
        return _Rating(max(kept, GROWTH * reached))

    def forget(self, peer: PeerId) -> None:
        self._ratings.pop(peer, None)


def _median_rate(members: Sequence[Member]) -> float:
    return statistics.median_high(min(link) for link in links_of(members))
