"""Decides how much of a helper's stated rate a coordinator believes (docs/spec/protocol.md, Helpers)."""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from atoll.protocol.base import waits
from atoll.protocol.rules.cost import Load, links_of
from atoll.protocol.rules.load_balancing import TOP
from atoll.protocol.wire.messages import MAX_HELPERS, Helper, Member
from atoll.protocol.wire.transport import PeerId

from .round import Round

GROWTH = 1.5
"""A helper that was on time is believed to have this multiple of the rate that it reached."""
LATE = 1.25
"""It was late if it took this multiple of the ideal time, and longer than the members would have needed without it."""
CAREFUL = 8
"""After that, its rate does not grow for this many rounds."""
LEAST = 0.25
"""The lowest rate as a share of the median member's, so that a helper keeps a chance to show more."""


class _Rating(NamedTuple):
    rate: float
    careful: int = 0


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
        known, untried = list[PeerId](), list[PeerId]()
        for peer in peers:
            (known if peer in self._ratings or self._is_vouched(peer) else untried).append(peer)
        known.sort(key=lambda peer: (not self._is_vouched(peer), -self._ratings.get(peer, _Rating(0.0)).rate))
        return [*known[: MAX_HELPERS - bool(untried)], *untried[:1]]

    def believe(self, offers: Mapping[PeerId, float | None], members: Sequence[Member]) -> list[Helper]:
        """Return the helpers that have made an offer, each with the rate that sizes its partition."""
        usual, found = statistics.median_high(map(min, links_of(members))), []
        for peer, offer in offers.items():
            if offer is not None:
                is_vouched = self._is_vouched(peer)
                rating = self._ratings.get(peer, _Rating(offer if is_vouched and offer else TOP * usual))
                rate = min(offer or math.inf, max(rating.rate, LEAST * usual), 1e15)
                if rating.careful == CAREFUL:  # The members have measured its pace, and need a round at their own.
                    rate = min(rate, usual)
                found.append(Helper(peer, max(rate, 1.0), is_vouched))
        return found

    def note(self, current: Round) -> None:
        """Learn from a round in which this member was not slow."""
        seal, times, manifest = current.seal, current.times, current.around.manifest
        for part in seal.parts:
            if part.reducer < len(seal.members):
                continue
            peer, helper = current.peers[part.reducer], seal.helpers[part.reducer - len(seal.members)]
            if (seconds := current.finished_after(part)) is None or peer in current.spoilers:
                if peer in current.faulty or peer in current.spoilers:
                    self._ratings[peer] = _Rating(0.0)
                continue
            load = Load.of(manifest.layout.wire(seal.fragment, seal.rank), manifest.codec.format, seal.members)
            size = (len(seal.members) - len(seal.slow)) * load.average * part.count / load.chunks
            reached, before = size * current.account().load / max(seconds, 1e-3), self._ratings.get(peer)
            if seconds > current.account().load * max(LATE * times.ideal, times.unhelped) + waits.LATENCY(
                current.silence
            ):
                self._ratings[peer] = _Rating(reached, CAREFUL)
            elif before is not None and before.careful:
                self._ratings[peer] = _Rating(max(before.rate, reached), before.careful - 1)
            else:
                # The coordinator's rate is no evidence, unless the organiser vouches for the helper.
                kept = helper.rate if self._is_vouched(peer) else before.rate if before is not None else 0.0
                self._ratings[peer] = _Rating(max(kept, GROWTH * reached))

    def forget(self, peer: PeerId) -> None:
        self._ratings.pop(peer, None)
